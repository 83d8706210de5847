//! Tests of members on real sockets: TLS, metrics and address changes.

use std::{assert_matches, fs};

use raft_node_replica::{StartError, declared_metrics};
use rcgen::CertificateParams;
use testkit::{
    authority::{Authority, LEAF},
    warnings::Warnings,
};

use crate::{
    addresses::urls,
    support::{List, apply_range, builder, read_list, retry_transient, until, with_timeout},
};

/// Returns a certificate for 127.0.0.1, its key, and the certificate of a new CA that signed it.
fn certificate() -> [String; 3] {
    let authority = Authority::new("authority");
    let names = ["127.0.0.1".into()];
    let (cert, key) = authority.sign(CertificateParams::new(names).unwrap(), LEAF.key_algorithm);
    [cert, key, authority.pem()]
}

#[tokio::test]
async fn members_with_tls_from_files_or_memory_reject_an_untrusted_peer() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("https", 3);
    let root = root.path();
    let [cert, key, ca] = certificate();
    for (name, text) in [("cert", &cert), ("key", &key), ("ca", &ca)] {
        fs::write(root.join(name), text).unwrap();
    }
    let initial_member = |id| builder(id, root).bootstrap(members[..2].to_vec());
    let replica1 =
        initial_member(1).tls_files(root.join("cert"), root.join("key"), root.join("ca"));
    let replica1 = replica1.start(List::default()).await.unwrap();
    let replica2 = initial_member(2)
        .tls_pem(cert, key, ca.clone())
        .start(List::default())
        .await
        .unwrap();
    apply_range(&replica1, 0..3).await;
    assert_eq!(read_list(&replica2).await, [0, 1, 2]);

    retry_transient(async || replica1.add_learner(3, &members[2].1).await).await;
    let [cert, key, _] = certificate();
    let untrusted_peer = builder(3, root)
        .listen(&members[2].1)
        .join(&members[0].1)
        .tls_pem(cert, key, ca);
    let start_result = untrusted_peer
        .timeout(std::time::Duration::from_millis(1))
        .start(List::default())
        .await;
    assert_matches!(start_result, Err(StartError::Unreachable(_)));
}

#[tokio::test]
async fn a_no_leader_error_mentions_a_rejected_peer_certificate() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("https", 2);
    let start = async |id| {
        let [cert, key, ca] = certificate();
        let initial_member = builder(id, root.path()).bootstrap(members.clone());
        let initial_member = initial_member
            .tls_pem(cert, key, ca)
            .timeout(std::time::Duration::from_secs(1));
        initial_member.start(List::default()).await.unwrap()
    };
    let replica1 = start(1).await;
    let _replica2 = start(2).await;
    let mentions_cause =
        |text: String| text.contains("member 2 at https") && text.contains("certificate");
    with_timeout(async {
        while !mentions_cause(replica1.read(|_| ()).await.unwrap_err().to_string()) {}
    })
    .await;
}

#[tokio::test]
async fn a_member_whose_own_certificate_is_rejected_reports_that_cause() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("https", 2);
    let authority = Authority::new("authority");
    let start = async |id, address: &str| {
        let names = CertificateParams::new([address.into()]).unwrap();
        let (cert, key) = authority.sign(names, LEAF.key_algorithm);
        let initial_member = builder(id, root.path()).bootstrap(members.clone());
        let initial_member = initial_member
            .tls_pem(cert, key, authority.pem())
            .timeout(std::time::Duration::from_secs(1));
        initial_member.start(List::default()).await.unwrap()
    };
    let _replica1 = start(1, "127.0.0.1").await;
    let replica2 = start(2, "127.0.0.9").await;
    let mentions_cause = |text: String| text.contains("rejected this member's certificate");
    with_timeout(async {
        while !mentions_cause(replica2.read(|_| ()).await.unwrap_err().to_string()) {}
    })
    .await;
}

#[tokio::test]
async fn all_members_get_new_addresses_while_they_are_down() {
    let root = tempfile::tempdir().unwrap();
    let all_urls = urls("http", 6);
    let new_urls = Vec::from_iter(all_urls[3..].iter().map(|(id, url)| (id - 3, url.clone())));
    let at_old_url = |id| builder(id, root.path()).bootstrap(all_urls[..3].to_vec());
    let with_new_addresses = |id| at_old_url(id).addresses(new_urls.clone());
    let at_new_url = |id: u64| at_old_url(id).listen(&new_urls[id as usize - 1].1);
    let rounds: [&dyn Fn(u64) -> _; 3] = [&at_old_url, &with_new_addresses, &at_new_url];
    for (round, member) in (0..).zip(rounds) {
        let mut replicas = Vec::new();
        for id in 1..=3 {
            replicas.push(member(id).start(List::default()).await.unwrap());
        }
        apply_range(&replicas[0], round..round + 1).await;
        for replica in &replicas {
            assert_eq!(read_list(replica).await, Vec::from_iter(0..=round));
            let urls = || {
                replica
                    .members()
                    .into_iter()
                    .map(|member| (member.id.0, member.url))
            };
            until(|| round == 0 || urls().eq(new_urls.clone())).await;
        }
        for replica in replicas {
            replica.stop().await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_member_moves_to_another_url_and_all_layers_have_metrics() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path());
    let replica1 = member(1)
        .bootstrap(members[..1].to_vec())
        .start(List::default())
        .await
        .unwrap();
    retry_transient(async || replica1.add_learner(2, &members[1].1).await).await;
    let replica2 = member(2)
        .listen(&members[1].1)
        .join(&members[0].1)
        .start(List::default())
        .await
        .unwrap();
    apply_range(&replica2, 0..3).await;
    replica2.stop().await.unwrap();

    retry_transient(async || replica1.set_url(2, &members[2].1).await).await;
    let replica2 = member(2)
        .listen(&members[2].1)
        .start(List::default())
        .await
        .unwrap();
    assert_eq!(read_list(&replica2).await, [0, 1, 2]);
    assert_eq!(replica2.members()[1].url, members[2].1);
    retry_transient(async || replica2.promote(2).await).await;

    let text = replica1.metrics();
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
    apply_range(&replica1, 3..4).await;
    assert!(
        replica1
            .metrics()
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
async fn a_restart_at_another_url_logs_a_warning_with_both_urls() {
    let recorder = Warnings::for_target("raft_node_replica");
    tracing::subscriber::set_global_default(recorder.clone()).unwrap();
    tracing::callsite::rebuild_interest_cache();
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let old_url = &members[0].1;
    let new_url = &members[1].1;
    for (url, count) in [(old_url, 0), (old_url, 0), (new_url, 1)] {
        let member = builder(1, root.path())
            .bootstrap([(1, old_url)])
            .listen(url);
        member
            .start(List::default())
            .await
            .unwrap()
            .stop()
            .await
            .unwrap();
        let warnings = recorder.texts();
        let matching = warnings
            .iter()
            .filter(|text| text.contains(old_url) && text.contains(url));
        assert_eq!(matching.count(), count, "{warnings:?}");
    }
}
