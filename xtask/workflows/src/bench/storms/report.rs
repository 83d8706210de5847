//! The measurements of an overload case, and the limits that they must meet.
//!
//! | limit | also with `--short` | also with `--container` |
//! |---|---|---|
//! | no member exits, and no election happens | yes | yes |
//! | the busy clients receive data, or the error for a response that is too large | if they get any response | yes |
//! | `etcdctl top` lists the busy clients first | if they are served | yes |
//! | every peer port responds within 200 ms | within 1 s | |
//! | `/livez` responds within 1 s | | |
//! | the quiet client gets no errors, and 99 % of its requests take at most 500 ms | | |
//! | no member uses more than 1 GB | | |
//! | with `--against`: the busy clients receive at least 80 % as many bytes as from the other server, if that server survives | | |

use std::fmt;

use serde_json::Value;

use super::observers::Observations;
use crate::bench::measurement::{Kind::Plain, Measurement, PEAK_MEMORY};

/// The maximum memory usage of a member.
const MAX_MEMORY_MB: f64 = 1000.0;
/// The maximum p99 latency of the quiet client's requests.
const MAX_QUIET_MS: f64 = 500.0;
/// The maximum response time of a peer port, by default and with `--short`.
const MAX_PEER_PORT_MS: f64 = 200.0;
const MAX_SHORT_PEER_PORT_MS: f64 = 1000.0;
/// The maximum response time of `/livez`.
const MAX_LIVEZ_MS: f64 = 1000.0;
/// The minimum throughput of the busy clients, relative to their throughput with another build of node-bin.
const MIN_BUSY_THROUGHPUT_RATIO: f64 = 0.8;
/// Upper bounds on received bytes that are not data: for the handshakes of all connections, and for one error.
const HANDSHAKES_BYTES: f64 = 100e3;
const ERROR_BYTES: f64 = 1e3;

/// Which limits apply. At every level, no member may exit and no election may happen.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Strictness {
    /// No further limits.
    Survival,
    /// The peer ports must respond within a second, which even an unoptimised server on a busy machine does.
    Short,
    /// All limits.
    Full,
}

/// The result of running one overload case against a cluster.
#[derive(Default)]
pub struct OverloadResult {
    /// The highest peak memory usage of any member.
    pub peak_mb: f64,
    /// The reason, if a member was lost. That stops the workload.
    pub member_loss: Option<String>,
    pub elections: u64,
    pub observations: Observations,
    /// The measurements of the busy clients.
    pub busy_stats: Value,
    /// The output of `etcdctl top`, unless it listed the busy clients first. It is checked only for node-bin.
    pub top_mismatch: Option<String>,
}

impl OverloadResult {
    /// Returns the limits that were violated.
    pub fn violations(&self, strictness: Strictness) -> Vec<String> {
        if let Some(member_loss) = &self.member_loss {
            return vec![member_loss.clone()];
        }
        let Observations {
            quiet,
            peer_port,
            livez,
        } = &self.observations;
        // Each entry has a label, the requests, the quantile to check, and its maximum latency.
        let latency_limits = match strictness {
            Strictness::Survival => vec![],
            Strictness::Short => vec![("a peer port", peer_port, 1.0, MAX_SHORT_PEER_PORT_MS)],
            Strictness::Full => vec![
                (
                    "99 % of the quiet client's calls",
                    quiet,
                    0.99,
                    MAX_QUIET_MS,
                ),
                ("a peer port", peer_port, 1.0, MAX_PEER_PORT_MS),
                ("/livez", livez, 1.0, MAX_LIVEZ_MS),
            ],
        };
        let mut violations = Vec::new();
        // An unoptimised server may need the whole of a short run for its first response.
        if !self.has_served() && (strictness != Strictness::Short || self.busy_stat("failed") > 0.0)
        {
            violations.push("the busy clients were not served".into());
        }
        if let Some(top) = &self.top_mismatch
            && self.has_served()
        {
            violations.push(format!("top does not name the busy clients first: {top}"));
        }
        if self.elections > 0 {
            violations.push(format!("{} elections", self.elections));
        }
        if strictness == Strictness::Full && self.peak_mb > MAX_MEMORY_MB {
            violations.push(format!("{:.0} MB, more than {MAX_MEMORY_MB}", self.peak_mb));
        }
        for (label, stats, quantile, ms_max) in latency_limits {
            let ms = stats.quantile_ms(quantile);
            if ms > ms_max {
                violations.push(format!("{label} took {ms:.0} ms, more than {ms_max}"));
            }
            if stats.errors > 0 {
                violations.push(format!(
                    "{} errors, such as: {}",
                    stats.errors, stats.last_error
                ));
            }
        }
        violations
    }

    /// Returns a violation if the busy clients' throughput was clearly lower than with another server that survived.
    pub fn throughput_regression(&self, baseline: &OverloadResult) -> Option<String> {
        let ratio = self.busy_mb_per_second() / baseline.busy_mb_per_second();
        let is_comparable = self.member_loss.is_none() && baseline.member_loss.is_none();
        (is_comparable && ratio < MIN_BUSY_THROUGHPUT_RATIO)
            .then(|| format!("the busy clients got {ratio:.2} of what the other server gave them"))
    }

