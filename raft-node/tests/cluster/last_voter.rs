//! The last voter cannot be removed.

use raft_node::ProposeError;
use testkit::raftpb;
use transport_core::raftpb::{ConfChange, ConfChangeType};

use super::harness::{Cluster, until};

fn removal(cluster: &Cluster, node_id: u64) -> ConfChange {
    raftpb::conf_change(
        cluster.next_request_id(),
        ConfChangeType::RemoveNode,
        node_id,
        "",
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_voter_cannot_be_removed_through_any_member() {
    let mut cluster = Cluster::new(1);
    cluster.leader().await;
    cluster
        .propose_conf_change(ConfChangeType::AddLearnerNode as i32, 2, b"")
        .await;
    cluster.join(2);
    let leader = cluster.node(1);
    let learner = cluster.node(2);
    until("a leader known to the learner", || {
        learner.status().leader.is_some()
    })
    .await;

    let result = leader.propose_conf_change(removal(&cluster, 1)).await;
    assert_eq!(result, Err(ProposeError::LastVoter));

    // When the leader rejects a forwarded change, it replaces the change with an empty entry.
    let before = leader.status().last_index;
    let removal = removal(&cluster, 1);
    let forwarded = tokio::spawn(async move { learner.propose_conf_change(removal).await });
    until("an entry", || leader.status().last_index > before).await;
    cluster.put(1).await.expect("the cluster works");
    let state = cluster.converged_state().await;
    assert_eq!((state.voters, state.removed), ([1].into(), [].into()));
    forwarded.abort();
    cluster.stop_all().await;
}
