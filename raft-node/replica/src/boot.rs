//! Startup checks: determines which cluster a member belongs to and whether it may start, by querying the members
//! listed in its settings.
//!
//! Invariants: a member without a log never starts if another member reports that it has run before. In a cluster with
//! several initial members, a new member waits before it participates in raft. It waits until a majority has reported
//! the same initial state, or until it hears from a member that has seen a leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::Ordering::Relaxed,
    time::Duration,
};

use prost::Message;
use raft_node::{ClusterId, ConfChange, DurableLog, Entry, MemberId};
use raft_node_runtime::founder::Probation;
use tokio::time::{Instant, sleep};
use transport_core::raftpb::EntryType;
use transport_http::client::Client;

use crate::{
    bookmark::Bookmark,
    entry::{self, Request},
    error::StartError,
    membership::{Beginning, Change, Membership},
    port::{self, Report},
    settings::{FirstState, Origin, Settings},
    shared::{Shared, StartupState},
    state::Application,
};

/// Delay before querying the other members again.
const ASK_PAUSE: Duration = Duration::from_millis(200);
/// The term of a cluster's initial snapshot or bootstrap entries. Every leader has a higher term.
pub(crate) const FOUNDING_TERM: u64 = 1;

/// The result of the startup checks: the cluster in which this member may start.
pub(crate) struct BootPlan {
    pub cluster: ClusterId,
    /// The initial members, if this member is one of them. They are used to bootstrap an empty log.
    pub founders: Vec<(MemberId, String)>,
    /// The status reports received from members of this cluster.
    pub reports: Vec<Report>,
}

impl BootPlan {
    /// Returns the membership from the most up-to-date status report. The local log may be behind and not list all
    /// members yet.
    pub(crate) fn known(&self) -> Membership {
        let newest = self.reports.iter().max_by_key(|report| report.applied);
        newest
            .map(|report| report.membership.clone())
            .unwrap_or_default()
    }
}

/// Determines which cluster the member at `url` belongs to. `logged` is the cluster ID in the member's log, if it has a
/// log.
pub(crate) async fn place(
    settings: &Settings,
    url: &str,
    logged: Option<ClusterId>,
    client: &Client,
) -> Result<BootPlan, StartError> {
    let boot = Boot {
        settings,
        url,
        client,
    };
    match (&settings.origin, logged) {
        (Origin::Bootstrap(members), None) => boot.found(members).await,
        (Origin::Bootstrap(members), Some(cluster)) if cluster == boot.cluster_of(members) => {
            // The settings match the log, so the directory is the right one. If a member of another cluster responds,
            // it has merely taken over a former member's URL.
            let (mut reports, _) = boot.ask(&boot.others(members)).await;
            check_not_replaced(cluster, &reports)?;
            reports.retain(|report| report.cluster == cluster.0);
            Ok(BootPlan {
                cluster,
                founders: members.clone(),
                reports,
            })
        }
        (_, Some(_)) if settings.first_state != FirstState::Given => Err(not_continued(settings)),
        (Origin::Bootstrap(members), Some(cluster)) => {
            boot.restart(cluster, &boot.others(members)).await
        }
        (Origin::Join(urls), None) => boot.join(urls).await,
        (Origin::Join(urls), Some(cluster)) => boot.restart(cluster, urls).await,
        (Origin::Restart, Some(cluster)) => boot.restart(cluster, &[]).await,
        (Origin::Restart, None) => Err(StartError::Settings(format!(
            "{} contains no Raft log; call `bootstrap` or `join` for a member's first start",
            settings.dir.display()
        ))),
    }
}

/// Returns the error for using `restore_from` or a similar option on a directory that already has another cluster's
/// log.
pub(crate) fn not_continued(settings: &Settings) -> StartError {
    StartError::Mismatch(format!(
        "{} belongs to a different cluster than the one that these settings bootstrap; use the settings of its first \
         start (a new cluster needs an empty directory and a new `cluster_name`)",
        settings.dir.display()
    ))
}

