//! Tests of rejected starts: wiped, corrupt and mixed-up data directories, and invalid settings.

use std::{
    assert_matches,
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use raft_node::disk::fault::{FaultDisk, Plan};
use raft_node_replica::{Builder, Corruption, Replica, ShutdownReason, StartError};

use crate::{
    addresses::urls,
    support::{List, apply_range, builder, read_list, retry_transient, until, with_timeout},
};

async fn start(builder: Builder<List>) -> Replica<List> {
    builder.start(List::default()).await.unwrap()
}

async fn start_error(builder: Builder<List>) -> StartError {
    builder.start(List::default()).await.unwrap_err()
}

/// Checks that a member that has lost data does not run. If the others are slow to respond, it starts and then shuts
/// down.
async fn assert_lost_data(builder: impl Fn() -> Builder<List>) {
    if let Ok(replica) = builder().start(List::default()).await {
        let reason = with_timeout(replica.wait_for_shutdown()).await;
        assert!(reason.to_string().contains("lost data"), "{reason}");
        assert!(replica.stop().await.is_err());
    }
    with_timeout(async {
        while !matches!(start_error(builder()).await, StartError::LostData(_)) {}
    })
    .await;
}

/// Returns a member's files and their contents.
fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = ["wal", "snap"]
        .into_iter()
        .flat_map(|subdir| fs::read_dir(dir.join(subdir)).into_iter().flatten());
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

#[tokio::test]
async fn a_corrupt_or_foreign_directory_is_rejected_and_left_unchanged() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let dir = root.path().join("1");
    let member = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    let replica = start(member()).await;
    apply_range(&replica, 0..30).await;
    until(|| replica.status().snapshot_index > 20).await;
    let duplicate_member = builder(1, root.path()).listen(&members[1].1);
    assert_matches!(start_error(duplicate_member).await, StartError::InUse(_));
    replica.stop().await.unwrap();

    let intact_files = read_files(&dir);
    let other_member = Replica::builder(2, &dir).bootstrap(members.clone());
    assert_matches!(start_error(other_member).await, StartError::Mismatch(_));
    let paths_with_suffix = |suffix: &str| {
        Vec::from_iter(
            intact_files
                .keys()
                .filter(|path| path.to_str().unwrap().ends_with(suffix)),
        )
    };
    let flip_bit = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        bytes[100] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let corruptions: [&dyn Fn(&Path); 3] =
        [&flip_bit, &|path| fs::remove_file(path).unwrap(), &|path| {
            fs::write(path, b"ab").unwrap()
        }];
    for (paths, corrupt) in [".snap.db", ".wal"]
        .into_iter()
        .flat_map(|suffix| corruptions.map(|corrupt| (paths_with_suffix(suffix), corrupt)))
    {
        paths.iter().for_each(|path| corrupt(path));
        let before = read_files(&dir);
        let error = start_error(member()).await;
        assert_matches!(error, StartError::Damaged(_), "{paths:?}: {error}");
        assert!(read_files(&dir) == before, "{error}");
        paths
            .iter()
            .for_each(|path| fs::write(path, &intact_files[*path]).unwrap());
    }
    assert_eq!(
        read_list(&start(member()).await).await,
        Vec::from_iter(0..30)
    );
}

#[tokio::test]
async fn an_idle_member_shuts_down_when_its_wal_or_snapshots_are_moved_away() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 1);
    let member = || builder(1, root.path()).bootstrap(members.clone());
    for subdir in ["1/wal", "1/snap"] {
        let replica = start(member()).await;
        apply_range(&replica, 0..30).await;
        until(|| replica.status().snapshot_index > 20).await;
        let dir = root.path().join(subdir);
        let moved_dir = root.path().join("aside");
        fs::rename(&dir, &moved_dir).unwrap();
        let reason = with_timeout(replica.wait_for_shutdown()).await.to_string();
        assert!(reason.contains("add a learner"), "{reason}");
        assert_eq!(replica.corruption(), Some(Corruption::Missing));
        assert!(replica.stop().await.is_err());
        fs::rename(&moved_dir, &dir).unwrap();
    }
    assert_eq!(read_list(&start(member()).await).await.len(), 60);
}

#[tokio::test]
async fn a_directory_from_a_failed_start_survives_a_power_loss() {
    // Each seed loses a different part of the unsynced data.
    for seed in 0..4 {
        let disk = FaultDisk::new(seed);
        let members = urls("http", 1);
        let builder_on = |disk: &FaultDisk| {
            builder(1, "/var/lib".as_ref())
                .bootstrap(members.clone())
                .disk(disk.clone())
        };
        disk.plan(Plan {
            fail_at: Some((1, io::ErrorKind::Other)),
            ..Plan::default()
        });
        assert_matches!(start_error(builder_on(&disk)).await, StartError::Io { .. });
        let replica = start(builder_on(&disk)).await;
        apply_range(&replica, 0..1).await;
        let disk = disk.crash();
        // The replica's last write may fail after the power loss.
        let _ = replica.stop().await;
        assert_eq!(read_list(&start(builder_on(&disk)).await).await, [0]);
    }
}