    /// Whether the workload made the member do any work. Slow readers complete no request, and the transaction's
    /// response is too large.
    fn has_served(&self) -> bool {
        let error = self.busy_stats["last_error"].as_str().unwrap_or_default();
        self.busy_stat("done") > 0.0
            || self.busy_stat("bytes") > HANDSHAKES_BYTES + ERROR_BYTES * self.busy_stat("failed")
            || error
                .replace("%20", " ")
                .contains("send message larger than max")
    }

    fn busy_stat(&self, name: &str) -> f64 {
        self.busy_stats[name].as_f64().unwrap_or_default()
    }

    /// The rate at which the busy clients wrote or read data.
    fn busy_mb_per_second(&self) -> f64 {
        self.busy_stat("bytes") / 1e6 / self.busy_stat("seconds")
    }

    /// The measurements for the page. They are infinite if a member was lost.
    pub fn measurements(&self) -> Vec<Measurement> {
        let measurements = [
            (PEAK_MEMORY, self.peak_mb),
            (
                "p99 latency of the quiet client (ms)",
                self.observations.quiet.quantile_ms(0.99),
            ),
            (
                "maximum peer port latency (ms)",
                self.observations.peer_port.quantile_ms(1.0),
            ),
            // Rounded, so that the bytes of a few errors do not show up as throughput.
            (
                "throughput of the busy clients (MB/s)",
                (self.busy_mb_per_second() * 100.0).round() / 100.0,
            ),
        ];
        let to_measurement = |(name, value)| match self.member_loss {
            Some(_) => Plain.measurement(name, f64::INFINITY),
            None => Plain.measurement(name, value),
        };
        measurements.map(to_measurement).into()
    }
}

impl fmt::Display for OverloadResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "peak {:4.0} MB; ", self.peak_mb)?;
        if let Some(member_loss) = &self.member_loss {
            return write!(f, "{member_loss}");
        }
        let Observations {
            quiet,
            peer_port,
            livez,
        } = &self.observations;
        write!(
            f,
            "{} elections; quiet: {} errors, 99 % {:.0} ms; longest: peer port {:.0} ms, /livez {:.0} ms; \
             busy: {:.1} MB/s, {} done, {} failed",
            self.elections,
            quiet.errors,
            quiet.quantile_ms(0.99),
            peer_port.quantile_ms(1.0),
            livez.quantile_ms(1.0),
            self.busy_mb_per_second(),
            self.busy_stats["done"],
            self.busy_stats["failed"],
        )?;
        match self.busy_stats["last_error"].as_str() {
            None | Some("") => Ok(()),
            Some(error) => write!(f, " ({:.120})", error.trim()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;

    fn ms(ms: u64) -> Vec<Duration> {
        vec![Duration::from_millis(ms)]
    }

    #[test]
    fn each_strictness_level_enforces_its_own_limits() {
        type Change = fn(&mut OverloadResult);
        // Whether the change violates a limit under `Survival`, `Short` and `Full`.
        let cases: [(Change, [bool; 3]); 13] = [
            (|_| {}, [false; 3]),
            (|result| result.busy_stats = json!({}), [true, false, true]),
            (
                |result| result.busy_stats = json!({ "failed": 9e3, "bytes": 2e6 }),
                [true; 3],
            ),
            (
                |result| result.member_loss = Some("ended".into()),
                [true; 3],
            ),
            (
                |result| result.top_mismatch = Some("quiet".into()),
                [true; 3],
            ),
            (|result| result.elections = 1, [true; 3]),
            (
                |result| result.observations.peer_port.latencies = ms(1001),
                [false, true, true],
            ),
            (
                |result| result.observations.peer_port.errors = 1,
                [false, true, true],
            ),
            (
                |result| result.observations.peer_port.latencies = ms(201),
                [false, false, true],
            ),
            (
                |result| result.observations.livez.latencies = ms(1001),
                [false, false, true],
            ),
            (
                |result| result.observations.quiet.latencies = ms(501),
                [false, false, true],
            ),
            (
                |result| result.observations.quiet.errors = 1,
                [false, false, true],
            ),
            (|result| result.peak_mb = 1001.0, [false, false, true]),
        ];
        for (index, (change, expected)) in cases.into_iter().enumerate() {
            let mut result = OverloadResult::default();
            result.busy_stats["done"] = 1.into();
            change(&mut result);
            let levels = [Strictness::Survival, Strictness::Short, Strictness::Full];
            assert_eq!(
                levels.map(|strictness| !result.violations(strictness).is_empty()),
                expected,
                "{index}"
            );
        }
    }

    #[test]
    fn throughput_regressions_are_reported_only_if_the_baseline_server_survived() {
        let with_bytes = |bytes: u64| OverloadResult {
            busy_stats: json!({ "bytes": bytes, "seconds": 1 }),
            ..OverloadResult::default()
        };
        assert!(
            with_bytes(79)
                .throughput_regression(&with_bytes(100))
                .is_some()
        );
        assert!(
            with_bytes(81)
                .throughput_regression(&with_bytes(100))
                .is_none()
        );
        assert!(
            with_bytes(0)
                .throughput_regression(&with_bytes(0))
                .is_none()
        );
        let killed = OverloadResult {
            member_loss: Some("killed".into()),
            ..with_bytes(100)
        };
        assert!(with_bytes(1).throughput_regression(&killed).is_none());
    }
}
