//! Corruption checks, which compare the members' HashKV results at startup, periodically, and after compactions (etcd:
//! etcdserver/corrupt.go).
//!
//! This module fetches the hashes, and `rules` compares them. Apart from the initial check, only the leader runs
//! checks.
//! Invariant: a member that does not respond, or has compacted at a different revision, is never reported as corrupt.

mod rules;

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use go_fmt::duration;
use kvstore::{Reader, membership::Member, mvcc::KeyValueHash, pb::etcdserverpb::AlarmType};
use node_config::features;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::boot::blocking,
    error::Result,
    peers::{
        hash::{HashError, HashKv},
        peer_client::PeerClient,
    },
    server::RunningMember,
};
use tokio::time::{Instant, MissedTickBehavior};
use transport_core::MemberId;

pub use self::rules::Verification;
use self::rules::{
    HashComparison, PeerHash, compare_compaction, count_initial_mismatches,
    find_inconsistent_member,
};

/// The hashing rate by which timeouts grow. It allows for random reads from a slow disk.
const HASH_BYTES_PER_SECOND: u64 = 2 << 20;

/// The time that another member may need to hash its copy of this database.
fn hashing_time(reader: &Reader) -> Duration {
    Duration::from_secs(reader.size() / HASH_BYTES_PER_SECOND)
}

/// Requests the hash at `revision` from all members but `local_id`, in parallel.
async fn peer_hashes(
    client: &PeerClient,
    members: Vec<Member>,
    local_id: MemberId,
    revision: i64,
    timeout: Duration,
) -> Vec<PeerHash> {
    let others = members.into_iter().filter(|member| member.id != local_id);
    let requests = others.map(|member| async move {
        let response = peer_hash(client, local_id, &member.peer_urls, revision, timeout).await;
        PeerHash {
            id: member.id,
            urls: member.peer_urls,
            response,
        }
    });
    join_all(requests).await
}

/// The hash from the first URL that responds, or else the last error.
async fn peer_hash(
    client: &PeerClient,
    local_id: MemberId,
    urls: &[String],
    revision: i64,
    timeout: Duration,
) -> Result<HashKv, HashError> {
    let mut last_error = HashError::Other("the member has no peer URL".into());
    for url in client.by_preference(urls) {
        match client.hash_kv(url, revision, timeout).await {
            Ok(hash) => return Ok(hash),
            Err(error) => {
                tracing::warn!(
                    local_member_id = %local_id, requested_revision = revision, remote_peer_endpoint = url, %error,
                    "failed hash kv request"
                );
                last_error = error;
            }
        }
    }
    Err(last_error)
}

/// The initial corruption check failed, so this member must not serve clients.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Inconsistent {
    /// A member with the same compaction revision has different data.
    #[error("{0} found data inconsistency with peers")]
    Differs(MemberId),
    /// This member could not hash its own data.
    #[error("{0} failed to fetch hash ({1})")]
    NoHash(MemberId, String),
}

/// Compares this member's data with the other members' before it serves clients. Members that do not respond are
/// skipped.
pub async fn check_at_start(
    client: &PeerClient,
    reader: &Reader,
    local_id: MemberId,
    timeout: Duration,
) -> Result<(), Inconsistent> {
    tracing::info!(
        local_member_id = %local_id, timeout = %duration::format(timeout),
        "starting initial corruption check"
    );
    if count_mismatches(client, reader, local_id, timeout).await? > 0 {
        return Err(Inconsistent::Differs(local_id));
    }
    tracing::info!(local_member_id = %local_id, "initial corruption checking passed; no corruption");
    Ok(())
}

/// Counts the members that have a different hash at this member's current revision.
pub async fn count_mismatches(
    client: &PeerClient,
    reader: &Reader,
    local_id: MemberId,
    timeout: Duration,
) -> Result<usize, Inconsistent> {
    let hash_reader = reader.clone();
    let start = Instant::now();
    let hash_result = blocking(move || hash_reader.hash_kv(0)).await;
    let (local_hash, _) = hash_result
        .map_err(|error| Inconsistent::NoHash(local_id, error.to_string()))?
        .map_err(|error| Inconsistent::NoHash(local_id, error.to_string()))?;
    // An unresponsive member delays startup by the full timeout, so use the measured time instead of the worst case.
    let timeout = timeout + hashing_time(reader).min(2 * start.elapsed());
    let peers = peer_hashes(
        client,
        reader.members(),
        local_id,
        local_hash.revision,
        timeout,
    )
    .await;
    Ok(count_initial_mismatches(local_id, &local_hash, &peers))
}

