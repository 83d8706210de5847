//! What the clients observed during a fault, and the rules that decide whether node-bin is worse than etcd.
//!
//! node-bin is worse than etcd in three cases:
//!
//! - It loses a write or returns a wrong response, even if etcd does too.
//! - It loses a lease that etcd retains, or its clients get an error that etcd's clients do not get.
//! - It is slower than etcd by more than the run-to-run noise.

use std::{collections::BTreeSet, time::Duration};

use super::probes::Probes;

/// Timeout of a request and of a probe.
pub const TIMEOUT: Duration = Duration::from_millis(1500);
/// TTL of the lease that is never renewed.
pub const ABANDONED_TTL: Duration = Duration::from_secs(4);
/// Random variation in a wait. An election takes one to two seconds, a split vote repeats it, and a client notices the
/// result only after a timeout.
const NOISE_MARGIN: Duration = Duration::from_secs(3);

/// What the clients of one cluster observed.
#[derive(Clone, Debug, Default)]
pub struct ClientRecord {
    /// Number of acknowledged puts.
    pub puts: usize,
    /// The maximum latency of a put, a read and a lease renewal, including retries.
    pub max_put_latency: Duration,
    pub max_read_latency: Duration,
    pub max_renewal_latency: Duration,
    /// The maximum delay between the acknowledgement of a put and its watch event.
    pub max_event_delay: Duration,
    /// Whether the renewed lease expired.
    pub lost_lease: bool,
    /// How long the abandoned lease lived.
    pub abandoned_lease_lifetime: Duration,
    /// How long the faulty member served no linearizable reads.
    pub read_downtime: Duration,
    /// How long each of its probes failed.
    pub probe_failure_time: Probes<Duration>,
    /// How long each probe was misleading. `/livez` is misleading if it fails while the member is serving, because the
    /// member is then killed. The others are misleading if they pass while it is not serving, because clients are then
    /// routed to it.
    pub probe_misleading_time: Probes<Duration>,
    /// Whether the faulty member exited during the first half of the fault.
    pub exited: bool,
    /// Time from the end of the fault until all members were healthy.
    pub recovery_time: Duration,
    /// The errors seen by clients that connect to only one member and never retry.
    pub errors: BTreeSet<String>,
    /// Correctness violations: lost writes, stale reads, missed events, or a failure to recover.
    pub violations: Vec<String>,
}

/// A duration that is shown as one line of the table.
struct Timing {
    name: &'static str,
    extract: fn(&ClientRecord) -> Duration,
    /// How much longer node-bin may take than etcd, or `None` if a longer time is not worse.
    tolerance: Option<Duration>,
}

const TIMINGS: [Timing; 15] = [
    checked_timing("longest put", |record| record.max_put_latency),
    checked_timing("longest read", |record| record.max_read_latency),
    checked_timing("latest event", |record| record.max_event_delay),
    checked_timing("longest renewal", |record| record.max_renewal_latency),
    Timing {
        // A new leader resets each lease to its full TTL, and a leadership transfer is not a failure.
        tolerance: Some(NOISE_MARGIN.saturating_add(ABANDONED_TTL)),
        ..checked_timing("life of the abandoned lease", |record| {
            record.abandoned_lease_lifetime
        })
    },
    // A member may reject its clients. The lines above show what that costs them.
    informational_timing("faulty member answers no read", |record| {
        record.read_downtime
    }),
    informational_timing("/health fails", |record| record.probe_failure_time.health),
    informational_timing("/readyz fails", |record| record.probe_failure_time.readyz),
    informational_timing("/livez fails", |record| record.probe_failure_time.livez),
    informational_timing("gRPC health fails", |record| record.probe_failure_time.grpc),
    checked_timing("/health passes, reads fail", |record| {
        record.probe_misleading_time.health
    }),
    checked_timing("/readyz passes, reads fail", |record| {
        record.probe_misleading_time.readyz
    }),
    checked_timing("gRPC health passes, reads fail", |record| {
        record.probe_misleading_time.grpc
    }),
    checked_timing("/livez fails, reads work", |record| {
        record.probe_misleading_time.livez
    }),
    checked_timing("recovery", |record| record.recovery_time),
];

const fn checked_timing(name: &'static str, extract: fn(&ClientRecord) -> Duration) -> Timing {
    Timing {
        name,
        extract,
        tolerance: Some(NOISE_MARGIN),
    }
}