#[tokio::test]
async fn a_wiped_member_is_rejected_whether_it_joins_or_bootstraps() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let root = root.path();
    let url = |id: usize| members[id - 1].1.clone();
    let initial_member = || builder(1, root).bootstrap(members[..1].to_vec());
    let replica1 = start(initial_member()).await;
    retry_transient(async || replica1.add_learner(2, url(2)).await).await;
    retry_transient(async || replica1.add_learner(3, url(3)).await).await;
    let joiner = |id: usize| builder(id as u64, root).listen(url(id)).join(url(1));
    let replica2 = start(joiner(2)).await;
    let replica3 = start(joiner(3)).await;
    until(|| replica1.members().iter().all(|member| member.has_started)).await;

    replica3.stop().await.unwrap();
    fs::remove_dir_all(root.join("3")).unwrap();
    assert_matches!(start_error(joiner(3)).await, StartError::LostData(_));
    assert!(!root.join("3").exists());
    retry_transient(async || replica1.remove(3).await).await;
    assert_matches!(start_error(joiner(3)).await, StartError::Removed);

    // Member 1's bootstrap list names no other member, but member 2 connects to it.
    replica1.stop().await.unwrap();
    fs::remove_dir_all(root.join("1")).unwrap();
    assert_lost_data(initial_member).await;
    replica2.stop().await.unwrap();
    assert_matches!(start_error(initial_member()).await, StartError::LostData(_));
}

/// Grows a cluster from member 1, stops it, and rebuilds member 1 on its own with one command. Then starts the other
/// members again, and returns them.
async fn rebuild_first_member(root: &Path, members: &[(u64, String)]) -> Vec<Replica<List>> {
    let initial_member = || builder(1, root).bootstrap(members[..1].to_vec());
    let mut replicas = vec![start(initial_member()).await];
    for (id, url) in &members[1..] {
        retry_transient(async || replicas[0].add_learner(*id, url).await).await;
        replicas.push(start(builder(*id, root).listen(url).join(&members[0].1)).await);
        retry_transient(async || replicas[0].promote(*id).await).await;
    }
    for replica in &replicas {
        read_list(replica).await;
    }
    stop(&replicas).await;
    fs::remove_dir_all(root.join("1")).unwrap();
    let rebuilt = start(initial_member()).await;
    apply_range(&rebuilt, 0..1).await;
    rebuilt.stop().await.unwrap();
    let mut others = Vec::new();
    for (id, url) in &members[1..] {
        others.push(start(builder(*id, root).listen(url)).await);
    }
    others
}

#[tokio::test]
async fn a_rebuilt_single_member_with_data_ignores_a_leaderless_old_member() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let others = rebuild_first_member(root.path(), &members).await;
    let rebuilt = start(builder(1, root.path()).bootstrap(members[..1].to_vec())).await;
    // The old member shuts down once it has reached the rebuilt one.
    with_timeout(others[0].wait_for_shutdown()).await;
    apply_range(&rebuilt, 1..2).await;
    assert_eq!(read_list(&rebuilt).await, [0, 1]);
    rebuilt.stop().await.unwrap();
}

#[tokio::test]
async fn a_rebuilt_single_member_shuts_down_if_its_old_cluster_has_a_leader() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let others = rebuild_first_member(root.path(), &members).await;
    apply_range(&others[0], 0..1).await;
    assert_lost_data(|| builder(1, root.path()).bootstrap(members[..1].to_vec())).await;
}

#[tokio::test]
async fn a_wiped_initial_member_is_rejected_and_a_removed_one_is_notified() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path()).bootstrap(members.clone());
    // The election timeout determines how long a starting member waits for the other members' responses.
    let with_long_timeout = |id| member(id).election_timeout(Duration::from_secs(30));
    let replicas = [
        start(member(1)).await,
        start(member(2)).await,
        start(member(3)).await,
    ];
    until(|| {
        replicas[0]
            .members()
            .iter()
            .all(|member| member.has_started)
    })
    .await;
    replicas[2].stop().await.unwrap();

    let dir = root.path().join("3");
    let moved_dir = root.path().join("aside");
    fs::rename(&dir, &moved_dir).unwrap();
    assert_matches!(
        start_error(with_long_timeout(3)).await,
        StartError::LostData(_)
    );
    let with_other_members = with_long_timeout(3).bootstrap(members[1..].to_vec());
    assert_matches!(
        start_error(with_other_members).await,
        StartError::Mismatch(_)
    );

    fs::rename(&moved_dir, &dir).unwrap();
    retry_transient(async || replicas[0].remove(3).await).await;
    match member(3).start(List::default()).await {
        Ok(replica) => assert_eq!(
            with_timeout(replica.wait_for_shutdown()).await,
            ShutdownReason::Removed
        ),
        Err(error) => assert!(matches!(error, StartError::Removed), "{error}"),
    }
}

