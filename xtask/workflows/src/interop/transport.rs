//! `cargo xtask interop transport`: tests node-bin's transport against etcd's `rafthttp` package, and against real
//! servers.
//!
//! The package runs in a small Go binary (`xtask/peers/rafthttp`), so every message type can be sent in both directions
//! over every channel. Then a real server of each release forms a cluster with a member that consists only of
//! node-bin's transport. Every wait has a timeout.

pub mod etcd_peer;
mod json;
mod local;
mod sample_messages;
mod scripted;

use std::{path::Path, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use tokio::sync::oneshot;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Message, MessageType},
};
use transport_http::{OutgoingSnapshot, SnapshotSource, SnapshotStatus};

use self::{
    etcd_peer::EtcdPeer,
    local::{LocalTransport, Settings, received_database},
};
use crate::{
    certificates::Certificates,
    client::block_on,
    go_etcd::{self, GoEtcd},
    workspace,
};

/// Timeout for every wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The ids of the two members. They use all 64 bits.
const LOCAL_ID: MemberId = MemberId(0x5772_99c1_7ddd_c6e8);
const ETCD_ID: MemberId = MemberId(0xb66b_2921_ec55_2136);
const CLUSTER_ID: ClusterId = ClusterId(0x0e28_7c36_e4a5_3caa);
/// Size of the databases in snapshots: several chunks, the last one not full.
const DATABASE_BYTES: u64 = (3 << 20) + 7;
/// How the two members are registered with each other. A remote receives messages only through the pipeline, and opens
/// no stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Topology {
    /// Both are peers, with streams in both directions.
    Peers,
    /// etcd's transport is a remote of the local one, which rejects its streams.
    EtcdIsRemote,
    /// The local transport is a remote of etcd's, which rejects its streams.
    NodeBinIsRemote,
}

/// node-bin's transport and etcd's `rafthttp` exchange every message type, in each topology, with and without TLS.
pub(super) fn exchange_messages(_: &Path, _: &GoEtcd) -> Result<()> {
    let peer_binary = go_etcd::build_peer("rafthttp")?;
    for use_tls in [false, true] {
        for topology in [
            Topology::Peers,
            Topology::EtcdIsRemote,
            Topology::NodeBinIsRemote,
        ] {
            let description = format!("{topology:?}, {}", connection_type(use_tls));
            with_temp_dir(|dir| block_on(exchange(&peer_binary, topology, use_tls, dir)))
                .with_context(|| description.to_owned())?;
            println!("{description}: every kind of message");
        }
    }
    Ok(())
}

/// node-bin's transport forms a two-member cluster with an etcd server, with and without TLS.
pub(super) fn two_member_clusters(_: &Path, etcd: &GoEtcd) -> Result<()> {
    for use_tls in [false, true] {
        with_temp_dir(|dir| scripted::two_member_cluster(etcd, use_tls, dir))
            .context(connection_type(use_tls))?;
    }
    Ok(())
}

/// The name of a connection type.
fn connection_type(use_tls: bool) -> &'static str {
    if use_tls { "TLS" } else { "plain TCP" }
}

/// Runs a scenario in a temporary directory, which is retained if the scenario fails.
fn with_temp_dir(scenario: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("transport-")
        .tempdir_in(workspace::target_subdir("clusters")?)
        .context("cannot create a folder")?;
    scenario(dir.path()).map_err(|error| anyhow!("{error:#}\nlogs are in {}", dir.keep().display()))
}

/// Sends every message type in both directions, and snapshots from each peer.
async fn exchange(peer_binary: &Path, topology: Topology, use_tls: bool, dir: &Path) -> Result<()> {
    let local_dir = dir.join("ours");
    let peer_dir = dir.join("go");
    for dir in [&local_dir, &peer_dir] {
        workspace::create_dir(dir)?;
    }
    let certificates = use_tls.then(|| Certificates::new(dir)).transpose()?;
    let mut local = LocalTransport::start(&Settings {
        id: LOCAL_ID,
        cluster: CLUSTER_ID,
        version: "3.6.0",
        listen: "127.0.0.1:0",
        dir: &local_dir,
        tls: certificates.as_ref().map(Certificates::settings),
    })
    .await?;
    let mut peer = EtcdPeer::start(
        peer_binary,
        ETCD_ID,
        CLUSTER_ID,
        &peer_dir,
        certificates.as_ref(),
    )?;
    connect_peers(&mut local, &mut peer, topology).await?;

    let sent = sample_messages::all(LOCAL_ID.0, ETCD_ID.0);
    local.transport.send(sent.clone());
    let received = peer.recv_messages(sent.len()).context("messages to Go")?;
    check_same_messages("from ours to Go", &sent, &received, topology)?;
    // A snapshot message without a database always goes through the pipeline.
    peer.expect_posts(match topology {
        Topology::Peers => 1,
        _ => sent.len(),
    })?;

    let sent = sample_messages::all(ETCD_ID.0, LOCAL_ID.0);
    peer.send(&sent)?;
    let received = local
        .recv_messages(sent.len())
        .await
        .context("messages to ours")?;
    check_same_messages("from Go to ours", &sent, &received, topology)?;

    if topology != Topology::EtcdIsRemote {
        check_snapshot_to_etcd(&mut local, &mut peer, &peer_dir).await?;
    }
    if topology != Topology::NodeBinIsRemote {
        check_snapshot_from_etcd(&mut local, &mut peer, &local_dir).await?;
    }
    peer.stop()?;
    local.stop().await
}

