//! Judges what the healthy clients of a mix saw at our server, with Go's as the oracle.

use std::{collections::BTreeMap, fmt};

/// The memory limit of a limited mix. The member and the proxy have one each.
pub const LIMIT_BYTES: u64 = 256 << 20;
/// A mix is judged if Go's member and proxy each stay below this: with a limit, and without one.
const JUDGED_LIMITED_MB: f64 = (LIMIT_BYTES / 2) as f64 / 1e6;
const JUDGED_MB: f64 = 1000.0;
/// A client may wait twice as long as at Go's server, plus this.
const SLACK_SECONDS: f64 = 1.0;
/// The same for `--short`, whose server may be unoptimised and whose machine may be busy.
const SHORT_SLACK_SECONDS: f64 = 10.0;

/// The result of a mix at one server.
#[derive(Default)]
pub struct MixResult {
    /// The healthy clients, by their names.
    pub clients: BTreeMap<String, Figures>,
    /// Peaks of memory.
    pub member_mb: f64,
    pub proxy_mb: f64,
    /// Why the member or the proxy is not healthy after the mix.
    pub lost: Option<String>,
}

/// What one healthy client saw.
pub struct Figures {
    pub errors: u64,
    pub first_error: String,
    /// Its longest wait.
    pub seconds: f64,
}

/// The result of one run of a mix at both servers, with its reason.
#[derive(Debug)]
pub enum MixVerdict {
    Passed(String),
    /// Go's server needed too much memory to be the oracle. Ours has survived.
    NotJudged(String),
    /// Failed on time alone.
    Slower(String),
    Failed(String),
}

pub fn judge(ours: &MixResult, go: &MixResult, is_limited: bool, is_short: bool) -> MixVerdict {
    if let Some(why) = &ours.lost {
        return MixVerdict::Failed(format!("ours has not survived: {why}"));
    }
    if let Some(why) = &go.lost {
        return MixVerdict::NotJudged(format!("Go's has not survived: {why}"));
    }
    let memory = format!("{:.0} MB, Go's {:.0} MB", ours.peak_mb(), go.peak_mb());
    if go.peak_mb()
        >= if is_limited {
            JUDGED_LIMITED_MB
        } else {
            JUDGED_MB
        }
    {
        return MixVerdict::NotJudged(memory);
    }
    let slack = if is_short {
        SHORT_SLACK_SECONDS
    } else {
        SLACK_SECONDS
    };
    let mut failing = Vec::new();
    let mut slower = Vec::new();
    let mut closest = 0.0_f64;
    for (name, own, theirs) in pairs(ours, go) {
        let allowed = 2.0 * theirs.seconds + slack;
        if own.errors > theirs.errors {
            failing.push(name);
        } else if own.errors == theirs.errors {
            // With more errors, Go's client may have given up early.
            closest = closest.max(own.seconds / allowed);
            slower.extend((own.seconds > allowed).then_some(name));
        }
    }
    // A client that fails at Go's server is a weak oracle, so the user should know.
    let go_errors = match go.clients.values().map(|figures| figures.errors).sum() {
        0_u64 => String::new(),
        errors => format!(" and {errors} errors"),
    };
    if !failing.is_empty() {
        MixVerdict::Failed(format!("more errors for {}", failing.join(", ")))
    } else if !slower.is_empty() {
        MixVerdict::Slower(format!("longer waits for {}", slower.join(", ")))
    } else {
        MixVerdict::Passed(format!(
            "{:.0} % of the allowed wait, {memory}{go_errors}",
            closest * 100.0
        ))
    }
}

/// The figures of both servers, with a line for each client.
pub fn table(ours: &MixResult, go: &MixResult) -> String {
    let line = |name: &str, own: String, theirs: String| format!("  {name:<48} {own:<22} {theirs}");
    let memory = |seen: &MixResult| format!("{:.0} MB, {:.0} MB", seen.member_mb, seen.proxy_mb);
    let mut lines = vec![
        line("", "ours".into(), "Go's".into()),
        line(
            "peak of the member and of the proxy",
            memory(ours),
            memory(go),
        ),
    ];
    for (name, own, theirs) in pairs(ours, go) {
        lines.push(line(name, own.to_string(), theirs.to_string()));
        for (server, figures) in [("ours", own), ("Go's", theirs)] {
            if figures.errors > 0 {
                lines.push(format!(
                    "    first error at {server}: {}",
                    figures.first_error
                ));
            }
        }
    }
    lines.join("\n")
}