const fn informational_timing(
    name: &'static str,
    extract: fn(&ClientRecord) -> Duration,
) -> Timing {
    Timing {
        name,
        extract,
        tolerance: None,
    }
}

impl ClientRecord {
    /// Records a round of probes that covers `elapsed`. `is_serving` is whether the member responded to a read.
    pub fn add_probes(&mut self, probe_results: Probes<bool>, is_serving: bool, elapsed: Duration) {
        let add = |sum: &mut Duration, applies: bool| *sum += elapsed * u32::from(applies);
        add(&mut self.read_downtime, !is_serving);
        add(&mut self.probe_failure_time.health, !probe_results.health);
        add(&mut self.probe_failure_time.readyz, !probe_results.readyz);
        add(&mut self.probe_failure_time.livez, !probe_results.livez);
        add(&mut self.probe_failure_time.grpc, !probe_results.grpc);
        add(
            &mut self.probe_misleading_time.health,
            probe_results.health && !is_serving,
        );
        add(
            &mut self.probe_misleading_time.readyz,
            probe_results.readyz && !is_serving,
        );
        add(
            &mut self.probe_misleading_time.livez,
            !probe_results.livez && is_serving,
        );
        add(
            &mut self.probe_misleading_time.grpc,
            probe_results.grpc && !is_serving,
        );
    }
}

impl Timing {
    fn is_worse(&self, node_bin: &ClientRecord, etcd: &ClientRecord) -> bool {
        let excess = (self.extract)(node_bin).saturating_sub((self.extract)(etcd));
        self.tolerance.is_some_and(|tolerance| excess > tolerance)
    }

    fn format_value(&self, record: &ClientRecord) -> String {
        format!("{:.1} s", (self.extract)(record).as_secs_f64())
    }
}

/// Every way in which node-bin is worse than etcd, ignoring timings.
pub fn non_timing_regressions(node_bin: &ClientRecord, etcd: &ClientRecord) -> Vec<String> {
    let mut findings = node_bin.violations.clone();
    findings.extend(node_bin.errors.difference(&etcd.errors).cloned());
    if only_node_bin_loses_lease(node_bin, etcd) {
        findings.push("the renewed lease ended".into());
    }
    findings
}

/// Every way in which node-bin is worse than etcd.
pub fn regressions(node_bin: &ClientRecord, etcd: &ClientRecord) -> Vec<String> {
    let mut findings = non_timing_regressions(node_bin, etcd);
    for timing in TIMINGS
        .iter()
        .filter(|timing| timing.is_worse(node_bin, etcd))
    {
        let node_bin = timing.format_value(node_bin);
        let etcd = timing.format_value(etcd);
        findings.push(format!("{}: {node_bin}, Go {etcd}", timing.name));
    }
    findings
}

fn only_node_bin_loses_lease(node_bin: &ClientRecord, etcd: &ClientRecord) -> bool {
    node_bin.lost_lease && !etcd.lost_lease
}

