//! The figures of a storm, and the limits for them.
//!
//! | limit | also with `--short` | also with `--container` |
//! |---|---|---|
//! | no member ends, and no election happens | yes | yes |
//! | the busy clients get data, or the error for an answer that is too large | if they get any answer | yes |
//! | `etcdctl top` names the busy clients first | if they are served | yes |
//! | every peer port answers within 200 ms | within 1 s | |
//! | `/livez` answers within 1 s | | |
//! | the quiet client has no error, and 99 % of its calls take at most 500 ms | | |
//! | no member uses more than 1 GB | | |
//! | with `--against`: the busy clients get 0.8 of the other server's bytes, if that survives | | |

use std::fmt;

use serde_json::Value;

use super::observers::Observed;
use crate::bench::figure::{Figure, Kind::Plain, PEAK};

/// Largest memory of a member.
const MEMORY_MB_MAX: f64 = 1000.0;
/// Longest time for 99 % of the quiet client's calls.
const QUIET_MS_MAX: f64 = 500.0;
/// Longest answer of a peer port, and that with `--short`.
const PEER_PORT_MS_MAX: f64 = 200.0;
const SHORT_PEER_PORT_MS_MAX: f64 = 1000.0;
/// Longest answer of `/livez`.
const LIVEZ_MS_MAX: f64 = 1000.0;
/// The least that busy clients get, relative to what another build of ours gives them.
const BUSY_SHARE_MIN: f64 = 0.8;
/// Upper bounds for received bytes that are no data: those of all connections, and those of one error.
const HANDSHAKES_BYTES: f64 = 100e3;
const ERROR_BYTES: f64 = 1e3;

/// Which limits count. Under each rule, no member ends and no election happens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// No other.
    Survival,
    /// The peer ports answer within a second. This holds for an unoptimised server on a busy machine, too.
    Short,
    /// All.
    Full,
}

/// How a cluster has come through a storm.
#[derive(Default)]
pub struct StormResult {
    /// Of the member with the most memory.
    pub peak_mb: f64,
    /// What has happened, if a member was lost. The storm ends then.
    pub lost: Option<String>,
    pub elections: u64,
    pub observed: Observed,
    /// The figures of the busy clients.
    pub busy: Value,
    /// What `etcdctl top` said, unless it named the busy clients first. It is judged only for our server.
    pub wrong_top: Option<String>,
}

impl StormResult {
    /// The limits that were missed.
    pub fn misses(&self, rule: Rule) -> Vec<String> {
        if let Some(lost) = &self.lost {
            return vec![lost.clone()];
        }
        let Observed {
            quiet,
            peer_port,
            livez,
        } = &self.observed;
        // Who calls, which part of the calls counts, and the longest time for them.
        let timed = match rule {
            Rule::Survival => vec![],
            Rule::Short => vec![("a peer port", peer_port, 1.0, SHORT_PEER_PORT_MS_MAX)],
            Rule::Full => vec![
                (
                    "99 % of the quiet client's calls",
                    quiet,
                    0.99,
                    QUIET_MS_MAX,
                ),
                ("a peer port", peer_port, 1.0, PEER_PORT_MS_MAX),
                ("/livez", livez, 1.0, LIVEZ_MS_MAX),
            ],
        };
        let mut misses = Vec::new();
        // An unoptimised server may need all of a short storm for its first answer.
        if !self.has_served() && (rule != Rule::Short || self.busy("failed") > 0.0) {
            misses.push("the busy clients were not served".into());
        }
        if let Some(top) = &self.wrong_top
            && self.has_served()
        {
            misses.push(format!("top does not name the busy clients first: {top}"));
        }
        if self.elections > 0 {
            misses.push(format!("{} elections", self.elections));
        }
        if rule == Rule::Full && self.peak_mb > MEMORY_MB_MAX {
            misses.push(format!("{:.0} MB, more than {MEMORY_MB_MAX}", self.peak_mb));
        }
        for (what, calls, part, ms_max) in timed {
            let ms = calls.ms(part);
            if ms > ms_max {
                misses.push(format!("{what} took {ms:.0} ms, more than {ms_max}"));
            }
            if calls.errors > 0 {
                misses.push(format!(
                    "{} errors, such as: {}",
                    calls.errors, calls.last_error
                ));
            }
        }
        misses
    }

    /// Says so if the busy clients got clearly less than from another server that has survived.
    pub fn is_behind(&self, other: &StormResult) -> Option<String> {
        let share = self.busy_mb_per_second() / other.busy_mb_per_second();
        let is_comparable = self.lost.is_none() && other.lost.is_none();
        (is_comparable && share < BUSY_SHARE_MIN)
            .then(|| format!("the busy clients got {share:.2} of what the other server gave them"))
    }

