//! Starts that are refused: wiped, damaged and mixed-up directories, and wrong settings.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use raft_node::disk::fault::{FaultDisk, Plan};
use raft_node_replica::{Builder, Damage, Ended, Replica, StartError};

use crate::{
    addresses::urls,
    support::{List, awaited, builder, fill, list, surely, until},
};

async fn start(builder: Builder<List>) -> Replica<List> {
    builder.start(List::default()).await.unwrap()
}

async fn refusal(builder: Builder<List>) -> StartError {
    builder.start(List::default()).await.unwrap_err()
}

/// Checks that a member does not run for lost data. If the others are slow to answer, it starts and ends soon.
async fn assert_lost(builder: impl Fn() -> Builder<List>) {
    if let Ok(replica) = builder().start(List::default()).await {
        let ended = awaited(replica.ended()).await;
        assert!(ended.to_string().contains("lost data"), "{ended}");
        assert!(replica.stop().await.is_err());
    }
    awaited(async { while !matches!(refusal(builder()).await, StartError::LostData(_)) {} }).await;
}

/// The files of a member, with their contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let entries = ["wal", "snap"]
        .into_iter()
        .flat_map(|part| fs::read_dir(dir.join(part)).into_iter().flatten());
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

#[tokio::test]
async fn a_damaged_or_foreign_directory_is_refused_and_stays_as_it_is() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let dir = root.path().join("1");
    let own = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    let replica = start(own()).await;
    fill(&replica, 0..30).await;
    until(|| replica.status().snapshot_index > 20).await;
    let second = builder(1, root.path()).listen(&members[1].1);
    assert!(matches!(refusal(second).await, StartError::InUse(_)));
    replica.stop().await.unwrap();

    let intact = files(&dir);
    let other = Replica::builder(2, &dir).bootstrap(members.clone());
    assert!(matches!(refusal(other).await, StartError::Mismatch(_)));
    let named = |end: &str| {
        Vec::from_iter(
            intact
                .keys()
                .filter(|path| path.to_str().unwrap().ends_with(end)),
        )
    };
    let flip = |path: &Path| {
        let mut bytes = fs::read(path).unwrap();
        bytes[100] ^= 1;
        fs::write(path, bytes).unwrap();
    };
    let damages: [&dyn Fn(&Path); 3] = [&flip, &|path| fs::remove_file(path).unwrap(), &|path| {
        fs::write(path, b"ab").unwrap()
    }];
    for (paths, damage) in [".snap.db", ".wal"]
        .into_iter()
        .flat_map(|end| damages.map(|damage| (named(end), damage)))
    {
        paths.iter().for_each(|path| damage(path));
        let before = files(&dir);
        let error = refusal(own()).await;
        assert!(
            matches!(error, StartError::Damaged(_)),
            "{paths:?}: {error}"
        );
        assert!(files(&dir) == before, "{error}");
        paths
            .iter()
            .for_each(|path| fs::write(path, &intact[*path]).unwrap());
    }
    assert_eq!(list(&start(own()).await).await, Vec::from_iter(0..30));
}

#[tokio::test]
async fn an_idle_member_ends_when_its_log_or_its_snapshots_are_moved_away() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 1);
    let own = || builder(1, root.path()).bootstrap(members.clone());
    for part in ["1/wal", "1/snap"] {
        let replica = start(own()).await;
        fill(&replica, 0..30).await;
        until(|| replica.status().snapshot_index > 20).await;
        let dir = root.path().join(part);
        let aside = root.path().join("aside");
        fs::rename(&dir, &aside).unwrap();
        let ended = awaited(replica.ended()).await.to_string();
        assert!(ended.contains("add a learner"), "{ended}");
        assert_eq!(replica.damage(), Some(Damage::Missing));
        assert!(replica.stop().await.is_err());
        fs::rename(&aside, &dir).unwrap();
    }
    assert_eq!(list(&start(own()).await).await.len(), 60);
}