/// Compares a learner's data with the other members'. All of them hash at the same time, so that a compaction is
/// unlikely to come between them.
pub async fn verify(member: &RunningMember, timeout: Duration) -> Verification {
    let reader = member.reader.clone();
    let members = member.reader.members();
    // At the compaction revision, a member would return the hash that it cached before compacting, or an error. In an
    // idle cluster that would never change, so ask for the current revision instead.
    let revision = Some(reader.revision())
        .filter(|revision| *revision > reader.compact_revision())
        .unwrap_or(0);
    let timeout = timeout + hashing_time(&reader);
    let (local_hash, peers) = tokio::join!(
        blocking(move || reader.hash_kv(revision)),
        peer_hashes(
            &member.peers,
            members.clone(),
            member.id(),
            revision,
            timeout
        ),
    );
    let Ok(Ok((local_hash, _))) = local_hash else {
        return Verification::Inconclusive;
    };
    let is_voter = |id| members.iter().any(|peer| peer.id == id && !peer.is_learner);
    rules::verify(member.id(), &local_hash, revision, peers, is_voter)
}

/// While this member is the leader, compares the current data of all members every `--corrupt-check-time`.
pub async fn compare_periodically(member: Arc<RunningMember>) {
    let Some(interval) = member.config.corrupt_check_time else {
        return;
    };
    tracing::info!(
        local_member_id = %member.id(), interval = %duration::format(interval),
        "enabled corruption checking"
    );
    let mut ticks = ticks(interval);
    loop {
        ticks.tick().await;
        if !member.is_leader() {
            continue;
        }
        if let Err(error) = compare_now(&member).await {
            tracing::warn!(%error, "failed to check hash KV");
        }
    }
}

async fn compare_now(member: &RunningMember) -> Result<()> {
    let start = Instant::now();
    let (before, _) = hash_now(member).await?;
    // Another member may have a cold cache, but a hung one should not delay the result for hours.
    let limit = (10 * start.elapsed()).max(Duration::from_secs(600));
    let allowance = hashing_time(&member.reader).min(limit);
    let peers = fetch_peer_hashes(member, before.revision, allowance).await;
    // After this read, the store is at least as recent as the other members' hashes.
    member.wait_linearizable().await?;
    let (after, current) = hash_now(member).await?;
    if let Some(corrupt_id) =
        find_inconsistent_member(member.id(), &before, &after, current, &peers)
    {
        raise_corrupt_alarm(member, corrupt_id).await;
    }
    Ok(())
}

async fn hash_now(member: &RunningMember) -> Result<(KeyValueHash, i64)> {
    let hash = member
        .offload
        .read(&member.reader, |reader| reader.hash_kv(0));
    hash.await
}

/// `allowance` is the time for computing the hash, in addition to the request timeout.
async fn fetch_peer_hashes(
    member: &RunningMember,
    revision: i64,
    allowance: Duration,
) -> Vec<PeerHash> {
    let members = member.reader.members();
    let timeout = member.config.request_timeout() + allowance;
    peer_hashes(&member.peers, members, member.id(), revision, timeout).await
}

/// While this member is the leader, compares the hashes of past compactions every `--compact-hash-check-time`.
pub async fn compare_compactions(member: Arc<RunningMember>) {
    if !member
        .config
        .features
        .in_effect(&features::COMPACT_HASH_CHECK)
    {
        return;
    }
    let mut ticks = ticks(member.config.compact_hash_check_time);
    let mut checked_revision = 0;
    loop {
        ticks.tick().await;
        if member.is_leader() {
            checked_revision = check_compactions(&member, checked_revision).await;
        }
    }
}

/// Compares the hashes of compactions above `checked_revision`, newest first, until all members agree on one. Returns
/// the revision up to which everything is checked.
async fn check_compactions(member: &RunningMember, checked_revision: i64) -> i64 {
    tracing::info!(
        local_member_id = %member.id(), timeout = %duration::format(member.config.request_timeout()),
        "starting compact hash check"
    );
    let mut hashes = member.reader.compaction_hashes();
    hashes.retain(|hash| hash.revision > checked_revision);
    let mut hashes_checked = 0;
    let mut checked_revision = checked_revision;
    for hash in &hashes {
        hashes_checked += 1;
        // The members computed these hashes when they compacted.
        let peers = fetch_peer_hashes(member, hash.revision, Duration::ZERO).await;
        match compare_compaction(member.id(), hash, &peers) {
            HashComparison::Equal => {
                checked_revision = hash.revision;
                break;
            }
            HashComparison::Incomplete => {}
            HashComparison::Corrupt(members) => {
                for corrupt_id in members {
                    raise_corrupt_alarm(member, corrupt_id).await;
                }
                break;
            }
        }
    }
    tracing::info!(
        number_of_hashes_checked = hashes_checked,
        "finished compaction hash check"
    );
    checked_revision
}

async fn raise_corrupt_alarm(member: &RunningMember, corrupt_id: MemberId) {
    let proposal = member.raise(AlarmType::Corrupt, corrupt_id);
    if let Err(error) = proposal.await {
        tracing::warn!(corrupt_member_id = %corrupt_id, %error, "failed to raise the corruption alarm");
    }
}

/// Ticks at `interval`; the first tick comes after one interval.
fn ticks(interval: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval_at(Instant::now() + interval, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
