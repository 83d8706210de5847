//! `cargo xtask interop transport`: our transport with Go's `rafthttp`, and with real servers.
//!
//! Go's package runs in a small program (`xtask/peers/rafthttp`). So every kind of message can be sent in both
//! directions over every channel. Then real servers of each release form a cluster with a member that is only our
//! transport. Every wait has a deadline.

pub mod go_peer;
mod json;
mod kinds;
mod ours;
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
    go_peer::GoPeer,
    ours::{Ours, Settings, received_database},
};
use crate::{
    certificates::Certificates,
    client::block_on,
    go_etcd::{self, GoEtcd},
    workspace,
};

/// Longest time for any wait.
const DEADLINE: Duration = Duration::from_secs(20);
/// The ids of the two members. They use all 64 bits.
const OURS: MemberId = MemberId(0x5772_99c1_7ddd_c6e8);
const GO: MemberId = MemberId(0xb66b_2921_ec55_2136);
const CLUSTER: ClusterId = ClusterId(0x0e28_7c36_e4a5_3caa);
/// Size of the databases in snapshots: several chunks, the last one not full.
const DATABASE_BYTES: u64 = (3 << 20) + 7;
/// How the two members know each other. A remote gets messages by the pipeline only, and opens no stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Acquaintance {
    /// Both are peers, with streams in both directions.
    Peers,
    /// Go's transport is a remote of ours. Ours refuses its streams.
    GoIsRemote,
    /// Our transport is a remote of Go's. Go's refuses our streams.
    OursIsRemote,
}

/// Our transport and Go's `rafthttp` exchange every kind of message, in each acquaintance, without TLS and with it.
pub(super) fn exchanges(_: &Path, _: &GoEtcd) -> Result<()> {
    let program = go_etcd::build_peer("rafthttp")?;
    for secure in [false, true] {
        for acquaintance in [
            Acquaintance::Peers,
            Acquaintance::GoIsRemote,
            Acquaintance::OursIsRemote,
        ] {
            let what = format!("{acquaintance:?}, {}", over(secure));
            in_a_folder(|dir| block_on(exchange(&program, acquaintance, secure, dir)))
                .with_context(|| what.to_owned())?;
            println!("{what}: every kind of message");
        }
    }
    Ok(())
}

/// Our transport is a member beside a server, without TLS and with it.
pub(super) fn members_of_two(_: &Path, go: &GoEtcd) -> Result<()> {
    for secure in [false, true] {
        in_a_folder(|dir| scripted::member_of_two(go, secure, dir)).context(over(secure))?;
    }
    Ok(())
}

/// The name of a connection type.
fn over(secure: bool) -> &'static str {
    if secure { "TLS" } else { "plain TCP" }
}

/// Runs a scenario with a folder, which is kept if the scenario fails.
fn in_a_folder(scenario: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
    let dir = tempfile::Builder::new()
        .prefix("transport-")
        .tempdir_in(workspace::folder("clusters")?)
        .context("cannot create a folder")?;
    scenario(dir.path()).map_err(|error| anyhow!("{error:#}\nlogs are in {}", dir.keep().display()))
}

/// Sends every kind of message in both directions, and snapshots from each peer.
async fn exchange(
    program: &Path,
    acquaintance: Acquaintance,
    secure: bool,
    dir: &Path,
) -> Result<()> {
    let our_dir = dir.join("ours");
    let go_dir = dir.join("go");
    for dir in [&our_dir, &go_dir] {
        workspace::create_dir(dir)?;
    }
    let certificates = secure.then(|| Certificates::new(dir)).transpose()?;
    let mut ours = Ours::start(&Settings {
        id: OURS,
        cluster: CLUSTER,
        version: "3.6.0",
        listen: "127.0.0.1:0",
        dir: &our_dir,
        tls: certificates.as_ref().map(Certificates::settings),
    })
    .await?;
    let mut go = GoPeer::start(program, GO, CLUSTER, &go_dir, certificates.as_ref())?;
    introduce(&mut ours, &mut go, acquaintance).await?;

    let sent = kinds::all(OURS.0, GO.0);
    ours.transport.send(sent.clone());
    let received = go.messages(sent.len()).context("messages to Go")?;
    same("from ours to Go", &sent, &received, acquaintance)?;
    // A snapshot message without a database always goes by the pipeline.
    go.posts(match acquaintance {
        Acquaintance::Peers => 1,
        _ => sent.len(),
    })?;

    let sent = kinds::all(GO.0, OURS.0);
    go.send(&sent)?;
    let received = ours
        .messages(sent.len())
        .await
        .context("messages to ours")?;
    same("from Go to ours", &sent, &received, acquaintance)?;

    if acquaintance != Acquaintance::GoIsRemote {
        snapshot_to_go(&mut ours, &mut go, &go_dir).await?;
    }
    if acquaintance != Acquaintance::OursIsRemote {
        snapshot_to_ours(&mut ours, &mut go, &our_dir).await?;
    }
    go.stop()?;
    ours.stop().await
}

