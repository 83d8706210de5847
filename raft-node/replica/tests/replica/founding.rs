//! The first state of a cluster: given, from a backup, or from a survivor.

use std::fs;

use raft_node::disk::fault::{FaultDisk, Plan};
use raft_node_replica::{Builder, Ended, Replica, StartError};

use crate::{
    addresses::urls,
    support::{List, awaited, builder, fill, joiner, list, surely},
};

async fn start(builder: Builder<List>) -> Replica<List> {
    builder.start(List::default()).await.unwrap()
}

async fn refusal(builder: Builder<List>) -> String {
    builder
        .start(List::default())
        .await
        .unwrap_err()
        .to_string()
}

#[tokio::test]
async fn the_first_state_reaches_a_later_member_and_a_later_start() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let first = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    first()
        .start(List(vec![7]))
        .await
        .unwrap()
        .stop()
        .await
        .unwrap();
    let one = start(first()).await;
    surely(async || one.add_learner(2, &members[1].1).await).await;
    let two = start(joiner(root.path(), &members)).await;
    assert_eq!((list(&one).await, list(&two).await), (vec![7], vec![7]));
}

#[tokio::test]
async fn a_first_member_with_another_state_is_refused() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let first = |id| builder(id, root.path()).bootstrap(members.clone());
    let one = first(1).start(List(vec![7])).await.unwrap();
    let two = first(2).start(List(vec![7])).await.unwrap();
    assert_eq!(list(&one).await, list(&two).await);
    // If the others are slow to answer, it starts and ends soon.
    let cause = match first(3).start(List::default()).await {
        Ok(three) => awaited(three.ended()).await.to_string(),
        Err(error) => error.to_string(),
    };
    assert!(cause.contains("initial state"), "{cause}");
}

#[tokio::test]
async fn a_power_loss_at_any_step_of_a_founding_keeps_the_first_state() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 1);
    let first = |disk: &FaultDisk| {
        builder(1, root.path())
            .bootstrap(members.clone())
            .disk(disk.clone())
    };
    for step in 1.. {
        let disk = FaultDisk::new(step);
        disk.plan(Plan {
            stop_at: Some(step),
            ..Plan::default()
        });
        let started = first(&disk).start(List(vec![7])).await;
        let disk = disk.crash();
        // A start that has returned has saved the state.
        let state = match &started {
            Ok(replica) => {
                let _ = replica.stop().await;
                List::default()
            }
            Err(_) => List(vec![7]),
        };
        let replica = first(&disk).start(state).await.unwrap();
        assert_eq!(
            replica.read_local(|list| list.0.clone()).await,
            Ok(vec![7]),
            "step {step}"
        );
        replica.stop().await.unwrap();
        if started.is_ok() {
            return assert!(step > 5);
        }
    }
}

#[tokio::test]
async fn a_backup_founds_a_cluster_that_knows_its_tokens() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let file = root.path().join("backup");
    let root = root.path();
    let old = || builder(1, root).bootstrap(members[..1].to_vec());
    let replica = start(old()).await;
    let token = replica.token();
    surely(async || replica.propose_once(token, 7).await).await;
    let error = replica
        .backup(root.join("missing/backup"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("missing/backup"), "{error}");
    let index = surely(async || replica.backup(&file).await).await;
    fill(&replica, 8..9).await;
    assert!(replica.snapshot().await.unwrap() > index);
    replica.stop().await.unwrap();

    assert!(
        refusal(old().restore_from(&file))
            .await
            .contains("empty directory")
    );
    let same_name = builder(1, &root.join("same")).bootstrap(members[..1].to_vec());
    assert!(
        refusal(same_name.restore_from(&file))
            .await
            .contains("cluster_name")
    );
    let new = |id| {
        builder(id, &root.join("new"))
            .bootstrap(members.clone())
            .restore_from(&file)
    };
    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert!(refusal(new(1)).await.contains("checksum"));
    assert!(!root.join("new").exists());
    fs::write(&file, whole).unwrap();

    let one = start(new(1)).await;
    let two = start(new(2)).await;
    assert_eq!(surely(async || one.propose_once(token, 7).await).await, 0);
    fill(&one, 9..10).await;
    two.stop().await.unwrap();
    fs::remove_file(&file).unwrap();
    assert_eq!(list(&start(new(2)).await).await, [7, 9]);
}

#[tokio::test]
async fn the_survivor_with_the_newest_log_recovers_and_old_members_stay_out() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 5);
    let old = |id| builder(id, root.path()).bootstrap(members.clone());
    let new = |id: u64| {
        let alone =
            builder(id, &root.path().join("new")).bootstrap([members[id as usize - 1].clone()]);
        alone
            .cluster_name("new")
            .recover_from(root.path().join(id.to_string()))
    };
    let mut replicas = Vec::new();
    for id in 1..=5 {
        replicas.push(start(old(id)).await);
    }
    fill(&replicas[0], 0..25).await;
    replicas[0].stop().await.unwrap();
    assert!(refusal(new(1)).await.contains("has a quorum"));
    replicas[4].stop().await.unwrap();
    // The three that run are all needed, so each has every command.
    fill(&replicas[1], 25..30).await;
    replicas[2].stop().await.unwrap();
    replicas[3].stop().await.unwrap();
    assert!(refusal(new(1)).await.contains("member 2 has a newer log"));

    let one = start(old(1)).await;
    replicas[1].stop().await.unwrap();
    let two = start(new(2)).await;
    assert_eq!(list(&two).await, Vec::from_iter(0..30));
    let ended = awaited(one.ended()).await;
    assert!(
        matches!(&ended, Ended::Failed(cause) if cause.contains("recovered")),
        "{ended}"
    );
    let returned = old(3).start(List::default()).await;
    assert!(
        matches!(returned, Err(StartError::Replaced(_))),
        "{returned:?}"
    );

    surely(async || two.add_learner(3, &members[2].1).await).await;
    let three = builder(3, &root.path().join("new"))
        .listen(&members[2].1)
        .join(&members[1].1);
    assert_eq!(list(&start(three).await).await, Vec::from_iter(0..30));

    // The refusals hold while the new cluster is down, and the old state does not come back.
    two.stop().await.unwrap();
    one.stop().await.unwrap_err();
    fs::remove_dir_all(root.path().join("new/2")).unwrap();
    for builder in [old(1), old(2), old(3), new(2)] {
        assert!(refusal(builder).await.contains("will not start"));
    }
}