/// Fails if any status report comes from a cluster that was created by a recovery to replace this one.
pub(crate) fn check_not_replaced(cluster: ClusterId, reports: &[Report]) -> Result<(), StartError> {
    let replaces = |report: &&Report| report.membership.beginning.replaced.contains(&cluster.0);
    match reports.iter().find(replaces) {
        Some(other) => Err(StartError::Replaced(format!(
            "this member's cluster lost its quorum, and member {} has recovered it as a new cluster; join that \
             cluster as a learner with a new directory, and keep this directory, which may hold commands that the \
             new cluster is missing",
            other.id
        ))),
        None => Ok(()),
    }
}

/// Fails if another member of this cluster was bootstrapped with a different initial state.
pub(crate) fn compare_beginnings(own: &Beginning, reports: &[Report]) -> Result<(), StartError> {
    for report in reports {
        let other = &report.membership.beginning;
        if own.fingerprint == 0 || other.fingerprint == 0 {
            continue;
        } else if own.fingerprint != other.fingerprint {
            return Err(StartError::Mismatch(format!(
                "this member's initial state differs from that of member {}; bootstrap again with empty directories \
                 and the same state or backup on all initial members. An `OnDisk` state also needs `adopt_state` \
                 and a new `cluster_name`. If equal states can produce different snapshots, implement \
                 `state_hash`",
                report.id
            )));
        } else if own.checksum != other.checksum {
            tracing::warn!(
                remote_peer_id = %MemberId(report.id),
                "the initial snapshots of two members contain the same bytes in a different order; implement \
                 `state_hash` to verify that the states are equal"
            );
        }
    }
    Ok(())
}

/// Reconstructs what this member knows at startup from its bookmark and the entries that follow it.
pub(crate) fn past(settings: &Settings, bookmark: &Bookmark, log: &DurableLog) -> StartupState {
    let started = |entry: &Entry| match (entry.kind()?, entry::parse(&entry.data).ok()?) {
        (EntryType::Normal, (_, Request::Started(member, history, _))) => Some((member.0, history)),
        _ => None,
    };
    let is_command = |entry: &Entry| {
        entry.kind() == Some(EntryType::Normal)
            && matches!(entry::parse(&entry.data), Ok((_, Request::Command(..))))
    };
    let placed = |entry: &Entry| {
        let data = (entry.kind()? == EntryType::ConfChange).then_some(&entry.data[..])?;
        let raw = ConfChange::decode(data).ok()?;
        match Change::decode(&raw)?.0 {
            Change::Found(url) | Change::AddLearner(url) | Change::Move(url) => {
                Some((MemberId(raw.node_id), url))
            }
            Change::Promote | Change::Remove => None,
        }
    };
    let members = &bookmark.membership;
    let entries = log.entries();
    let mut urls: BTreeMap<_, _> = members
        .members()
        .map(|member| (member.id, member.url))
        .collect();
    urls.extend(entries.iter().filter_map(placed));
    for (id, new) in &settings.addresses {
        urls.entry(*id).and_modify(|url| url.clone_from(new));
    }
    urls.remove(&settings.id);
    let committed = log.committed_entries(bookmark.index).iter();
    let histories = committed.filter_map(started).map(|(_, history)| history);
    let saved = members
        .members()
        .filter(|member| member.has_started)
        .map(|member| member.id.0);
    StartupState {
        history: [members.history]
            .into_iter()
            .chain(histories)
            .find(|history| *history != 0)
            .unwrap_or(0),
        started: saved
            .chain(entries.iter().filter_map(started).map(|(member, _)| member))
            .collect(),
        is_blank: !urls.is_empty() && log.term(log.last_index()) == Some(FOUNDING_TERM),
        has_founded_alone: has_founded_alone(log),
        probation: Probation::start(log.term(log.last_index()) == Some(FOUNDING_TERM)),
        is_written: members.beginning.is_continued || entries.iter().any(is_command),
        beginning: members.beginning.clone(),
        voters: members.voters().count(),
        urls: urls.into_values().collect(),
    }
}

/// Returns whether the log shows that this member bootstrapped a single-member cluster and never added another member.
fn has_founded_alone(log: &DurableLog) -> bool {
    let first = log
        .snapshot()
        .and_then(|snapshot| snapshot.metadata.as_ref());
    let Some(first) = first.filter(|first| first.term == FOUNDING_TERM) else {
        return log.has_founded_alone();
    };
    let mut kinds = log.entries().iter().map(|entry| entry.kind());
    first
        .conf_state
        .as_ref()
        .is_some_and(|members| members.voters.len() == 1)
        && kinds.all(|kind| kind != Some(EntryType::ConfChange))
}

