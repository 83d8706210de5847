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
use raft_node_runtime::bootstrap_guard::Probation;
use tokio::time::{Instant, sleep};
use transport_core::raftpb::EntryType;
use transport_http::client::Client;

use crate::{
    bookmark::Bookmark,
    entry::{self, Request},
    error::StartError,
    membership::{BootstrapRecord, Change, Membership},
    port::{self, StatusReport},
    settings::{InitialStateSource, Origin, Settings},
    shared::{Shared, StartupState},
    state::Application,
};

/// Delay before querying the other members again.
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The term of a cluster's initial snapshot or bootstrap entries. Every leader has a higher term.
pub(crate) const BOOTSTRAP_TERM: u64 = 1;

/// The result of the startup checks: the cluster in which this member may start.
pub(crate) struct BootPlan {
    pub cluster: ClusterId,
    /// The initial members, if this member is one of them. They are used to bootstrap an empty log.
    pub initial_members: Vec<(MemberId, String)>,
    /// The status reports received from members of this cluster.
    pub reports: Vec<StatusReport>,
}

impl BootPlan {
    /// Returns the membership from the most up-to-date status report. The local log may be behind and not list all
    /// members yet.
    pub(crate) fn newest_membership(&self) -> Membership {
        let newest = self.reports.iter().max_by_key(|report| report.applied);
        newest
            .map(|report| report.membership.clone())
            .unwrap_or_default()
    }
}