#[tokio::test]
async fn a_directory_from_a_failed_start_survives_a_power_loss() {
    // Each disk loses another part of what is not synced.
    for seed in 0..4 {
        let disk = FaultDisk::new(seed);
        let members = urls("http", 1);
        let on = |disk: &FaultDisk| {
            builder(1, "/var/lib".as_ref())
                .bootstrap(members.clone())
                .disk(disk.clone())
        };
        disk.plan(Plan {
            fail_at: Some((1, io::ErrorKind::Other)),
            ..Plan::default()
        });
        assert!(matches!(refusal(on(&disk)).await, StartError::Io { .. }));
        let replica = start(on(&disk)).await;
        fill(&replica, 0..1).await;
        let disk = disk.crash();
        // Without power, its last write may fail.
        let _ = replica.stop().await;
        assert_eq!(list(&start(on(&disk)).await).await, [0]);
    }
}

#[tokio::test]
async fn a_wiped_member_is_refused_however_it_starts() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let root = root.path();
    let url = |id: usize| members[id - 1].1.clone();
    let founder = || builder(1, root).bootstrap(members[..1].to_vec());
    let one = start(founder()).await;
    surely(async || one.add_learner(2, url(2)).await).await;
    surely(async || one.add_learner(3, url(3)).await).await;
    let joiner = |id: usize| builder(id as u64, root).listen(url(id)).join(url(1));
    let two = start(joiner(2)).await;
    let three = start(joiner(3)).await;
    until(|| one.members().iter().all(|member| member.has_started)).await;

    three.stop().await.unwrap();
    fs::remove_dir_all(root.join("3")).unwrap();
    assert!(matches!(refusal(joiner(3)).await, StartError::LostData(_)));
    assert!(!root.join("3").exists());
    surely(async || one.remove(3).await).await;
    assert!(matches!(refusal(joiner(3)).await, StartError::Removed));

    // Its list names no other member, but member 2 calls it.
    one.stop().await.unwrap();
    fs::remove_dir_all(root.join("1")).unwrap();
    assert_lost(founder).await;
    two.stop().await.unwrap();
    assert!(matches!(refusal(founder()).await, StartError::LostData(_)));
}

/// Grows a cluster from member 1, stops it, and rebuilds member 1 on its own with one command. Then starts the other
/// members again, and returns them.
async fn rebuild_first(root: &Path, members: &[(u64, String)]) -> Vec<Replica<List>> {
    let first = || builder(1, root).bootstrap(members[..1].to_vec());
    let mut replicas = vec![start(first()).await];
    for (id, url) in &members[1..] {
        surely(async || replicas[0].add_learner(*id, url).await).await;
        replicas.push(start(builder(*id, root).listen(url).join(&members[0].1)).await);
        surely(async || replicas[0].promote(*id).await).await;
    }
    for replica in &replicas {
        list(replica).await;
    }
    stop(&replicas).await;
    fs::remove_dir_all(root.join("1")).unwrap();
    let rebuilt = start(first()).await;
    fill(&rebuilt, 0..1).await;
    rebuilt.stop().await.unwrap();
    let mut others = Vec::new();
    for (id, url) in &members[1..] {
        others.push(start(builder(*id, root).listen(url)).await);
    }
    others
}

#[tokio::test]
async fn a_forgotten_member_does_not_stop_a_sole_member_that_has_data() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let others = rebuild_first(root.path(), &members).await;
    let rebuilt = start(builder(1, root.path()).bootstrap(members[..1].to_vec())).await;
    // The old member shuts down once it has reached the rebuilt one.
    awaited(others[0].ended()).await;
    fill(&rebuilt, 1..2).await;
    assert_eq!(list(&rebuilt).await, [0, 1]);
    rebuilt.stop().await.unwrap();
}

#[tokio::test]
async fn the_leader_of_an_older_cluster_stops_a_sole_member_that_has_data() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let others = rebuild_first(root.path(), &members).await;
    fill(&others[0], 0..1).await;
    assert_lost(|| builder(1, root.path()).bootstrap(members[..1].to_vec())).await;
}

#[tokio::test]
async fn a_wiped_first_member_is_refused_and_a_removed_one_is_told() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path()).bootstrap(members.clone());
    // It waits so long for the answers of the others.
    let patient = |id| member(id).election_timeout(Duration::from_secs(30));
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
    let aside = root.path().join("aside");
    fs::rename(&dir, &aside).unwrap();
    assert!(matches!(refusal(patient(3)).await, StartError::LostData(_)));
    let another_list = patient(3).bootstrap(members[1..].to_vec());
    assert!(matches!(
        refusal(another_list).await,
        StartError::Mismatch(_)
    ));

    fs::rename(&aside, &dir).unwrap();
    surely(async || replicas[0].remove(3).await).await;
    match member(3).start(List::default()).await {
        Ok(replica) => assert_eq!(awaited(replica.ended()).await, Ended::Removed),
        Err(error) => assert!(matches!(error, StartError::Removed), "{error}"),
    }
}