/// Adds each member to the other's transport, and waits until all expected streams are attached.
async fn introduce(ours: &mut Ours, go: &mut GoPeer, acquaintance: Acquaintance) -> Result<()> {
    let go_urls = [go.url.clone()];
    let url = ours.url.clone();
    if acquaintance == Acquaintance::GoIsRemote {
        ours.transport.add_remote(GO, &go_urls)
    } else {
        ours.transport.add_peer(GO, &go_urls)
    }?;
    if acquaintance == Acquaintance::OursIsRemote {
        go.add("add_remote", OURS, &url)?;
        go.answered("/raft/stream/", 404)
    } else {
        go.add("add_peer", OURS, &url)?;
        if acquaintance == Acquaintance::GoIsRemote {
            return Ok(());
        }
        go.answered("/raft/stream/msgapp/", 200)?;
        go.answered("/raft/stream/message/", 200)?;
        ours.until("rafthttp_stream_attached", "", |attached| attached == 2.0)
            .await
    }
}

/// Checks that all messages arrived unchanged, and that appends on a stream arrived in order.
fn same(
    direction: &str,
    sent: &[Message],
    received: &[Message],
    acquaintance: Acquaintance,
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
    if acquaintance == Acquaintance::Peers && appends(sent) != appends(received) {
        bail!("{direction}: appends arrived in another order");
    }
    Ok(())
}

async fn snapshot_to_go(ours: &mut Ours, go: &mut GoPeer, dir: &Path) -> Result<()> {
    let message = kinds::snapshot(OURS.0, GO.0, 101);
    let (done, accepted) = oneshot::channel();
    ours.transport.send_snapshot(OutgoingSnapshot {
        message: message.clone(),
        source: Box::new(Pattern { at: 0 }),
        done: Some(done),
    });
    if go.messages(1)? != [message] {
        bail!("Go received a different snapshot message");
    }
    let accepted = tokio::time::timeout(DEADLINE, accepted).await;
    if accepted != Ok(Ok(true)) {
        bail!("our snapshot to Go ended with {accepted:?}");
    }
    // The first report is for the message without a database, which went by the pipeline.
    for _ in 0..2 {
        if ours.report().await? != (GO, SnapshotStatus::Finish) {
            bail!("a snapshot to Go was reported as failed");
        }
    }
    is_pattern(&received_database(dir, 101)?)
}

async fn snapshot_to_ours(ours: &mut Ours, go: &mut GoPeer, dir: &Path) -> Result<()> {
    let message = kinds::snapshot(GO.0, OURS.0, 102);
    go.send_snapshot(&message, DATABASE_BYTES)?;
    if ours.message().await? != message {
        bail!("we received a different snapshot message");
    }
    for _ in 0..2 {
        let report = go.event("snapshot", |_| true)?;
        if report["ok"] != true {
            bail!("Go's snapshot to us ended with {report}");
        }
    }
    is_pattern(&received_database(dir, 102)?)
}

/// The database that both sides expect: byte i is i modulo 251.
struct Pattern {
    at: u64,
}

fn pattern_at(at: u64) -> u8 {
    (at % 251) as u8
}

impl SnapshotSource for Pattern {
    fn len(&self) -> u64 {
        DATABASE_BYTES
    }

    fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
        let left = usize::try_from(DATABASE_BYTES - self.at).unwrap_or(usize::MAX);
        let count = buf.len().min(left);
        for byte in &mut buf[..count] {
            *byte = pattern_at(self.at);
            self.at += 1;
        }
        Ok(count)
    }
}

fn is_pattern(database: &[u8]) -> Result<()> {
    let whole = database.len() as u64 == DATABASE_BYTES;
    let equal = |(at, byte): (usize, &u8)| *byte == pattern_at(at as u64);
    ensure!(
        whole && database.iter().enumerate().all(equal),
        "a different database of {} bytes arrived",
        database.len()
    );
    Ok(())
}