/// The clients that ran at both servers. A client is missing only after an error of another one.
fn pairs<'a>(
    ours: &'a MixResult,
    go: &'a MixResult,
) -> impl Iterator<Item = (&'a str, &'a Figures, &'a Figures)> {
    let clients = ours.clients.iter();
    clients.filter_map(|(name, own)| Some((&**name, own, go.clients.get(name)?)))
}

impl MixResult {
    fn peak_mb(&self) -> f64 {
        self.member_mb.max(self.proxy_mb)
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        write!(out, "{:.2} s", self.seconds)?;
        match self.errors {
            0 => Ok(()),
            errors => write!(out, ", errors: {errors}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{MixVerdict::*, *};

    /// A run whose clients have these errors and waits.
    fn seen(clients: &[(u64, f64)]) -> MixResult {
        let client = |(at, &(errors, seconds)): (usize, _)| {
            let first_error = String::new();
            (
                at.to_string(),
                Figures {
                    errors,
                    first_error,
                    seconds,
                },
            )
        };
        MixResult {
            clients: clients.iter().enumerate().map(client).collect(),
            ..MixResult::default()
        }
    }

    fn verdict(ours: &[(u64, f64)], go: &[(u64, f64)]) -> MixVerdict {
        judge(&seen(ours), &seen(go), false, false)
    }

    #[test]
    fn each_client_may_wait_twice_as_long_plus_a_second() {
        assert!(matches!(verdict(&[(0, 5.0)], &[(0, 2.0)]), Passed(_)));
        assert!(matches!(verdict(&[(0, 5.1)], &[(0, 2.0)]), Slower(_)));
        let go = [(0, 2.0), (0, 0.1)];
        assert!(matches!(verdict(&[(0, 2.0), (0, 2.0)], &go), Slower(_)));
    }

    #[test]
    fn more_errors_fail_whatever_the_waits_are() {
        let go = [(0, 1.0), (1, 1.0)];
        assert!(matches!(verdict(&[(0, 1.0), (1, 1.0)], &go), Passed(_)));
        assert!(matches!(verdict(&[(1, 1.0), (0, 1.0)], &go), Failed(_)));
        assert!(matches!(verdict(&[(0, 9.0), (2, 1.0)], &go), Failed(_)));
    }

    #[test]
    fn a_success_is_not_timed_against_an_error() {
        assert!(matches!(verdict(&[(0, 3.0)], &[(1, 0.1)]), Passed(_)));
    }

    #[test]
    fn a_short_run_judges_errors_and_only_long_waits() {
        let short = |own| judge(&seen(&[own]), &seen(&[(0, 1.0)]), false, true);
        assert!(matches!(short((0, 12.0)), Passed(_)));
        assert!(matches!(short((0, 12.1)), Slower(_)));
        assert!(matches!(short((1, 1.0)), Failed(_)));
    }

    #[test]
    fn the_memory_of_gos_member_and_proxy_decides_what_is_judged() {
        for (member_mb, proxy_mb, is_limited, is_judged) in [
            (134.0, 134.0, true, true),
            (135.0, 0.0, true, false),
            (50.0, 135.0, true, false),
            (999.0, 0.0, false, true),
            (1000.0, 0.0, false, false),
        ] {
            let go = MixResult {
                member_mb,
                proxy_mb,
                ..seen(&[(0, 1.0)])
            };
            let verdict = judge(&seen(&[(1, 1.0)]), &go, is_limited, false);
            assert_eq!(matches!(verdict, Failed(_)), is_judged, "{verdict:?}");
            assert_eq!(matches!(verdict, NotJudged(_)), !is_judged, "{verdict:?}");
        }
    }

    #[test]
    fn ours_must_survive_a_mix_that_is_not_judged() {
        let mut ours = seen(&[]);
        let mut go = seen(&[]);
        ours.lost = Some("n0 has ended".into());
        go.member_mb = 2000.0;
        assert!(matches!(judge(&ours, &go, true, false), Failed(_)));
    }
}