/// Starts the first members with these ids, and waits until each knows that all of them have run.
async fn found(member: impl Fn(u64) -> Builder<List>, ids: &[u64]) -> Vec<Replica<List>> {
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
async fn a_member_of_an_earlier_cluster_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path()).bootstrap(members.clone());
    let patient = |id| member(id).election_timeout(Duration::from_secs(30));
    stop(&found(member, &[1, 2, 3]).await).await;

    for (name, words) in [
        ("second", "belongs to cluster"),
        ("", "bootstrapped with the same settings"),
    ] {
        for id in ["1", "2"] {
            fs::remove_dir_all(root.path().join(id)).unwrap();
        }
        let new = found(|id| member(id).cluster_name(name), &[1, 2]).await;
        let error = refusal(patient(3).cluster_name(name)).await;
        assert!(
            matches!(&error, StartError::Mismatch(text) if text.contains(words)),
            "{error}"
        );
        if name.is_empty() {
            // These settings name no other member, so it asks those of its log while it runs.
            let alone = builder(3, root.path())
                .listen(&members[2].1)
                .election_timeout(Duration::from_secs(30));
            let reason = match alone.start(List::default()).await {
                Ok(old) => awaited(old.ended()).await.to_string(),
                Err(error) => error.to_string(),
            };
            assert!(reason.contains(words), "{reason}");
        }
        stop(&new).await;
    }
}

#[tokio::test]
async fn a_wiped_member_that_starts_first_does_not_vote() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let member = |id| builder(id, root.path()).bootstrap(members.clone());
    let replicas = found(member, &[1, 2, 3]).await;
    stop(&replicas[2..]).await;
    fill(&replicas[0], 0..1).await;
    stop(&replicas[..2]).await;
    fs::remove_dir_all(root.path().join("2")).unwrap();

    // The log of this start must not count as its own at the next one.
    stop(&[start(member(2)).await]).await;
    let two = start(member(2)).await;
    let three = start(member(3)).await;
    let ended = awaited(two.ended()).await;
    assert!(ended.to_string().contains("lost data"), "{ended}");
    assert_eq!(two.status().term, 1);
    assert!(two.stop().await.is_err());
    assert!(matches!(refusal(member(2)).await, StartError::LostData(_)));

    let _one = start(member(1)).await;
    assert_eq!(list(&three).await, [0]);
}

#[tokio::test]
async fn wrong_settings_are_named_and_leave_no_directory() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let one = members[0].1.as_str();
    let two = members[1].1.as_str();
    let new = || builder(1, root.path()).timeout(Duration::from_millis(1));
    for (builder, words) in [
        (new(), "call `listen`"),
        (new().listen(one), "call `bootstrap` or `join`"),
        (new().listen("http://0.0.0.0:2380"), "use `bind`"),
        (new().listen(one.replace("http", "https")), "no certificate"),
        (new().listen(one).tls_pem("", "", ""), "use https"),
        (
            new()
                .listen(one.replace("http", "https"))
                .tls_pem("", "", ""),
            "no certificate in PEM form",
        ),
        (
            new().listen(one).bootstrap([(2, two)]),
            "does not list member 1",
        ),
        (
            new().bootstrap([(1, one), (1, two)]),
            "member ID 1 is not available",
        ),
        (
            new().bootstrap([(1, one), (2, one)]),
            "is already the URL of member 1",
        ),
        (
            new().bootstrap([(1, one)]).election_timeout(Duration::ZERO),
            "`election_timeout`",
        ),
        (new().listen(one).join(two), "cannot reach the cluster"),
    ] {
        let error = refusal(builder).await.to_string();
        assert!(error.contains(words), "{words}: {error}");
    }
    let _other = start(builder(2, root.path()).bootstrap([(2, two)])).await;
    let unlisted = new()
        .listen(one)
        .join(two)
        .election_timeout(Duration::from_secs(30));
    assert!(matches!(refusal(unlisted).await, StartError::NotAdded(_)));
    let error = refusal(new().bootstrap([(1, two)])).await.to_string();
    assert!(error.starts_with("cannot listen on"), "{error}");
    assert!(!root.path().join("1").exists());
}