/// Adds each member to the other's transport, and waits until all expected streams are attached.
async fn connect_peers(
    local: &mut LocalTransport,
    peer: &mut EtcdPeer,
    topology: Topology,
) -> Result<()> {
    let peer_urls = [peer.url.clone()];
    let url = local.url.clone();
    if topology == Topology::EtcdIsRemote {
        local.transport.add_remote(ETCD_ID, &peer_urls)
    } else {
        local.transport.add_peer(ETCD_ID, &peer_urls)
    }?;
    if topology == Topology::NodeBinIsRemote {
        peer.add("add_remote", LOCAL_ID, &url)?;
        peer.wait_for_response("/raft/stream/", 404)
    } else {
        peer.add("add_peer", LOCAL_ID, &url)?;
        if topology == Topology::EtcdIsRemote {
            return Ok(());
        }
        peer.wait_for_response("/raft/stream/msgapp/", 200)?;
        peer.wait_for_response("/raft/stream/message/", 200)?;
        local
            .wait_for_metric("rafthttp_stream_attached", "", |attached| attached == 2.0)
            .await
    }
}

/// Checks that all messages arrived unchanged, and that appends on a stream arrived in order.
fn check_same_messages(
    direction: &str,
    sent: &[Message],
    received: &[Message],
    topology: Topology,
) -> Result<()> {
    let sorted = |messages: &[Message]| {
        let mut texts: Vec<String> = messages.iter().map(|m| format!("{m:?}")).collect();
        texts.sort_unstable();
        texts
    };
    for (sent, received) in sorted(sent).iter().zip(sorted(received)) {
        ensure!(
            *sent == received,
            "{direction}: {sent:.400} arrived as {received:.400}"
        );
    }
    let appends = |messages: &[Message]| -> Vec<u64> {
        messages
            .iter()
            .filter(|message| message.kind() == Some(MessageType::Append))
            .map(|message| message.index)
            .collect()
    };
    if topology == Topology::Peers && appends(sent) != appends(received) {
        bail!("{direction}: appends arrived in another order");
    }
    Ok(())
}

async fn check_snapshot_to_etcd(
    local: &mut LocalTransport,
    peer: &mut EtcdPeer,
    dir: &Path,
) -> Result<()> {
    let message = sample_messages::snapshot(LOCAL_ID.0, ETCD_ID.0, 101);
    let (done_tx, done_rx) = oneshot::channel();
    local.transport.send_snapshot(OutgoingSnapshot {
        message: message.clone(),
        source: Box::new(PatternSource { offset: 0 }),
        done: Some(done_tx),
    });
    if peer.recv_messages(1)? != [message] {
        bail!("Go received a different snapshot message");
    }
    let accepted = tokio::time::timeout(WAIT_TIMEOUT, done_rx).await;
    if accepted != Ok(Ok(true)) {
        bail!("our snapshot to Go ended with {accepted:?}");
    }
    // The first report is for the message without a database, which went through the pipeline.
    for _ in 0..2 {
        if local.recv_report().await? != (ETCD_ID, SnapshotStatus::Finish) {
            bail!("a snapshot to Go was reported as failed");
        }
    }
    check_pattern(&received_database(dir, 101)?)
}

async fn check_snapshot_from_etcd(
    local: &mut LocalTransport,
    peer: &mut EtcdPeer,
    dir: &Path,
) -> Result<()> {
    let message = sample_messages::snapshot(ETCD_ID.0, LOCAL_ID.0, 102);
    peer.send_snapshot(&message, DATABASE_BYTES)?;
    if local.recv_message().await? != message {
        bail!("we received a different snapshot message");
    }
    for _ in 0..2 {
        let report = peer.wait_for_event("snapshot", |_| true)?;
        if report["ok"] != true {
            bail!("Go's snapshot to us ended with {report}");
        }
    }
    check_pattern(&received_database(dir, 102)?)
}

/// The database that both sides expect: byte i is i modulo 251.
struct PatternSource {
    offset: u64,
}

fn pattern_byte(offset: u64) -> u8 {
    (offset % 251) as u8
}

impl SnapshotSource for PatternSource {
    fn len(&self) -> u64 {
        DATABASE_BYTES
    }

    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let remaining = usize::try_from(DATABASE_BYTES - self.offset).unwrap_or(usize::MAX);
        let count = buf.len().min(remaining);
        for byte in &mut buf[..count] {
            *byte = pattern_byte(self.offset);
            self.offset += 1;
        }
        Ok(count)
    }
}

fn check_pattern(database: &[u8]) -> Result<()> {
    let is_complete = database.len() as u64 == DATABASE_BYTES;
    let matches_pattern = |(offset, byte): (usize, &u8)| *byte == pattern_byte(offset as u64);
    ensure!(
        is_complete && database.iter().enumerate().all(matches_pattern),
        "a different database of {} bytes arrived",
        database.len()
    );
    Ok(())
}
