//! Compares a restored member's hash with those of the other voters, until a majority settles whose data counts.

use std::{io, time::Duration};

use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use kvstore::membership::Member;
use node_config::Config;
use node_member_core::{
    bootstrap::{
        boot::{BootError, blocking},
        lost_data,
    },
    server::RunningMember,
};
use raft_node::{
    DurableLogError,
    disk::{Disk, RealDisk},
};
use raft_node_runtime::marker::{Marker, MarkerKind};
use tokio::time::sleep;
use transport_core::MemberId;

use super::{catch_up, responding_url};

/// A peer reads its whole database for a hash.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay between two rounds doubles within this range.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// How a voter's data compares with this member's.
enum Comparison<'a> {
    Same,
    /// It provably differs. The voter has responded at this URL, with this revision.
    Differs(&'a String, i64),
    Unknown,
}

fn marker(config: &Config, id: MemberId) -> Marker<'static> {
    Marker::new(&RealDisk, &config.member_dir(), id, MarkerKind::Unconfirmed)
}

/// Returns the revision at which the member was restored, unless its data has been confirmed. At its first start, pass that
/// revision as `restored_at`. It is recorded, because the member may be restarted after it has received entries. This
/// function blocks.
pub fn unconfirmed_revision(
    config: &Config,
    id: MemberId,
    restored_at: Option<i64>,
) -> io::Result<Option<i64>> {
    let marker = marker(config, id);
    if let Some(revision) = restored_at {
        marker.write(&format!("{revision}\n"))?;
    }
    Ok(marker.read()?.map(|text| text.trim().parse().unwrap_or(0)))
}

/// Waits until a majority of the voters has this member's data. Fails, and prevents further starts, if a majority has the
/// same other data.
pub(super) async fn confirm(member: &RunningMember, restored_at: i64) -> Result<(), BootError> {
    let mut delay = MIN_RETRY_DELAY;
    loop {
        catch_up(member).await;
        let mut voters = member.reader.members();
        voters.retain(|voter| !voter.is_learner);
        let majority = voters.len() / 2 + 1;
        let compare_with = async |voter| (voter, compare(member, voter, restored_at).await);
        let mut comparisons: FuturesUnordered<_> = voters.iter().map(compare_with).collect();
        let mut same = 0;
        let mut differing = Vec::new();
        while let Some((voter, comparison)) = comparisons.next().await {
            match comparison {
                Comparison::Same => same += 1,
                Comparison::Differs(url, revision) => differing.push((voter, url, revision)),
                Comparison::Unknown => {}
            }
            if same == majority {
                return record_confirmation(member).await;
            }
        }
        let ids = Vec::from_iter(differing.iter().map(|(voter, ..)| voter.id.to_string()));
        // A voter that has not published its URLs is still checking its own data, and may need this member's answer.
        differing.retain(|(voter, ..)| !voter.client_urls.is_empty());
        if largest_agreement(member, &differing).await >= majority {
            let reason = "this member was restored from a snapshot, but a majority of its cluster has other data";
            let error = lost_data::fence_restored(&member.config, member.id(), reason.into()).await;
            return Err(DurableLogError::Lost(error.to_string()).into());
        }
        if delay > MIN_RETRY_DELAY {
            tracing::warn!(
                same_data = same,
                needed = majority,
                other_data = ids.join(","),
                "waiting for a majority to confirm the restored data; if members have other data, restore all of them \
                 from the same snapshot"
            );
        }
        sleep(delay).await;
        delay = MAX_RETRY_DELAY.min(2 * delay);
    }
}

async fn record_confirmation(member: &RunningMember) -> Result<(), BootError> {
    let marker = marker(&member.config, member.id());
    let dir = member.config.member_dir();
    if let Err(error) =
        blocking(move || marker.remove().and_then(|()| RealDisk.sync_dir(&dir))).await?
    {
        tracing::warn!(%error, "failed to record that the restored data is confirmed; the next start checks it again");
    }
    tracing::info!("a majority has the same restored data as this member");
    Ok(())
}

async fn compare<'a>(
    member: &RunningMember,
    voter: &'a Member,
    restored_at: i64,
) -> Comparison<'a> {
    if voter.id == member.id() {
        return Comparison::Same;
    }
    let Some(url) = responding_url(member, voter).await else {
        return Comparison::Unknown;
    };
    let Ok(remote) = member.peers.hash_kv(url, 0, HASH_TIMEOUT).await else {
        return Comparison::Unknown;
    };
    let revision = remote.header.revision;
    catch_up(member).await;
    // Equal hashes do not rule out that one snapshot is an older state of the other.
    let current = member.reader.revision();
    if revision > current || revision < restored_at.min(current) {
        return Comparison::Differs(url, revision);
    }
    let hash = member.offload.read(&member.reader, move |reader| {
        // As in etcd, only revision 0 can hash a current revision that is compacted.
        let is_current = reader.revision() == revision;
        let (hash, current) = reader.hash_kv(if is_current { 0 } else { revision })?;
        Ok((!is_current || current == revision).then_some(hash))
    });
    match hash.await {
        Ok(Some(local)) if local.compact_revision != remote.compact_revision => Comparison::Unknown,
        Ok(Some(local)) if local.hash == remote.hash => Comparison::Same,
        Ok(Some(_)) => Comparison::Differs(url, revision),
        _ => Comparison::Unknown,
    }
}

/// Returns the size of the largest group of these voters that have the same hash at the highest of their revisions.
async fn largest_agreement(member: &RunningMember, voters: &[(&Member, &String, i64)]) -> usize {
    let revisions = || voters.iter().map(|(.., revision)| *revision);
    let highest = revisions().max().unwrap_or_default();
    let is_idle = revisions().all(|revision| revision == highest);
    let hash_at = async |url: &String| {
        let revision = if is_idle { 0 } else { highest };
        let hash = member
            .peers
            .hash_kv(url, revision, HASH_TIMEOUT)
            .await
            .ok()?;
        let hashed = if is_idle {
            hash.header.revision
        } else {
            highest
        };
        Some((hashed, hash.compact_revision, hash.hash))
    };
    let hashes = join_all(voters.iter().map(|(_, url, _)| hash_at(url))).await;
    let count = |hash| {
        hashes
            .iter()
            .flatten()
            .filter(|other| *other == hash)
            .count()
    };
    hashes.iter().flatten().map(count).max().unwrap_or(0)
}
