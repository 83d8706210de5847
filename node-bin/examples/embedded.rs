//! Runs a three-member cluster in one process: `cargo run -p node-bin --example embedded`.
//!
//! The members communicate over loopback ports. None has a client port, because the program uses in-process clients.

use std::error::Error;

use futures_util::StreamExt;
use node_embed::{
    Member,
    pb::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest},
};

/// Name and peer URL of each member.
const CLUSTER: [(&str, &str); 3] = [
    ("n1", "http://127.0.0.1:12380"),
    ("n2", "http://127.0.0.1:22380"),
    ("n3", "http://127.0.0.1:32380"),
];

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let mut members = Vec::new();
    for (name, url) in CLUSTER {
        let member = Member::builder()
            .name(name)
            .data_dir(dir.path().join(name))
            .listen_peer_urls([url])
            .initial_cluster(CLUSTER)
            .start()
            .await?;
        members.push(member);
    }
    // Wait only after starting all members, because none is ready until a majority is running.
    for member in &members {
        member.ready().await?;
    }
    let [first, second, third] = [0, 1, 2].map(|index: usize| members[index].client());

    let mut watch = second
        .watch(WatchCreateRequest {
            key: "greeting".into(),
            ..Default::default()
        })
        .await?;
    first
        .put(PutRequest {
            key: "greeting".into(),
            value: "hello".into(),
            ..Default::default()
        })
        .await?;
    let response = watch.next().await.ok_or("the watch has ended")??;
    println!("the second member reports {:?}", response.events);

    // Reads are linearizable, so a completed put is visible through every member.
    let range = RangeRequest {
        key: "greeting".into(),
        ..Default::default()
    };
    println!("the third member reads {:?}", third.range(range).await?.kvs);

    for member in members {
        member.stop().await?;
    }
    Ok(())
}