/// Checks what this member read from its directory at startup against the other members' status reports. Returns true
/// if no further reports are needed.
pub(crate) fn compare(
    settings: &Settings,
    past: &StartupState,
    reports: &[Report],
) -> Result<bool, StartError> {
    if past.is_blank {
        reports
            .iter()
            .try_for_each(|report| check_new(settings, report))?;
        compare_beginnings(&past.beginning, reports)?;
        let equal = BTreeSet::from_iter(
            reports
                .iter()
                .map(|report| report.id)
                .chain([settings.id.0]),
        );
        let is_majority = equal.len() > 1 && equal.len() > past.voters / 2;
        return Ok(is_majority || reports.iter().any(|report| report.history != 0));
    } else if past.history == 0 {
        return Ok(true);
    }
    let mut knowing = reports.iter().filter(|report| report.history != 0);
    match knowing
        .clone()
        .find(|report| report.history != past.history)
    {
        Some(other) => Err(StartError::Mismatch(format!(
            "{} and the directory of member {} belong to two different clusters that were bootstrapped with the same \
             settings; stop the members of the unwanted cluster, and replace them with learners that have new IDs \
             and empty directories",
            settings.dir.display(),
            other.id
        ))),
        None => Ok(knowing.next().is_some()),
    }
}

/// Completes the startup checks for a member that started before it had received enough status reports. Queries the
/// other members repeatedly until the checks pass or fail.
///
/// The member responds to queries in the meantime, so members that start simultaneously do not deadlock.
pub(crate) async fn ask_on<S: Application>(
    settings: &Settings,
    url: &str,
    shared: &Shared<S>,
    client: &Client,
) -> Result<(), StartError> {
    let boot = Boot {
        settings,
        url,
        client,
    };
    let past = &shared.past;
    let mut urls = match &settings.origin {
        Origin::Bootstrap(members) => boot.others(members),
        Origin::Join(urls) => urls.clone(),
        Origin::Restart => Vec::new(),
    };
    urls.extend_from_slice(&past.urls);
    urls.sort_unstable();
    urls.dedup();
    if past.is_blank {
        tracing::info!(local_member_id = %settings.id, "waiting for another member to respond before starting with an empty log");
    }
    loop {
        let (mut reports, _) = boot.ask(&urls).await;
        check_not_replaced(shared.cluster, &reports)?;
        reports.retain(|report| report.cluster == shared.cluster.0);
        let is_done = compare(settings, past, &reports)? || past.urls.is_empty();
        // A member that has run before joins raft after the first round of queries, even if nobody responded, because
        // all the URLs that it knows may be stale.
        shared.takes_part.store(is_done || !past.is_blank, Relaxed);
        if is_done {
            return Ok(());
        }
        sleep(ASK_PAUSE).await;
    }
}

/// Checks that this member, which has no log, has never run in this cluster before.
fn check_new(settings: &Settings, report: &Report) -> Result<(), StartError> {
    let Settings { id, dir, .. } = settings;
    let members = &report.membership;
    if members.is_removed(*id) {
        return Err(StartError::Removed);
    } else if report.started.contains(&id.0)
        || members.member(*id).is_some_and(|member| member.has_started)
    {
        return Err(StartError::LostData(format!(
            "member {} has lost data: it has run in this cluster before, but {} does not contain its Raft log",
            id.0,
            dir.display()
        )));
    }
    Ok(())
}

struct Boot<'a> {
    settings: &'a Settings,
    url: &'a str,
    client: &'a Client,
}

