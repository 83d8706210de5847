//! Evaluates what the well-behaved clients of a mix observed against node-bin, using etcd as the oracle.

use std::{collections::BTreeMap, fmt};

/// The memory limit of a limited mix. The member and the proxy have one each.
pub const LIMIT_BYTES: u64 = 256 << 20;
/// A mix is evaluated only if etcd's member and proxy each stay below this much memory, with and without a limit
/// respectively.
const MAX_ETCD_MB_WITH_LIMIT: f64 = (LIMIT_BYTES / 2) as f64 / 1e6;
const MAX_ETCD_MB_WITHOUT_LIMIT: f64 = 1000.0;
/// A client may wait twice as long as it does with etcd, plus this margin.
const SLACK_SECONDS: f64 = 1.0;
/// The margin for `--short`, where the server may be unoptimised and the machine may be busy.
const SHORT_SLACK_SECONDS: f64 = 10.0;

/// The result of running a mix against one server.
#[derive(Default)]
pub struct MixResult {
    /// Statistics of the well-behaved clients, keyed by name.
    pub clients: BTreeMap<String, ClientStats>,
    /// Peak memory usage.
    pub member_mb: f64,
    pub proxy_mb: f64,
    /// Why the member or the proxy is not healthy after the mix.
    pub health_error: Option<String>,
}

/// Statistics of one well-behaved client.
pub struct ClientStats {
    pub errors: u64,
    pub first_error: String,
    /// The client's longest wait.
    pub max_wait_seconds: f64,
}

/// The outcome of running a mix once against both servers, with the reason.
#[derive(Debug)]
pub enum MixVerdict {
    Passed(String),
    /// etcd needed too much memory to serve as the oracle. node-bin survived.
    Inconclusive(String),
    /// Failed only because of latency.
    Slower(String),
    Failed(String),
}

pub fn evaluate(
    node_bin: &MixResult,
    etcd: &MixResult,
    is_limited: bool,
    is_short: bool,
) -> MixVerdict {
    if let Some(reason) = &node_bin.health_error {
        return MixVerdict::Failed(format!("ours has not survived: {reason}"));
    }
    if let Some(reason) = &etcd.health_error {
        return MixVerdict::Inconclusive(format!("Go's has not survived: {reason}"));
    }
    let memory = format!(
        "{:.0} MB, Go's {:.0} MB",
        node_bin.peak_mb(),
        etcd.peak_mb()
    );
    if etcd.peak_mb()
        >= if is_limited {
            MAX_ETCD_MB_WITH_LIMIT
        } else {
            MAX_ETCD_MB_WITHOUT_LIMIT
        }
    {
        return MixVerdict::Inconclusive(memory);
    }
    let slack = if is_short {
        SHORT_SLACK_SECONDS
    } else {
        SLACK_SECONDS
    };
    let mut failing_clients = Vec::new();
    let mut slower_clients = Vec::new();
    let mut max_wait_ratio = 0.0_f64;
    for (name, node_bin_stats, etcd_stats) in paired_clients(node_bin, etcd) {
        let allowed_wait = 2.0 * etcd_stats.max_wait_seconds + slack;
        if node_bin_stats.errors > etcd_stats.errors {
            failing_clients.push(name);
        } else if node_bin_stats.errors == etcd_stats.errors {
            // If etcd's client had more errors, it may have given up early.
            max_wait_ratio = max_wait_ratio.max(node_bin_stats.max_wait_seconds / allowed_wait);
            slower_clients.extend((node_bin_stats.max_wait_seconds > allowed_wait).then_some(name));
        }
    }
    // A client that fails against etcd is a weak oracle, so tell the user.
    let etcd_errors = match etcd.clients.values().map(|stats| stats.errors).sum() {
        0_u64 => String::new(),
        errors => format!(" and {errors} errors"),
    };
    if !failing_clients.is_empty() {
        MixVerdict::Failed(format!("more errors for {}", failing_clients.join(", ")))
    } else if !slower_clients.is_empty() {
        MixVerdict::Slower(format!("longer waits for {}", slower_clients.join(", ")))
    } else {
        MixVerdict::Passed(format!(
            "{:.0} % of the allowed wait, {memory}{etcd_errors}",
            max_wait_ratio * 100.0
        ))
    }
}

/// Formats the statistics of both servers, with one line per client.
pub fn table(node_bin: &MixResult, etcd: &MixResult) -> String {
    let line = |name: &str, node_bin_cell: String, etcd_cell: String| {
        format!("  {name:<48} {node_bin_cell:<22} {etcd_cell}")
    };
    let memory =
        |result: &MixResult| format!("{:.0} MB, {:.0} MB", result.member_mb, result.proxy_mb);
    let mut lines = vec![
        line("", "ours".into(), "Go's".into()),
        line(
            "peak of the member and of the proxy",
            memory(node_bin),
            memory(etcd),
        ),
    ];
    for (name, node_bin_stats, etcd_stats) in paired_clients(node_bin, etcd) {
        lines.push(line(
            name,
            node_bin_stats.to_string(),
            etcd_stats.to_string(),
        ));
        for (server, stats) in [("ours", node_bin_stats), ("Go's", etcd_stats)] {
            if stats.errors > 0 {
                lines.push(format!(
                    "    first error at {server}: {}",
                    stats.first_error
                ));
            }
        }
    }
    lines.join("\n")
}