/// Formats node-bin and etcd side by side, and marks the lines where node-bin is worse.
pub fn table(title: &str, node_bin: &ClientRecord, etcd: &ClientRecord) -> String {
    let mut lines = vec![format!("== {title:<31} {:>8} {:>8}", "ours", "Go")];
    let mut add = |name: &str, text: &dyn Fn(&ClientRecord) -> String, is_worse: bool| {
        let mark = if is_worse { "  WORSE" } else { "" };
        lines.push(format!(
            "   {name:<31} {:>8} {:>8}{mark}",
            text(node_bin),
            text(etcd)
        ));
    };
    let yes_no = |value: bool| if value { "yes" } else { "no" }.to_string();
    add(
        "acknowledged puts",
        &|record| record.puts.to_string(),
        false,
    );
    let is_worse = !node_bin.errors.is_subset(&etcd.errors);
    add(
        "kinds of errors for users",
        &|record| record.errors.len().to_string(),
        is_worse,
    );
    add("faulty member ends", &|record| yes_no(record.exited), false);
    let is_worse = only_node_bin_loses_lease(node_bin, etcd);
    add(
        "renewed lease ends",
        &|record| yes_no(record.lost_lease),
        is_worse,
    );
    for timing in &TIMINGS {
        add(
            timing.name,
            &|record| timing.format_value(record),
            timing.is_worse(node_bin, etcd),
        );
    }
    lines.extend(
        node_bin
            .violations
            .iter()
            .map(|violation| format!("   ours: {violation}  WRONG")),
    );
    lines.extend(
        etcd.violations
            .iter()
            .map(|violation| format!("   Go: {violation}")),
    );
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_with(change: impl FnOnce(&mut ClientRecord)) -> ClientRecord {
        let mut record = ClientRecord::default();
        change(&mut record);
        record
    }

    /// A record of ten seconds during which all probes return the same result.
    fn record_with_probes(probes_pass: bool, is_serving: bool) -> ClientRecord {
        let probe_results = Probes {
            health: probes_pass,
            readyz: probes_pass,
            livez: probes_pass,
            grpc: probes_pass,
        };
        record_with(|record| record.add_probes(probe_results, is_serving, Duration::from_secs(10)))
    }

    #[test]
    fn latency_is_a_regression_only_beyond_the_noise_margin() {
        let waits: [fn(&mut ClientRecord) -> &mut Duration; 5] = [
            |record| &mut record.max_put_latency,
            |record| &mut record.max_read_latency,
            |record| &mut record.max_event_delay,
            |record| &mut record.max_renewal_latency,
            |record| &mut record.recovery_time,
        ];
        for wait in waits {
            let with_wait = |ms| record_with(|record| *wait(record) = Duration::from_millis(ms));
            assert!(regressions(&with_wait(4500), &with_wait(1500)).is_empty());
            assert!(regressions(&with_wait(0), &with_wait(16_000)).is_empty());
            let findings = regressions(&with_wait(4600), &with_wait(1500));
            assert!(findings.len() == 1 && findings[0].ends_with(": 4.6 s, Go 1.5 s"));
        }
    }

    #[test]
    fn a_lost_write_is_a_regression_even_if_etcd_loses_it_too() {
        let lost = record_with(|record| record.violations.push("lost".into()));
        assert_eq!(regressions(&lost, &lost), ["lost"]);
        assert!(regressions(&ClientRecord::default(), &lost).is_empty());
    }

    #[test]
    fn an_error_is_a_regression_unless_etcd_has_it_too() {
        let failed = record_with(|record| record.errors = ["a put: Unavailable".into()].into());
        let healthy = ClientRecord::default();
        assert_eq!(
            non_timing_regressions(&failed, &healthy),
            ["a put: Unavailable"]
        );
        assert!(
            non_timing_regressions(&failed, &failed).is_empty()
                && non_timing_regressions(&healthy, &failed).is_empty()
        );
    }

    #[test]
    fn a_renewed_lease_must_survive_if_it_does_in_etcd() {
        let lost = record_with(|record| record.lost_lease = true);
        let retained = ClientRecord::default();
        assert_eq!(regressions(&lost, &retained), ["the renewed lease ended"]);
        assert!(regressions(&lost, &lost).is_empty() && regressions(&retained, &lost).is_empty());
    }

    #[test]
    fn an_abandoned_lease_may_expire_only_slightly_later_than_in_etcd() {
        let with_lifetime = |seconds| {
            record_with(|record| record.abandoned_lease_lifetime = Duration::from_secs(seconds))
        };
        assert!(regressions(&with_lifetime(8), &with_lifetime(3)).is_empty());
        assert_eq!(regressions(&with_lifetime(16), &with_lifetime(7)).len(), 1);
    }

    #[test]
    fn a_health_probe_is_a_regression_only_if_it_disagrees_with_actual_availability() {
        let healthy = record_with_probes(true, true);
        let down = record_with_probes(false, false);
        assert!(regressions(&down, &healthy).is_empty() && regressions(&healthy, &down).is_empty());
        let falsely_healthy = record_with_probes(true, false);
        assert_eq!(regressions(&falsely_healthy, &down).len(), 3);
        assert!(regressions(&falsely_healthy, &falsely_healthy).is_empty());
        assert_eq!(
            regressions(&record_with_probes(false, true), &healthy),
            ["/livez fails, reads work: 10.0 s, Go 0.0 s"]
        );
    }

    #[test]
    fn the_table_marks_regressions() {
        let table = table(
            "row",
            &record_with_probes(false, true),
            &record_with_probes(true, true),
        );
        let marked: Vec<_> = table
            .lines()
            .filter(|line| line.ends_with("WORSE"))
            .collect();
        assert!(marked.len() == 1 && marked[0].contains("/livez fails, reads work"));
    }
}
