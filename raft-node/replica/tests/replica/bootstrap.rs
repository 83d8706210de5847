//! Tests of a cluster's initial state: supplied by the application, restored from a backup, or recovered from a
//! surviving member.

use std::{assert_matches, fs};

use raft_node::disk::fault::{FaultDisk, Plan};
use raft_node_replica::{Builder, Replica, ShutdownReason, StartError};

use crate::{
    addresses::urls,
    support::{
        List, apply_range, builder, joining_member, read_list, retry_transient, with_timeout,
    },
};

async fn start(builder: Builder<List>) -> Replica<List> {
    builder.start(List::default()).await.unwrap()
}

async fn start_error(builder: Builder<List>) -> String {
    builder
        .start(List::default())
        .await
        .unwrap_err()
        .to_string()
}

#[tokio::test]
async fn the_initial_state_survives_a_restart_and_reaches_a_new_member() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let initial_member = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    initial_member()
        .start(List(vec![7]))
        .await
        .unwrap()
        .stop()
        .await
        .unwrap();
    let replica1 = start(initial_member()).await;
    retry_transient(async || replica1.add_learner(2, &members[1].1).await).await;
    let replica2 = start(joining_member(root.path(), &members)).await;
    assert_eq!(
        (read_list(&replica1).await, read_list(&replica2).await),
        (vec![7], vec![7])
    );
}

#[tokio::test]
async fn an_initial_member_with_a_different_state_is_rejected() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 3);
    let initial_member = |id| builder(id, root.path()).bootstrap(members.clone());
    let replica1 = initial_member(1).start(List(vec![7])).await.unwrap();
    let replica2 = initial_member(2).start(List(vec![7])).await.unwrap();
    assert_eq!(read_list(&replica1).await, read_list(&replica2).await);
    // If the other members are slow to respond, member 3 starts and then shuts down.
    let cause = match initial_member(3).start(List::default()).await {
        Ok(replica3) => with_timeout(replica3.wait_for_shutdown()).await.to_string(),
        Err(error) => error.to_string(),
    };
    assert!(cause.contains("initial state"), "{cause}");
}

#[tokio::test]
async fn a_power_loss_at_any_bootstrap_step_preserves_the_initial_state() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 1);
    let initial_member = |disk: &FaultDisk| {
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
        let start_result = initial_member(&disk).start(List(vec![7])).await;
        let disk = disk.crash();
        // A successful start has already saved the state.
        let state = match &start_result {
            Ok(replica) => {
                let _ = replica.stop().await;
                List::default()
            }
            Err(_) => List(vec![7]),
        };
        let replica = initial_member(&disk).start(state).await.unwrap();
        assert_eq!(
            replica.read_local(|list| list.0.clone()).await,
            Ok(vec![7]),
            "step {step}"
        );
        replica.stop().await.unwrap();
        if start_result.is_ok() {
            return assert!(step > 5);
        }
    }
}

#[tokio::test]
async fn a_cluster_restored_from_a_backup_retains_its_tokens() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let file = root.path().join("backup");
    let root = root.path();
    let old_member = || builder(1, root).bootstrap(members[..1].to_vec());
    let replica = start(old_member()).await;
    let token = replica.token();
    retry_transient(async || replica.propose_once(token, 7).await).await;
    let error = replica
        .backup(root.join("missing/backup"))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("missing/backup"), "{error}");
    let index = retry_transient(async || replica.backup(&file).await).await;
    apply_range(&replica, 8..9).await;
    assert!(replica.snapshot().await.unwrap() > index);
    replica.stop().await.unwrap();

    assert!(
        start_error(old_member().restore_from(&file))
            .await
            .contains("empty directory")
    );
    let same_name = builder(1, &root.join("same")).bootstrap(members[..1].to_vec());
    assert!(
        start_error(same_name.restore_from(&file))
            .await
            .contains("cluster_name")
    );
    let new_member = |id| {
        builder(id, &root.join("new"))
            .bootstrap(members.clone())
            .restore_from(&file)
    };
    let intact_bytes = fs::read(&file).unwrap();
    fs::write(&file, &intact_bytes[..intact_bytes.len() - 1]).unwrap();
    assert!(start_error(new_member(1)).await.contains("checksum"));
    assert!(!root.join("new").exists());
    fs::write(&file, intact_bytes).unwrap();

    let replica1 = start(new_member(1)).await;
    let replica2 = start(new_member(2)).await;
    assert_eq!(
        retry_transient(async || replica1.propose_once(token, 7).await).await,
        0
    );
    apply_range(&replica1, 9..10).await;
    replica2.stop().await.unwrap();
    fs::remove_file(&file).unwrap();
    assert_eq!(read_list(&start(new_member(2)).await).await, [7, 9]);
}

#[tokio::test]
async fn quorum_loss_recovery_needs_the_newest_log_and_rejects_old_members() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 5);
    let old_member = |id| builder(id, root.path()).bootstrap(members.clone());
    let new_member = |id: u64| {
        let sole_member =
            builder(id, &root.path().join("new")).bootstrap([members[id as usize - 1].clone()]);
        sole_member
            .cluster_name("new")
            .recover_from(root.path().join(id.to_string()))
    };
    let mut replicas = Vec::new();
    for id in 1..=5 {
        replicas.push(start(old_member(id)).await);
    }
    apply_range(&replicas[0], 0..25).await;
    replicas[0].stop().await.unwrap();
    assert!(start_error(new_member(1)).await.contains("has a quorum"));
    replicas[4].stop().await.unwrap();
    // The quorum needs all three running members, so each of them has every command.
    apply_range(&replicas[1], 25..30).await;
    replicas[2].stop().await.unwrap();
    replicas[3].stop().await.unwrap();
    assert!(
        start_error(new_member(1))
            .await
            .contains("member 2 has a newer log")
    );

    let replica1 = start(old_member(1)).await;
    replicas[1].stop().await.unwrap();
    let replica2 = start(new_member(2)).await;
    assert_eq!(read_list(&replica2).await, Vec::from_iter(0..30));
    let reason = with_timeout(replica1.wait_for_shutdown()).await;
    assert_matches!(&reason, ShutdownReason::Failed(cause) if cause.contains("recovered"),
        "{reason}"
    );
    let restart_result = old_member(3).start(List::default()).await;
    assert_matches!(restart_result, Err(StartError::Replaced(_)));

    retry_transient(async || replica2.add_learner(3, &members[2].1).await).await;
    let replica3 = builder(3, &root.path().join("new"))
        .listen(&members[2].1)
        .join(&members[1].1);
    assert_eq!(
        read_list(&start(replica3).await).await,
        Vec::from_iter(0..30)
    );

    // The rejections persist while the new cluster is down, and the old state is not revived.
    replica2.stop().await.unwrap();
    replica1.stop().await.unwrap_err();
    fs::remove_dir_all(root.path().join("new/2")).unwrap();
    for builder in [old_member(1), old_member(2), old_member(3), new_member(2)] {
        assert!(start_error(builder).await.contains("will not start"));
    }
}
