//! A two-member cluster: a real etcd server, and node-bin's transport with a script in place of Raft.
//!
//! The script grants every vote and acknowledges every append, so the server becomes leader and can commit. This tests
//! the protocol of each release: both streams in both directions, votes, appends, heartbeats, and link heartbeats that
//! arrive before a timeout.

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
    connection_type,
    local::{LocalTransport, Settings},
};
use crate::{
    certificates::Certificates,
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
};

/// Timeout from the first message until there is a leader.
const PUT_TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which the streams are observed. It exceeds the read timeout of 5 s, after which both sides close a silent
/// stream.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(6);
/// Maximum time between two link heartbeats. They are sent every 1.67 s, and must arrive within the read timeout.
const LINK_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);
const KEY: &str = "scripted";
/// The value that is written to the server. An append must carry it to the scripted member.
const VALUE: &[u8] = b"acknowledged by a script";

/// Starts the server, acts as the other member, and stops the server.
pub fn two_member_cluster(etcd: &GoEtcd, use_tls: bool, dir: &Path) -> Result<()> {
    let mut cluster = Cluster::new(&[etcd.etcd.as_path(); 2], &[])?;
    let certificates = use_tls.then(|| Certificates::new(dir)).transpose()?;
    for member in &mut cluster.members {
        certificates
            .iter()
            .for_each(|files| files.enable_peer_tls(member));
    }
    cluster.start(0)?;
    block_on(scenario(&cluster, etcd, certificates.as_ref(), dir))
        .map_err(|error| anyhow!("{error:#}\n{}", cluster.members[0].log_tail()))?;
    println!(
        "{}: it elected itself, committed and kept its streams with our transport as the other member",
        connection_type(use_tls),
    );
    Ok(())
}

async fn scenario(
    cluster: &Cluster,
    etcd: &GoEtcd,
    certificates: Option<&Certificates>,
    dir: &Path,
) -> Result<()> {
    let ids: Vec<MemberId> = cluster
        .members
        .iter()
        .map(|member| MemberId::derive(&[&member.peer_url], &cluster.token, None))
        .collect();
    let local_url = &cluster.members[1].peer_url;
    let mut local = LocalTransport::start(&Settings {
        id: ids[1],
        cluster: ClusterId::derive(&ids),
        version: &etcd.version,
        listen: local_url
            .split_once("//")
            .map_or(local_url, |(_, address)| address),
        dir,
        tls: certificates.map(Certificates::settings),
    })
    .await?;
    let url = cluster.members[0].peer_url.clone();
    local.transport.add_peer(ids[0], &[url])?;
    local
        .wait_for_metric("rafthttp_stream_attached", "", |attached| attached == 2.0)
        .await?;
    let received_types =
        respond_until_put_commits(&mut local, &cluster.members[0].client_url).await?;
    let votes = [MessageType::RequestVote, MessageType::RequestPreVote];
    if !votes.iter().any(|vote| received_types.contains(vote)) {
        bail!("it asked for no vote, but sent {received_types:?}");
    }
    for required in [MessageType::Append, MessageType::Heartbeat] {
        if !received_types.contains(&required) {
            bail!("it sent no {required:?}, but {received_types:?}");
        }
    }
    check_streams_stay_open(&mut local, cluster).await?;
    local.stop().await
}

/// Responds to the server until a put has been acknowledged and read back. Returns the message types received.
async fn respond_until_put_commits(
    local: &mut LocalTransport,
    client_url: &str,
) -> Result<BTreeSet<MessageType>> {
    let mut received_types = BTreeSet::new();
    let mut value_replicated = false;
    let put = put_and_get(client_url);
    tokio::pin!(put);
    let deadline = tokio::time::sleep(PUT_TIMEOUT);
    tokio::pin!(deadline);
    loop {
        tokio::select! {
            result = &mut put => {
                result?;
                return if value_replicated {
                    Ok(received_types)
                } else {
                    bail!("a put was acknowledged without an append")
                };
            }
            message = local.recv_message() => {
                let message = message?;
                received_types.extend(message.kind());
                value_replicated |= message.entries.iter().any(|entry| {
                    entry.data.windows(VALUE.len()).any(|window| window == VALUE)
                });
                local.transport.send(response_to(&message).into_iter().collect());
            }
            () = &mut deadline => {
                bail!("no put within {PUT_TIMEOUT:?}; it sent {received_types:?}");
            }
        }
    }
}

/// Retries a put until the server leads, then reads it linearizably. The read also needs a response from the scripted
/// member.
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
async fn check_streams_stay_open(local: &mut LocalTransport, cluster: &Cluster) -> Result<()> {
    const RECEIVED_BYTES_METRIC: &str = "etcd_network_peer_received_bytes_total";
    // Messages without a sender are link heartbeats.
    const LINK_HEARTBEAT_LABEL: &str = "From=\"0\"";
    let deadline = Instant::now() + OBSERVATION_PERIOD;
    while Instant::now() < deadline {
        let before = local.metric(RECEIVED_BYTES_METRIC, LINK_HEARTBEAT_LABEL);
        let period = tokio::time::sleep(LINK_HEARTBEAT_TIMEOUT);
        tokio::pin!(period);
        loop {
            tokio::select! {
                message = local.recv_message() => {
                    local.transport.send(response_to(&message?).into_iter().collect());
                }
                () = &mut period => break,
            }
        }
        if local.metric(RECEIVED_BYTES_METRIC, LINK_HEARTBEAT_LABEL) <= before {
            bail!("no link heartbeat within {LINK_HEARTBEAT_TIMEOUT:?}");
        }
    }
    let local_disconnects = local.metric("etcd_network_disconnected_peers_total", "");
    let etcd_disconnects = cluster.members[0].metric("etcd_network_disconnected_peers_total");
    if local_disconnects > 0.0 || etcd_disconnects.unwrap_or_default() > 0.0 {
        bail!("streams were lost: {local_disconnects} by us, {etcd_disconnects:?} by Go");
    }
    Ok(())
}

/// The response of a member that agrees to everything.
fn response_to(message: &Message) -> Option<Message> {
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