/// Determines which cluster the member at `url` belongs to. `logged_cluster` is the cluster ID in the member's log, if it has a
/// log.
pub(crate) async fn plan(
    settings: &Settings,
    url: &str,
    logged_cluster: Option<ClusterId>,
    client: &Client,
) -> Result<BootPlan, StartError> {
    let boot = Boot {
        settings,
        url,
        client,
    };
    match (&settings.origin, logged_cluster) {
        (Origin::Bootstrap(members), None) => boot.bootstrap(members).await,
        (Origin::Bootstrap(members), Some(cluster))
            if cluster == boot.derive_cluster_id(members) =>
        {
            // The settings match the log, so the directory is the right one. If a member of another cluster responds,
            // it has merely taken over a former member's URL.
            let (mut reports, _) = boot.fetch_reports(&boot.peer_urls(members)).await;
            check_not_replaced(cluster, &reports)?;
            reports.retain(|report| report.cluster == cluster.0);
            Ok(BootPlan {
                cluster,
                initial_members: members.clone(),
                reports,
            })
        }
        (_, Some(_)) if settings.initial_state != InitialStateSource::Provided => {
            Err(cluster_mismatch_error(settings))
        }
        (Origin::Bootstrap(members), Some(cluster)) => {
            boot.restart(cluster, &boot.peer_urls(members)).await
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
pub(crate) fn cluster_mismatch_error(settings: &Settings) -> StartError {
    StartError::Mismatch(format!(
        "{} belongs to a different cluster than the one that these settings bootstrap; use the settings of its first \
         start (a new cluster needs an empty directory and a new `cluster_name`)",
        settings.dir.display()
    ))
}

/// Fails if any status report comes from a cluster that was created by a recovery to replace this one.
pub(crate) fn check_not_replaced(
    cluster: ClusterId,
    reports: &[StatusReport],
) -> Result<(), StartError> {
    let replaces_this_cluster = |report: &&StatusReport| {
        report
            .membership
            .bootstrap_record
            .replaced_clusters
            .contains(&cluster.0)
    };
    match reports.iter().find(replaces_this_cluster) {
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
pub(crate) fn compare_bootstrap_records(
    local: &BootstrapRecord,
    reports: &[StatusReport],
) -> Result<(), StartError> {
    for report in reports {
        let remote = &report.membership.bootstrap_record;
        if local.fingerprint == 0 || remote.fingerprint == 0 {
            continue;
        } else if local.fingerprint != remote.fingerprint {
            return Err(StartError::Mismatch(format!(
                "this member's initial state differs from that of member {}; bootstrap again with empty directories \
                 and the same state or backup on all initial members. An `OnDisk` state also needs `adopt_state` \
                 and a new `cluster_name`. If equal states can produce different snapshots, implement \
                 `state_hash`",
                report.id
            )));
        } else if local.checksum != remote.checksum {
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
pub(crate) fn startup_state(
    settings: &Settings,
    bookmark: &Bookmark,
    log: &DurableLog,
) -> StartupState {
    let parse_started = |entry: &Entry| match (entry.kind()?, entry::parse(&entry.data).ok()?) {
        (EntryType::Normal, (_, Request::Started(member, history, _))) => Some((member.0, history)),
        _ => None,
    };
    let is_command = |entry: &Entry| {
        entry.kind() == Some(EntryType::Normal)
            && matches!(entry::parse(&entry.data), Ok((_, Request::Command(..))))
    };
    let parse_member_url = |entry: &Entry| {
        let data = (entry.kind()? == EntryType::ConfChange).then_some(&entry.data[..])?;
        let raw = ConfChange::decode(data).ok()?;
        match Change::decode(&raw)?.0 {
            Change::Bootstrap(url) | Change::AddLearner(url) | Change::UpdateUrl(url) => {
                Some((MemberId(raw.node_id), url))
            }
            Change::Promote | Change::Remove => None,
        }
    };
    let membership = &bookmark.membership;
    let entries = log.entries();
    let mut urls: BTreeMap<_, _> = membership
        .members()
        .map(|member| (member.id, member.url))
        .collect();
    urls.extend(entries.iter().filter_map(parse_member_url));
    for (id, new_url) in &settings.addresses {
        urls.entry(*id).and_modify(|url| url.clone_from(new_url));
    }
    urls.remove(&settings.id);
    let committed = log.committed_entries(bookmark.index).iter();
    let histories = committed
        .filter_map(parse_started)
        .map(|(_, history)| history);
    let started_in_bookmark = membership
        .members()
        .filter(|member| member.has_started)
        .map(|member| member.id.0);
    StartupState {
        history_id: [membership.history_id]
            .into_iter()
            .chain(histories)
            .find(|history| *history != 0)
            .unwrap_or(0),
        started_members: started_in_bookmark
            .chain(
                entries
                    .iter()
                    .filter_map(parse_started)
                    .map(|(member, _)| member),
            )
            .collect(),
        is_blank: !urls.is_empty() && log.term(log.last_index()) == Some(BOOTSTRAP_TERM),
        has_bootstrapped_alone: has_bootstrapped_alone(log),
        probation: Probation::start(log.term(log.last_index()) == Some(BOOTSTRAP_TERM)),
        has_data: membership.bootstrap_record.has_inherited_state || entries.iter().any(is_command),
        bootstrap_record: membership.bootstrap_record.clone(),
        voters: membership.voters().count(),
        urls: urls.into_values().collect(),
    }
}

/// Returns whether the log shows that this member bootstrapped a single-member cluster and never added another member.
fn has_bootstrapped_alone(log: &DurableLog) -> bool {
    let snapshot_metadata = log
        .snapshot()
        .and_then(|snapshot| snapshot.metadata.as_ref());
    let Some(snapshot_metadata) =
        snapshot_metadata.filter(|snapshot_metadata| snapshot_metadata.term == BOOTSTRAP_TERM)
    else {
        return log.has_bootstrapped_alone();
    };
    let mut kinds = log.entries().iter().map(|entry| entry.kind());
    snapshot_metadata
        .conf_state
        .as_ref()
        .is_some_and(|conf_state| conf_state.voters.len() == 1)
        && kinds.all(|kind| kind != Some(EntryType::ConfChange))
}

/// Checks what this member read from its directory at startup against the other members' status reports. Returns true
/// if no further reports are needed.
pub(crate) fn check_reports(
    settings: &Settings,
    startup: &StartupState,
    reports: &[StatusReport],
) -> Result<bool, StartError> {
    if startup.is_blank {
        reports
            .iter()
            .try_for_each(|report| check_never_started(settings, report))?;
        compare_bootstrap_records(&startup.bootstrap_record, reports)?;
        let agreeing_members = BTreeSet::from_iter(
            reports
                .iter()
                .map(|report| report.id)
                .chain([settings.id.0]),
        );
        let is_majority = agreeing_members.len() > 1 && agreeing_members.len() > startup.voters / 2;
        return Ok(is_majority || reports.iter().any(|report| report.history_id != 0));
    } else if startup.history_id == 0 {
        return Ok(true);
    }
    let mut with_history = reports.iter().filter(|report| report.history_id != 0);
    match with_history
        .clone()
        .find(|report| report.history_id != startup.history_id)
    {
        Some(other) => Err(StartError::Mismatch(format!(
            "{} and the directory of member {} belong to two different clusters that were bootstrapped with the same \
             settings; stop the members of the unwanted cluster, and replace them with learners that have new IDs \
             and empty directories",
            settings.dir.display(),
            other.id
        ))),
        None => Ok(with_history.next().is_some()),
    }
}

/// Completes the startup checks for a member that started before it had received enough status reports. Queries the
/// other members repeatedly until the checks pass or fail.
///
/// The member responds to queries in the meantime, so members that start simultaneously do not deadlock.
pub(crate) async fn complete_startup_checks<S: Application>(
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
    let startup = &shared.startup;
    let mut urls = match &settings.origin {
        Origin::Bootstrap(members) => boot.peer_urls(members),
        Origin::Join(urls) => urls.clone(),
        Origin::Restart => Vec::new(),
    };
    urls.extend_from_slice(&startup.urls);
    urls.sort_unstable();
    urls.dedup();
    if startup.is_blank {
        tracing::info!(local_member_id = %settings.id, "waiting for another member to respond before starting with an empty log");
    }
    loop {
        let (mut reports, _) = boot.fetch_reports(&urls).await;
        check_not_replaced(shared.cluster, &reports)?;
        reports.retain(|report| report.cluster == shared.cluster.0);
        let are_checks_complete =
            check_reports(settings, startup, &reports)? || startup.urls.is_empty();
        // A member that has run before joins raft after the first round of queries, even if nobody responded, because
        // all the URLs that it knows may be stale.
        shared
            .is_participating
            .store(are_checks_complete || !startup.is_blank, Relaxed);
        if are_checks_complete {
            return Ok(());
        }
        sleep(QUERY_RETRY_DELAY).await;
    }
}

/// Checks that this member, which has no log, has never run in this cluster before.
fn check_never_started(settings: &Settings, report: &StatusReport) -> Result<(), StartError> {
    let Settings { id, dir, .. } = settings;
    let membership = &report.membership;
    if membership.is_removed(*id) {
        return Err(StartError::Removed);
    } else if report.started_members.contains(&id.0)
        || membership
            .member(*id)
            .is_some_and(|member| member.has_started)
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
    async fn bootstrap(&self, members: &[(MemberId, String)]) -> Result<BootPlan, StartError> {
        let id = self.settings.id;
        let cluster = self.derive_cluster_id(members);
        if !members.contains(&(id, self.url.into())) {
            return Err(StartError::Settings(format!(
                "`bootstrap` does not list member {} at {}; use `join` for a member that is added later, or `bind` to \
                 listen on a different address",
                id.0, self.url
            )));
        }
        let (reports, _) = self.fetch_reports(&self.peer_urls(members)).await;
        check_not_replaced(cluster, &reports)?;
        let advice = "give all initial members the same member list and cluster name, and use `join` for members that are \
             added later";
        let reports = filter_by_cluster(reports, cluster, advice)?;
        for report in &reports {
            check_never_started(self.settings, report)?;
        }
        Ok(BootPlan {
            cluster,
            initial_members: members.to_vec(),
            reports,
        })
    }

    async fn join(&self, urls: &[String]) -> Result<BootPlan, StartError> {
        let id = self.settings.id;
        let deadline = Instant::now() + self.settings.timeout;
        loop {
            let (reports, errors) = self.fetch_reports(urls).await;
            let has_no_reports = reports.is_empty();
            let mut listed_member = None;
            for report in reports {
                check_never_started(self.settings, &report)?;
                listed_member = report
                    .membership
                    .member(id)
                    .map(|member| (member.url, report))
                    .or(listed_member);
            }
            match listed_member {
                Some((url, report)) if url == self.url => {
                    return Ok(BootPlan {
                        cluster: ClusterId(report.cluster),
                        initial_members: Vec::new(),
                        reports: vec![report],
                    });
                }
                Some((url, _)) => {
                    let message = format!(
                        "the cluster lists member {} at {url}, but it listens at {}",
                        id.0, self.url
                    );
                    return Err(StartError::Settings(message));
                }
                // The responding member may not have applied the membership change yet.
                None if Instant::now() < deadline => sleep(QUERY_RETRY_DELAY).await,
                None if has_no_reports => return Err(StartError::Unreachable(errors.join("; "))),
                None => return Err(StartError::NotAdded(id)),
            }
        }
    }

    /// Plans a restart. Proceeds even if no other member responds, because they may be down too, or another cluster may
    /// have taken over their URLs.
    async fn restart(&self, cluster: ClusterId, urls: &[String]) -> Result<BootPlan, StartError> {
        let (mut reports, _) = self.fetch_reports(urls).await;
        check_not_replaced(cluster, &reports)?;
        // A report from another cluster shows that this is the wrong directory only if that cluster lists this member
        // at this URL. Ignore all other reports from other clusters.
        reports.retain(|report| {
            let member = report.membership.member(self.settings.id);
            report.cluster == cluster.0 || member.is_some_and(|member| member.url == self.url)
        });
        let advice = format!(
            "check that {} is the directory of this cluster",
            self.settings.dir.display()
        );
        let reports = filter_by_cluster(reports, cluster, &advice)?;
        Ok(BootPlan {
            cluster,
            initial_members: Vec::new(),
            reports,
        })
    }

    /// Derives the cluster ID from the initial members and the cluster name, so members configured with different lists
    /// or names reject each other.
    fn derive_cluster_id(&self, members: &[(MemberId, String)]) -> ClusterId {
        let name = &self.settings.cluster_name;
        let hash = |(id, url): &(MemberId, String)| {
            MemberId::derive(&[url], &format!(" {id} {name}"), None)
        };
        ClusterId::derive(&members.iter().map(hash).collect::<Vec<_>>())
    }

    fn peer_urls(&self, members: &[(MemberId, String)]) -> Vec<String> {
        let others = members.iter().filter(|(id, _)| *id != self.settings.id);
        others
            .map(|(id, url)| self.settings.addresses.get(id).unwrap_or(url).clone())
            .collect()
    }

    async fn fetch_reports(&self, urls: &[String]) -> (Vec<StatusReport>, Vec<String>) {
        let others: Vec<_> = urls
            .iter()
            .filter(|url| *url != self.url)
            .cloned()
            .collect();
        let mut reports = Vec::new();
        let mut errors = Vec::new();
        for response in
            port::fetch_reports(self.client, &others, self.settings.report_timeout()).await
        {
            match response {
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
fn filter_by_cluster(
    mut reports: Vec<StatusReport>,
    cluster: ClusterId,
    advice: &str,
) -> Result<Vec<StatusReport>, StartError> {
    let foreign_report = reports
        .extract_if(.., |report| report.cluster != cluster.0)
        .last();
    match foreign_report {
        Some(other) if reports.is_empty() => Err(StartError::Mismatch(format!(
            "this member belongs to cluster {cluster}, but member {} belongs to cluster {:x}; {advice}",
            other.id, other.cluster
        ))),
        _ => Ok(reports),
    }
}