impl Boot<'_> {
    async fn found(&self, members: &[(MemberId, String)]) -> Result<BootPlan, StartError> {
        let id = self.settings.id;
        let cluster = self.cluster_of(members);
        if !members.contains(&(id, self.url.into())) {
            return Err(StartError::Settings(format!(
                "`bootstrap` does not list member {} at {}; use `join` for a member that is added later, or `bind` to \
                 listen on a different address",
                id.0, self.url
            )));
        }
        let (reports, _) = self.ask(&self.others(members)).await;
        check_not_replaced(cluster, &reports)?;
        let advice = "give all initial members the same member list and cluster name, and use `join` for members that are \
             added later";
        let reports = of_cluster(reports, cluster, advice)?;
        for report in &reports {
            check_new(self.settings, report)?;
        }
        Ok(BootPlan {
            cluster,
            founders: members.to_vec(),
            reports,
        })
    }

    async fn join(&self, urls: &[String]) -> Result<BootPlan, StartError> {
        let id = self.settings.id;
        let deadline = Instant::now() + self.settings.timeout;
        loop {
            let (reports, errors) = self.ask(urls).await;
            let is_silent = reports.is_empty();
            let mut listing = None;
            for report in reports {
                check_new(self.settings, &report)?;
                listing = report
                    .membership
                    .member(id)
                    .map(|own| (own.url, report))
                    .or(listing);
            }
            match listing {
                Some((url, report)) if url == self.url => {
                    return Ok(BootPlan {
                        cluster: ClusterId(report.cluster),
                        founders: Vec::new(),
                        reports: vec![report],
                    });
                }
                Some((url, _)) => {
                    let text = format!(
                        "the cluster lists member {} at {url}, but it listens at {}",
                        id.0, self.url
                    );
                    return Err(StartError::Settings(text));
                }
                // The responding member may not have applied the membership change yet.
                None if Instant::now() < deadline => sleep(ASK_PAUSE).await,
                None if is_silent => return Err(StartError::Unreachable(errors.join("; "))),
                None => return Err(StartError::NotAdded(id)),
            }
        }
    }

    /// Plans a restart. Proceeds even if no other member responds, because they may be down too, or another cluster may
    /// have taken over their URLs.
    async fn restart(&self, cluster: ClusterId, urls: &[String]) -> Result<BootPlan, StartError> {
        let (mut reports, _) = self.ask(urls).await;
        check_not_replaced(cluster, &reports)?;
        // A report from another cluster shows that this is the wrong directory only if that cluster lists this member
        // at this URL. Ignore all other reports from other clusters.
        reports.retain(|report| {
            let seat = report.membership.member(self.settings.id);
            report.cluster == cluster.0 || seat.is_some_and(|seat| seat.url == self.url)
        });
        let advice = format!(
            "check that {} is the directory of this cluster",
            self.settings.dir.display()
        );
        let reports = of_cluster(reports, cluster, &advice)?;
        Ok(BootPlan {
            cluster,
            founders: Vec::new(),
            reports,
        })
    }

    /// Derives the cluster ID from the initial members and the cluster name, so members configured with different lists
    /// or names reject each other.
    fn cluster_of(&self, members: &[(MemberId, String)]) -> ClusterId {
        let name = &self.settings.cluster_name;
        let hash = |(id, url): &(MemberId, String)| {
            MemberId::derive(&[url], &format!(" {id} {name}"), None)
        };
        ClusterId::derive(&members.iter().map(hash).collect::<Vec<_>>())
    }

    fn others(&self, members: &[(MemberId, String)]) -> Vec<String> {
        let others = members.iter().filter(|(id, _)| *id != self.settings.id);
        others
            .map(|(id, url)| self.settings.addresses.get(id).unwrap_or(url).clone())
            .collect()
    }

    async fn ask(&self, urls: &[String]) -> (Vec<Report>, Vec<String>) {
        let others: Vec<_> = urls
            .iter()
            .filter(|url| *url != self.url)
            .cloned()
            .collect();
        let mut reports = Vec::new();
        let mut errors = Vec::new();
        for answer in port::ask(self.client, &others, self.settings.report_timeout()).await {
            match answer {
                Ok(report) => reports.push(report),
                Err(error) => errors.push(error.to_string()),
            }
        }
        if others.is_empty() {
            errors.push("`join` needs the URL of at least one other member".into());
        }
        (reports, errors)
    }
}

/// Keeps only the reports from this cluster. Fails if there are reports, but all are from other clusters.
fn of_cluster(
    mut reports: Vec<Report>,
    cluster: ClusterId,
    advice: &str,
) -> Result<Vec<Report>, StartError> {
    let stranger = reports
        .extract_if(.., |report| report.cluster != cluster.0)
        .last();
    match stranger {
        Some(other) if reports.is_empty() => Err(StartError::Mismatch(format!(
            "this member belongs to cluster {cluster}, but member {} belongs to cluster {:x}; {advice}",
            other.id, other.cluster
        ))),
        _ => Ok(reports),
    }
}
