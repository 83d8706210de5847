//! Members on real sockets: TLS, metrics, and a member that moves.

use std::fs;

use raft_node_replica::{StartError, declared_metrics};
use rcgen::CertificateParams;
use testkit::{
    authority::{Authority, LEAF},
    warnings::Warnings,
};

use crate::{
    addresses::urls,
    support::{List, awaited, builder, fill, list, surely, until},
};

/// A certificate for 127.0.0.1, its key, and its new authority.
fn certificate() -> [String; 3] {
    let authority = Authority::new("authority");
    let names = ["127.0.0.1".into()];
    let (own, key) = authority.sign(CertificateParams::new(names).unwrap(), LEAF.keys);
    [own, key, authority.pem()]
}

#[tokio::test]
async fn members_with_tls_from_files_and_from_memory_keep_a_stranger_out() {
    let (root, members) = (tempfile::tempdir().unwrap(), urls("https", 3));
    let (root, [cert, key, ca]) = (root.path(), certificate());
    for (name, text) in [("cert", &cert), ("key", &key), ("ca", &ca)] {
        fs::write(root.join(name), text).unwrap();
    }
    let first = |id| builder(id, root).bootstrap(members[..2].to_vec());
    let one = first(1).tls_files(root.join("cert"), root.join("key"), root.join("ca"));
    let one = one.start(List::default()).await.unwrap();
    let two = first(2)
        .tls_pem(cert, key, ca.clone())
        .start(List::default())
        .await
        .unwrap();
    fill(&one, 0..3).await;
    assert_eq!(list(&two).await, [0, 1, 2]);

    surely(async || one.add_learner(3, &members[2].1).await).await;
    let [cert, key, _] = certificate();
    let stranger = builder(3, root)
        .listen(&members[2].1)
        .join(&members[0].1)
        .tls_pem(cert, key, ca);
    let started = stranger
        .timeout(std::time::Duration::from_millis(1))
        .start(List::default())
        .await;
    assert!(
        matches!(started, Err(StartError::Unreachable(_))),
        "{started:?}"
    );
}

#[tokio::test]
async fn the_lack_of_a_leader_names_a_refused_certificate() {
    let (root, members) = (tempfile::tempdir().unwrap(), urls("https", 2));
    let start = async |id| {
        let [cert, key, ca] = certificate();
        let first = builder(id, root.path()).bootstrap(members.clone());
        let first = first
            .tls_pem(cert, key, ca)
            .timeout(std::time::Duration::from_secs(1));
        first.start(List::default()).await.unwrap()
    };
    let (one, _two) = (start(1).await, start(2).await);
    let names_it =
        |text: String| text.contains("member 2 at https") && text.contains("certificate");
    awaited(async { while !names_it(one.read(|_| ()).await.unwrap_err().to_string()) {} }).await;
}

#[tokio::test]
async fn a_member_whose_own_certificate_is_refused_names_that_cause() {
    let (root, members) = (tempfile::tempdir().unwrap(), urls("https", 2));
    let authority = Authority::new("authority");
    let start = async |id, address: &str| {
        let names = CertificateParams::new([address.into()]).unwrap();
        let (cert, key) = authority.sign(names, LEAF.keys);
        let first = builder(id, root.path()).bootstrap(members.clone());
        let first = first
            .tls_pem(cert, key, authority.pem())
            .timeout(std::time::Duration::from_secs(1));
        first.start(List::default()).await.unwrap()
    };
    let (_one, two) = (start(1, "127.0.0.1").await, start(2, "127.0.0.9").await);
    let names_it = |text: String| text.contains("rejected this member's certificate");
    awaited(async { while !names_it(two.read(|_| ()).await.unwrap_err().to_string()) {} }).await;
}

#[tokio::test]
async fn all_members_get_new_addresses_while_they_are_down() {
    let (root, all) = (tempfile::tempdir().unwrap(), urls("http", 6));
    let new = Vec::from_iter(all[3..].iter().map(|(id, url)| (id - 3, url.clone())));
    let old = |id| builder(id, root.path()).bootstrap(all[..3].to_vec());
    let moved = |id| old(id).addresses(new.clone());
    let settled = |id: u64| old(id).listen(&new[id as usize - 1].1);
    let rounds: [&dyn Fn(u64) -> _; 3] = [&old, &moved, &settled];
    for (round, member) in (0..).zip(rounds) {
        let mut replicas = Vec::new();
        for id in 1..=3 {
            replicas.push(member(id).start(List::default()).await.unwrap());
        }
        fill(&replicas[0], round..round + 1).await;
        for replica in &replicas {
            assert_eq!(list(replica).await, Vec::from_iter(0..=round));
            let urls = || {
                replica
                    .members()
                    .into_iter()
                    .map(|member| (member.id.0, member.url))
            };
            until(|| round == 0 || urls().eq(new.clone())).await;
        }
        for replica in replicas {
            replica.stop().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_member_moves_to_another_url_and_all_layers_have_metrics() {
    let (root, members) = (tempfile::tempdir().unwrap(), urls("http", 3));
    let member = |id| builder(id, root.path());
    let one = member(1)
        .bootstrap(members[..1].to_vec())
        .start(List::default())
        .await
        .unwrap();
    surely(async || one.add_learner(2, &members[1].1).await).await;
    let two = member(2)
        .listen(&members[1].1)
        .join(&members[0].1)
        .start(List::default())
        .await
        .unwrap();
    fill(&two, 0..3).await;
    two.stop().await.unwrap();

    surely(async || one.set_url(2, &members[2].1).await).await;
    let two = member(2)
        .listen(&members[2].1)
        .start(List::default())
        .await
        .unwrap();
    assert_eq!(list(&two).await, [0, 1, 2]);
    assert_eq!(two.members()[1].url, members[2].1);
    surely(async || two.promote(2).await).await;

    let text = one.metrics();
    for series in [
        "etcd_server_has_leader ",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"}",
        "etcd_network_peer_sent_bytes_total{To=\"2\"}",
        "rafthttp_flush_bytes_bucket{",
    ] {
        assert!(text.contains(series), "{series}\n{text}");
    }
    // The three commands were proposed through member 2.
    for series in [
        "replica_apply_duration_seconds_count 3",
        "replica_proposal_duration_seconds_count 0",
    ] {
        assert!(text.lines().any(|line| line == series), "{series}\n{text}");
    }
    fill(&one, 3..4).await;
    assert!(
        one.metrics()
            .contains("\nreplica_proposal_duration_seconds_count 1\n")
    );
    let declared = declared_metrics();
    for line in text.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let (name, kind) = line.split_once(' ').unwrap();
        assert!(
            kind != "summary" && declared.iter().any(|metric| metric.name == name),
            "{line}"
        );
    }
}

#[tokio::test]
async fn a_restart_at_another_url_warns_with_both() {
    let all = Warnings::of("raft_node_replica");
    tracing::subscriber::set_global_default(all.clone()).unwrap();
    tracing::callsite::rebuild_interest_cache();
    let (root, members) = (tempfile::tempdir().unwrap(), urls("http", 2));
    let (old, new) = (&members[0].1, &members[1].1);
    for (url, count) in [(old, 0), (old, 0), (new, 1)] {
        let member = builder(1, root.path()).bootstrap([(1, old)]).listen(url);
        member
            .start(List::default())
            .await
            .unwrap()
            .stop()
            .await
            .unwrap();
        let warnings = all.texts();
        let own = warnings
            .iter()
            .filter(|text| text.contains(old) && text.contains(url));
        assert_eq!(own.count(), count, "{warnings:?}");
    }
}