/// The clients that ran against both servers. A client is missing only if another client failed.
fn paired_clients<'a>(
    node_bin: &'a MixResult,
    etcd: &'a MixResult,
) -> impl Iterator<Item = (&'a str, &'a ClientStats, &'a ClientStats)> {
    let clients = node_bin.clients.iter();
    clients.filter_map(|(name, node_bin_stats)| {
        Some((&**name, node_bin_stats, etcd.clients.get(name)?))
    })
}

impl MixResult {
    fn peak_mb(&self) -> f64 {
        self.member_mb.max(self.proxy_mb)
    }
}

impl fmt::Display for ClientStats {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{:.2} s", self.max_wait_seconds)?;
        match self.errors {
            0 => Ok(()),
            errors => write!(f, ", errors: {errors}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{MixVerdict::*, *};

    /// A result whose clients have the given error counts and waits.
    fn result_with(clients: &[(u64, f64)]) -> MixResult {
        let client = |(index, &(errors, seconds)): (usize, _)| {
            let first_error = String::new();
            (
                index.to_string(),
                ClientStats {
                    errors,
                    first_error,
                    max_wait_seconds: seconds,
                },
            )
        };
        MixResult {
            clients: clients.iter().enumerate().map(client).collect(),
            ..MixResult::default()
        }
    }

    fn verdict(node_bin: &[(u64, f64)], etcd: &[(u64, f64)]) -> MixVerdict {
        evaluate(&result_with(node_bin), &result_with(etcd), false, false)
    }

    #[test]
    fn client_latency_may_be_at_most_twice_that_of_etcd_plus_one_second() {
        assert_matches!(verdict(&[(0, 5.0)], &[(0, 2.0)]), Passed(_));
        assert_matches!(verdict(&[(0, 5.1)], &[(0, 2.0)]), Slower(_));
        let etcd = [(0, 2.0), (0, 0.1)];
        assert_matches!(verdict(&[(0, 2.0), (0, 2.0)], &etcd), Slower(_));
    }

    #[test]
    fn more_errors_than_etcd_fail_the_comparison_regardless_of_latency() {
        let etcd = [(0, 1.0), (1, 1.0)];
        assert_matches!(verdict(&[(0, 1.0), (1, 1.0)], &etcd), Passed(_));
        assert_matches!(verdict(&[(1, 1.0), (0, 1.0)], &etcd), Failed(_));
        assert_matches!(verdict(&[(0, 9.0), (2, 1.0)], &etcd), Failed(_));
    }

    #[test]
    fn latency_is_not_compared_when_etcd_has_more_errors() {
        assert_matches!(verdict(&[(0, 3.0)], &[(1, 0.1)]), Passed(_));
    }

    #[test]
    fn a_short_run_fails_only_on_errors_and_long_waits() {
        let short_verdict = |client| {
            evaluate(
                &result_with(&[client]),
                &result_with(&[(0, 1.0)]),
                false,
                true,
            )
        };
        assert_matches!(short_verdict((0, 12.0)), Passed(_));
        assert_matches!(short_verdict((0, 12.1)), Slower(_));
        assert_matches!(short_verdict((1, 1.0)), Failed(_));
    }

    #[test]
    fn high_etcd_memory_usage_makes_the_comparison_inconclusive() {
        for (member_mb, proxy_mb, is_limited, is_conclusive) in [
            (134.0, 134.0, true, true),
            (135.0, 0.0, true, false),
            (50.0, 135.0, true, false),
            (999.0, 0.0, false, true),
            (1000.0, 0.0, false, false),
        ] {
            let etcd = MixResult {
                member_mb,
                proxy_mb,
                ..result_with(&[(0, 1.0)])
            };
            let verdict = evaluate(&result_with(&[(1, 1.0)]), &etcd, is_limited, false);
            assert_eq!(matches!(verdict, Failed(_)), is_conclusive, "{verdict:?}");
            assert_eq!(
                matches!(verdict, Inconclusive(_)),
                !is_conclusive,
                "{verdict:?}"
            );
        }
    }

    #[test]
    fn a_node_bin_crash_fails_even_an_inconclusive_comparison() {
        let mut node_bin = result_with(&[]);
        let mut etcd = result_with(&[]);
        node_bin.health_error = Some("n0 has ended".into());
        etcd.member_mb = 2000.0;
        assert_matches!(evaluate(&node_bin, &etcd, true, false), Failed(_));
    }
}
