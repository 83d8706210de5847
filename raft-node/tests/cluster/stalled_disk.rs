//! A node whose disk stalls.

use std::sync::Arc;

use raft_node::disk::fault::FaultDisk;
use tokio::time::timeout;

use super::harness::{Cluster, TIMEOUT, put, until};

/// The runtime is single-threaded, so any disk write on that thread would hang this test.
#[tokio::test]
async fn raft_and_its_runtime_keep_running_while_the_disk_stalls() {
    let disk = FaultDisk::new(1);
    let mut cluster = Cluster::with_disks(1, 1_000_000, &|_| Arc::new(disk.clone()));
    let node = cluster.node(1);
    for _ in 0..100 {
        cluster.put(1).await.expect("a result");
    }
    for _ in 0..3 {
        let last_index = node.status().last_index;
        disk.stall(true);
        let writer = node.clone();
        let request = cluster.next_request_id();
        let stalled_put = tokio::spawn(async move { put(&writer, request).await });
        until("an entry", || node.status().last_index > last_index).await;
        let reader = node.clone();
        let read = tokio::spawn(async move { reader.read_index().await });
        let read = timeout(TIMEOUT, read).await.expect("in time");
        assert_eq!(read.expect("no panic"), Ok(last_index));
        assert!(!stalled_put.is_finished(), "it is not durable");
        disk.stall(false);
        let result = stalled_put.await.expect("no panic");
        assert_eq!(result, Ok(last_index + 1));
    }
    cluster.stop_all().await;
}