/// Starts the initial members with these IDs, and waits until each knows that all of them have started.
async fn bootstrap_cluster(
    member: impl Fn(u64) -> Builder<List>,
    ids: &[u64],
) -> Vec<Replica<List>> {
    let mut replicas = Vec::new();
    for id in ids {
        replicas.push(start(member(*id)).await);
    }
    for replica in &replicas {
        until(|| {
            replica
                .members()
                .iter()
                .filter(|member| member.has_started)
                .count()
                == ids.len()
        })
        .await;
    }
    replicas
}

async fn stop(replicas: &[Replica<List>]) {
    for replica in replicas {
        replica.stop().await.unwrap();
    }
}

#[tokio::test]
async fn a_member_of_an_earlier_cluster_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path()).bootstrap(members.clone());
    let with_long_timeout = |id| member(id).election_timeout(Duration::from_secs(30));
    stop(&bootstrap_cluster(member, &[1, 2, 3]).await).await;

    for (name, expected_message) in [
        ("second", "belongs to cluster"),
        ("", "bootstrapped with the same settings"),
    ] {
        for id in ["1", "2"] {
            fs::remove_dir_all(root.path().join(id)).unwrap();
        }
        let new_cluster = bootstrap_cluster(|id| member(id).cluster_name(name), &[1, 2]).await;
        let error = start_error(with_long_timeout(3).cluster_name(name)).await;
        assert_matches!(&error, StartError::Mismatch(text) if text.contains(expected_message),
            "{error}"
        );
        if name.is_empty() {
            // These settings name no other member, so member 3 queries the members in its log after it has started.
            let without_peers = builder(3, root.path())
                .listen(&members[2].1)
                .election_timeout(Duration::from_secs(30));
            let reason = match without_peers.start(List::default()).await {
                Ok(old_member) => with_timeout(old_member.wait_for_shutdown())
                    .await
                    .to_string(),
                Err(error) => error.to_string(),
            };
            assert!(reason.contains(expected_message), "{reason}");
        }
        stop(&new_cluster).await;
    }
}

#[tokio::test]
async fn a_wiped_member_that_starts_first_does_not_vote() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path()).bootstrap(members.clone());
    let replicas = bootstrap_cluster(member, &[1, 2, 3]).await;
    stop(&replicas[2..]).await;
    apply_range(&replicas[0], 0..1).await;
    stop(&replicas[..2]).await;
    fs::remove_dir_all(root.path().join("2")).unwrap();

    // The log written by this start must not count as existing data at the next start.
    stop(&[start(member(2)).await]).await;
    let replica2 = start(member(2)).await;
    let replica3 = start(member(3)).await;
    let reason = with_timeout(replica2.wait_for_shutdown()).await;
    assert!(reason.to_string().contains("lost data"), "{reason}");
    assert_eq!(replica2.status().term, 1);
    assert!(replica2.stop().await.is_err());
    assert_matches!(start_error(member(2)).await, StartError::LostData(_));

    let _replica1 = start(member(1)).await;
    assert_eq!(read_list(&replica3).await, [0]);
}

#[tokio::test]
async fn invalid_settings_are_reported_and_leave_no_directory() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let first_url = members[0].1.as_str();
    let second_url = members[1].1.as_str();
    let new_builder = || builder(1, root.path()).timeout(Duration::from_millis(1));
    for (builder, expected_message) in [
        (new_builder(), "call `listen`"),
        (
            new_builder().listen(first_url),
            "call `bootstrap` or `join`",
        ),
        (new_builder().listen("http://0.0.0.0:2380"), "use `bind`"),
        (
            new_builder().listen(first_url.replace("http", "https")),
            "no certificate",
        ),
        (
            new_builder().listen(first_url).tls_pem("", "", ""),
            "use https",
        ),
        (
            new_builder()
                .listen(first_url.replace("http", "https"))
                .tls_pem("", "", ""),
            "no certificate in PEM form",
        ),
        (
            new_builder().listen(first_url).bootstrap([(2, second_url)]),
            "does not list member 1",
        ),
        (
            new_builder().bootstrap([(1, first_url), (1, second_url)]),
            "member ID 1 is not available",
        ),
        (
            new_builder().bootstrap([(1, first_url), (2, first_url)]),
            "is already the URL of member 1",
        ),
        (
            new_builder()
                .bootstrap([(1, first_url)])
                .election_timeout(Duration::ZERO),
            "`election_timeout`",
        ),
        (
            new_builder().listen(first_url).join(second_url),
            "cannot reach the cluster",
        ),
    ] {
        let error = start_error(builder).await.to_string();
        assert!(
            error.contains(expected_message),
            "{expected_message}: {error}"
        );
    }
    let _other = start(builder(2, root.path()).bootstrap([(2, second_url)])).await;
    let unlisted = new_builder()
        .listen(first_url)
        .join(second_url)
        .election_timeout(Duration::from_secs(30));
    assert_matches!(start_error(unlisted).await, StartError::NotAdded(_));
    let error = start_error(new_builder().bootstrap([(1, second_url)]))
        .await
        .to_string();
    assert!(error.starts_with("cannot listen on"), "{error}");
    assert!(!root.path().join("1").exists());
}
