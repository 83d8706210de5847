//! Proposals, reads and snapshots in a healthy cluster.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use raft_node::disk::RealDisk;

use crate::harness::{Cluster, lock, put, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_through_every_member_are_applied_everywhere() {
    let mut cluster = Cluster::new(3);
    for round in 0..10 {
        for id in 1..=3 {
            let index = cluster.put(id).await.expect("a result");
            assert!(index > round, "an index");
        }
    }
    let state = cluster.converged_state().await;
    let mut requests = state.requests.clone();
    requests.sort_unstable();
    assert_eq!(requests, (1..=30).collect::<Vec<_>>());
    let leader = cluster.leader().await;
    let is_leader = |id: u64| {
        cluster.members[&id]
            .machine
            .is_leader
            .load(Ordering::SeqCst)
    };
    assert_eq!(
        (1..=3).filter(|id| is_leader(*id)).collect::<Vec<_>>(),
        [leader]
    );
    let progress = cluster.node(leader).progress();
    assert_eq!(progress.len(), 3);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_linearizable_read_sees_all_previously_acknowledged_writes() {
    let mut cluster = Cluster::new(3);
    let nodes: Vec<_> = (1..=3).map(|id| (id, cluster.node(id))).collect();
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..30_u64 {
        let (_, writer) = nodes[task as usize % 3].clone();
        let (id, reader) = nodes[(task as usize + 1) % 3].clone();
        let published = cluster.members[&id].published.clone();
        let requests: Vec<u64> = (0..20).map(|_| cluster.next_request_id()).collect();
        tasks.spawn(async move {
            for request in requests {
                let index = put(&writer, request).await.expect("a result");
                let read_index = reader.read_index().await.expect("an index");
                assert!(
                    read_index >= index,
                    "read {read_index} after {index} was acknowledged"
                );
                let is_visible = lock(&published).requests.contains(&request);
                assert!(is_visible, "request {request} is visible at member {id}");
            }
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.expect("no task fails");
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_far_behind_is_sent_a_snapshot() {
    let mut cluster = Cluster::with_disks(3, 50, &|_| Arc::new(RealDisk));
    let leader = cluster.leader().await;
    let lagging = leader % 3 + 1;
    let stopped = cluster.stop(lagging).await;
    for _ in 0..400 {
        cluster.put(leader).await.expect("a result");
    }
    until("a snapshot", || {
        cluster.node(leader).status().snapshot_index > 200
    })
    .await;
    cluster
        .restart(stopped, Arc::new(RealDisk))
        .expect("it starts again");
    assert_eq!(cluster.converged_state().await.requests.len(), 400);
    let install_count = cluster.members[&lagging]
        .machine
        .install_count
        .load(Ordering::SeqCst);
    assert!(install_count > 0, "by a snapshot");
    cluster.put(lagging).await.expect("it takes part again");
    // A restart uses the installed snapshot.
    let stopped = cluster.stop(lagging).await;
    cluster
        .restart(stopped, Arc::new(RealDisk))
        .expect("it starts again");
    assert_eq!(cluster.converged_state().await.requests.len(), 401);
    cluster.stop_all().await;
}

/// Prints the throughput. The asserted lower bound is generous, because the machine may be busy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_clients_are_served_concurrently() {
    const CLIENTS: u64 = 1000;
    const PROPOSALS_PER_CLIENT: u64 = 20;
    let mut cluster = Cluster::new(3);
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    let start = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for client in 0..CLIENTS {
        let node = node.clone();
        tasks.spawn(async move {
            for i in 0..PROPOSALS_PER_CLIENT {
                put(&node, 1 + client * PROPOSALS_PER_CLIENT + i)
                    .await
                    .expect("a result");
            }
        });
    }
    while let Some(result) = tasks.join_next().await {
        result.expect("no task fails");
    }
    let rate = (CLIENTS * PROPOSALS_PER_CLIENT) as f64 / start.elapsed().as_secs_f64();
    println!("{rate:.0} proposals per second");
    assert!(rate > 500.0, "{rate}");

    let single_client_start = Instant::now();
    for i in 0..200 {
        put(&node, (1 << 32) + i).await.expect("a result");
    }
    println!(
        "{:?} per proposal of a single client",
        single_client_start.elapsed() / 200
    );
    assert_eq!(
        cluster.converged_state().await.requests.len() as u64,
        CLIENTS * PROPOSALS_PER_CLIENT + 200
    );
    cluster.stop_all().await;
}
