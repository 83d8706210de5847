//! A cluster of two: a real etcd server, and our transport with a script in the place of raft.
//!
//! The script grants every vote and acknowledges every append, so the server becomes leader and can commit. This tests
//! the protocol of each release: both streams in both directions, votes, appends, heartbeats, and link heartbeats
//! that arrive before a timeout.

use std::{
    collections::BTreeSet,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow, bail};
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Message, MessageType},
};

use super::{
    ours::{Ours, Settings},
    over,
};
use crate::{
    certificates::Certificates,
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
};

/// Longest time from the first message to a leader.
const PUT_DEADLINE: Duration = Duration::from_secs(20);
/// Time for which the streams are observed. It exceeds the read timeout of 5 s, after which both sides close a silent
/// stream.
const WATCHED: Duration = Duration::from_secs(6);
/// Longest time between two link heartbeats. They are sent every 1.67 s, and must come within the read timeout.
const LINK_HEARTBEAT_MAX: Duration = Duration::from_secs(4);
const KEY: &str = "scripted";
/// The value that is put at the server. An append must carry it to us.
const VALUE: &[u8] = b"acknowledged by a script";

/// Starts the server, acts as the other member, and stops the server.
pub fn member_of_two(go: &GoEtcd, secure: bool, dir: &Path) -> Result<()> {
    let mut cluster = Cluster::new(&[go.etcd.as_path(); 2], &[])?;
    let certificates = secure.then(|| Certificates::new(dir)).transpose()?;
    for member in &mut cluster.members {
        certificates.iter().for_each(|files| files.give_to(member));
    }
    cluster.start(0)?;
    block_on(scenario(&cluster, go, certificates.as_ref(), dir))
        .map_err(|error| anyhow!("{error:#}\n{}", cluster.members[0].log_tail()))?;
    println!(
        "{}: it elected itself, committed and kept its streams with our transport as the other member",
        over(secure),
    );
    Ok(())
}

async fn scenario(
    cluster: &Cluster,
    go: &GoEtcd,
    certificates: Option<&Certificates>,
    dir: &Path,
) -> Result<()> {
    let ids: Vec<MemberId> = cluster
        .members
        .iter()
        .map(|member| MemberId::derive(&[&member.peer_url], &cluster.token, None))
        .collect();
    let own_url = &cluster.members[1].peer_url;
    let mut ours = Ours::start(&Settings {
        id: ids[1],
        cluster: ClusterId::derive(&ids),
        version: &go.version,
        listen: own_url
            .split_once("//")
            .map_or(own_url, |(_, address)| address),
        dir,
        tls: certificates.map(Certificates::settings),
    })
    .await?;
    let url = cluster.members[0].peer_url.clone();
    ours.transport.add_peer(ids[0], &[url])?;
    ours.until("rafthttp_stream_attached", "", |attached| attached == 2.0)
        .await?;
    let seen = commits_through_us(&mut ours, &cluster.members[0].client_url).await?;
    let votes = [MessageType::RequestVote, MessageType::RequestPreVote];
    if !votes.iter().any(|vote| seen.contains(vote)) {
        bail!("it asked for no vote, but sent {seen:?}");
    }
    for needed in [MessageType::Append, MessageType::Heartbeat] {
        if !seen.contains(&needed) {
            bail!("it sent no {needed:?}, but {seen:?}");
        }
    }
    keeps_streams(&mut ours, cluster).await?;
    ours.stop().await
}

/// Answers the server until a put is acknowledged and read. Returns the kinds of received messages.
async fn commits_through_us(ours: &mut Ours, client_url: &str) -> Result<BTreeSet<MessageType>> {
    let mut seen = BTreeSet::new();
    let mut carried = false;
    let put = put_and_get(client_url);
    tokio::pin!(put);
    let until = tokio::time::sleep(PUT_DEADLINE);
    tokio::pin!(until);
    loop {
        tokio::select! {
            done = &mut put => {
                done?;
                return match carried {
                    true => Ok(seen),
                    false => bail!("a put was acknowledged without an append"),
                };
            }
            message = ours.message() => {
                let message = message?;
                seen.extend(message.kind());
                carried |= message.entries.iter().any(|entry| {
                    entry.data.windows(VALUE.len()).any(|window| window == VALUE)
                });
                ours.transport.send(answer(&message).into_iter().collect());
            }
            () = &mut until => {
                bail!("no put within {PUT_DEADLINE:?}; it sent {seen:?}");
            }
        }
    }
}

/// Repeats a put until the server leads, then reads it linearizably. The leader needs our answer for that, too.
async fn put_and_get(client_url: &str) -> Result<()> {
    let client = Client::lazy(client_url)?;
    while client.put(KEY, VALUE).await.is_err() {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    match client.get(KEY).await?.as_deref() {
        Some(VALUE) => Ok(()),
        other => bail!("a put was acknowledged, but {other:?} is read"),
    }
}

/// Checks for longer than the read timeout that link heartbeats arrive in time and no stream is lost.
async fn keeps_streams(ours: &mut Ours, cluster: &Cluster) -> Result<()> {
    const RECEIVED: &str = "etcd_network_peer_received_bytes_total";
    // Messages without a sender are link heartbeats.
    const OF_THE_LINK: &str = "From=\"0\"";
    let end = Instant::now() + WATCHED;
    while Instant::now() < end {
        let before = ours.metric(RECEIVED, OF_THE_LINK);
        let period = tokio::time::sleep(LINK_HEARTBEAT_MAX);
        tokio::pin!(period);
        loop {
            tokio::select! {
                message = ours.message() => {
                    ours.transport.send(answer(&message?).into_iter().collect());
                }
                () = &mut period => break,
            }
        }
        if ours.metric(RECEIVED, OF_THE_LINK) <= before {
            bail!("no link heartbeat within {LINK_HEARTBEAT_MAX:?}");
        }
    }
    let lost = ours.metric("etcd_network_disconnected_peers_total", "");
    let lost_by_go = cluster.members[0].metric("etcd_network_disconnected_peers_total");
    if lost > 0.0 || lost_by_go.unwrap_or_default() > 0.0 {
        bail!("streams were lost: {lost} by us, {lost_by_go:?} by Go");
    }
    Ok(())
}

/// The answer of a member that agrees to everything.
fn answer(message: &Message) -> Option<Message> {
    let kind = match message.kind()? {
        MessageType::RequestPreVote => MessageType::RequestPreVoteResponse,
        MessageType::RequestVote => MessageType::RequestVoteResponse,
        MessageType::Append => MessageType::AppendResponse,
        MessageType::Heartbeat => MessageType::HeartbeatResponse,
        _ => return None,
    };
    let index = match kind {
        MessageType::AppendResponse => message.index + message.entries.len() as u64,
        _ => 0,
    };
    Some(Message {
        msg_type: kind as i32,
        from: message.to,
        to: message.from,
        term: message.term,
        index,
        context: message.context.clone(),
        ..Message::default()
    })
}
