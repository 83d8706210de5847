//! The table of all checks, and the functions that run them.

mod certificates;
mod features;
mod latency;
mod links;
mod maintenance;
mod members;
mod members_file;
mod quorum;
mod storage;

use std::cmp::Reverse;

use crate::{
    cluster::Cluster,
    finding::{Collector, Finding, Level, NotPossible, Report},
};

type Check = fn(&Cluster, &mut Collector);

/// All checks with their IDs and runbooks. Checks for root causes come before checks for their symptoms, and a report
/// keeps this order among findings of the same severity.
#[rustfmt::skip]
const CHECKS: [(&str, Check, &str); 35] = [
    ("reach", members::reachability, "troubleshooting"),
    ("split", members::split_brain, "runbooks/lost-data"),
    ("unwell", members::unhealthy, "runbooks/unhealthy-member"),
    ("cut-off", links::cut_off, "runbooks/peer-connectivity"),
    ("corrupt", storage::corruption, "runbooks/corruption"),
    ("space-alarm", storage::space_alarm, "runbooks/nospace"),
    ("prefix", features::prefix_quota, "runbooks/prefix-quota"),
    ("healing", features::self_healing, "runbooks/self-healing"),
    ("members-file", members_file::mismatch, "members-file"),
    ("disk-log", latency::slow_wal_disk, "runbooks/slow-disk"),
    ("disk-store", latency::slow_backend_disk, "runbooks/slow-disk"),
    ("network", links::network_latency, "runbooks/peer-connectivity"),
    ("one-way", links::one_way_links, "runbooks/peer-connectivity"),
    ("one-slow", latency::slow_outlier, "runbooks/slow-disk"),
    ("behind", latency::apply_lag, "runbooks/follower-behind"),
    ("quorum", quorum::quorum, "runbooks/quorum-loss"),
    ("leader", quorum::leader, "runbooks/quorum-loss"),
    ("elections", quorum::elections, "runbooks/leader-elections"),
    ("unstarted", members::unstarted, "runbooks/cannot-join"),
    ("overload", latency::overload, "runbooks/overload"),
    ("apply", latency::slow_apply, "runbooks/overload"),
    ("late", latency::late_heartbeats, "runbooks/leader-elections"),
    ("drops", links::dropped_messages, "runbooks/peer-connectivity"),
    ("quota", storage::quota, "runbooks/nospace"),
    ("free", storage::fragmentation, "space"),
    ("compact", storage::compaction, "space"),
    ("certificate", certificates::certificate_expiry, "runbooks/certificate-expired"),
    ("clock", maintenance::clock_skew, "checklist"),
    ("files", maintenance::file_descriptors, "runbooks/file-descriptors"),
    ("watchers", maintenance::slow_watchers, "runbooks/overload"),
    ("versions", maintenance::versions, "upgrade"),
    ("backup", maintenance::backup, "runbooks/stale-backup"),
    ("open", maintenance::open_access, "authentication"),
    ("learner", members::learner, "replace-member"),
    ("even", members::even_voter_count, "checklist"),
];

/// Checks that need the full member list, because a subset of the members would give wrong results.
const CHECKS_NEEDING_MEMBER_LIST: [&str; 5] = ["split", "quorum", "backup", "learner", "even"];

/// Returns the IDs of all checks. The IDs are stable.
pub fn check_ids() -> impl Iterator<Item = &'static str> {
    CHECKS.into_iter().map(|(id, ..)| id)
}

impl Finding {
    /// The page of the manual that covers this finding, without its extension.
    pub fn runbook(&self) -> &'static str {
        let check = CHECKS.iter().find(|(id, ..)| *id == self.id);
        match check {
            // The quorum is at risk but not lost, so the procedures for quorum loss would do harm.
            Some(("quorum", ..)) if self.level < Level::Problem => "troubleshooting",
            Some(("leader", ..)) if self.member.is_some() => "runbooks/peer-connectivity",
            Some((.., page)) => page,
            None => "troubleshooting",
        }
    }
}

/// Runs the checks whose ID satisfies `is_wanted`.
pub fn examine(cluster: &Cluster, is_wanted: impl Fn(&str) -> bool) -> Report {
    let mut report = Report::default();
    for (id, check, _) in CHECKS.into_iter().filter(|(id, ..)| is_wanted(id)) {
        let mut collector = Collector::new(id);
        if cluster.unlisted.is_none() || !CHECKS_NEEDING_MEMBER_LIST.contains(&id) {
            check(cluster, &mut collector);
        }
        let reason = if cluster.unlisted.is_some() {
            Some("only the members at the given endpoints were checked".into())
        } else {
            collector.incomplete_reason()
        };
        report.checks += 1;
        report.fine += usize::from(collector.findings.is_empty() && reason.is_none());
        report.findings.append(&mut collector.findings);
        report
            .not_possible
            .extend(reason.map(|reason| NotPossible { id, reason }));
    }
    report
        .findings
        .sort_by_key(|finding| Reverse(finding.level));
    report
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn every_runbook_exists() {
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs");
        for (id, _, page) in super::CHECKS {
            assert!(docs.join(format!("{page}.md")).exists(), "{id}: {page}");
        }
    }
}