    /// Whether the storm has made the member work. Slow readers finish no call, and the transaction's answer is too large.
    fn has_served(&self) -> bool {
        let error = self.busy["last_error"].as_str().unwrap_or_default();
        self.busy("done") > 0.0
            || self.busy("bytes") > HANDSHAKES_BYTES + ERROR_BYTES * self.busy("failed")
            || error
                .replace("%20", " ")
                .contains("send message larger than max")
    }

    fn busy(&self, figure: &str) -> f64 {
        self.busy[figure].as_f64().unwrap_or_default()
    }

    /// What the busy clients have put or read.
    fn busy_mb_per_second(&self) -> f64 {
        self.busy("bytes") / 1e6 / self.busy("seconds")
    }

    /// The figures for the page. They are infinite if a member was lost.
    pub fn figures(&self) -> Vec<Figure> {
        let figures = [
            (PEAK, self.peak_mb),
            (
                "p99 latency of the quiet client (ms)",
                self.observed.quiet.ms(0.99),
            ),
            (
                "maximum peer port latency (ms)",
                self.observed.peer_port.ms(1.0),
            ),
            // Rounded, because a few errors are not worth a figure.
            (
                "throughput of the busy clients (MB/s)",
                (self.busy_mb_per_second() * 100.0).round() / 100.0,
            ),
        ];
        let figure = |(name, value)| match self.lost {
            Some(_) => Plain.of(name, f64::INFINITY),
            None => Plain.of(name, value),
        };
        figures.map(figure).into()
    }
}

impl fmt::Display for StormResult {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "peak {:4.0} MB; ", self.peak_mb)?;
        if let Some(lost) = &self.lost {
            return write!(out, "{lost}");
        }
        let Observed {
            quiet,
            peer_port,
            livez,
        } = &self.observed;
        write!(
            out,
            "{} elections; quiet: {} errors, 99 % {:.0} ms; longest: peer port {:.0} ms, /livez {:.0} ms; \
             busy: {:.1} MB/s, {} done, {} failed",
            self.elections,
            quiet.errors,
            quiet.ms(0.99),
            peer_port.ms(1.0),
            livez.ms(1.0),
            self.busy_mb_per_second(),
            self.busy["done"],
            self.busy["failed"],
        )?;
        match self.busy["last_error"].as_str() {
            None | Some("") => Ok(()),
            Some(error) => write!(out, " ({:.120})", error.trim()),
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
    fn each_rule_counts_its_own_limits() {
        type Change = fn(&mut StormResult);
        // Whether it misses the rules `Survival`, `Short` and `Full`.
        let cases: [(Change, [bool; 3]); 13] = [
            (|_| {}, [false; 3]),
            (|row| row.busy = json!({}), [true, false, true]),
            (
                |row| row.busy = json!({ "failed": 9e3, "bytes": 2e6 }),
                [true; 3],
            ),
            (|row| row.lost = Some("ended".into()), [true; 3]),
            (|row| row.wrong_top = Some("quiet".into()), [true; 3]),
            (|row| row.elections = 1, [true; 3]),
            (
                |row| row.observed.peer_port.times = ms(1001),
                [false, true, true],
            ),
            (|row| row.observed.peer_port.errors = 1, [false, true, true]),
            (
                |row| row.observed.peer_port.times = ms(201),
                [false, false, true],
            ),
            (
                |row| row.observed.livez.times = ms(1001),
                [false, false, true],
            ),
            (
                |row| row.observed.quiet.times = ms(501),
                [false, false, true],
            ),
            (|row| row.observed.quiet.errors = 1, [false, false, true]),
            (|row| row.peak_mb = 1001.0, [false, false, true]),
        ];
        for (number, (change, expected)) in cases.into_iter().enumerate() {
            let mut row = StormResult::default();
            row.busy["done"] = 1.into();
            change(&mut row);
            let rules = [Rule::Survival, Rule::Short, Rule::Full];
            assert_eq!(
                rules.map(|rule| !row.misses(rule).is_empty()),
                expected,
                "{number}"
            );
        }
    }

    #[test]
    fn busy_clients_are_compared_only_with_a_server_that_survives() {
        let gave = |bytes: u64| StormResult {
            busy: json!({ "bytes": bytes, "seconds": 1 }),
            ..StormResult::default()
        };
        assert!(gave(79).is_behind(&gave(100)).is_some());
        assert!(gave(81).is_behind(&gave(100)).is_none());
        assert!(gave(0).is_behind(&gave(0)).is_none());
        let killed = StormResult {
            lost: Some("killed".into()),
            ..gave(100)
        };
        assert!(gave(1).is_behind(&killed).is_none());
    }
}
