//! `cargo xtask bench backup`: what a continuous backup costs the puts of three members.
//!
//! Two clusters of our server take turns. The leader of one sends an encrypted backup to a folder. It is the busiest member,
//! so that is the worst place for the sender.

use serde_json::Value;

use super::{
    calls::{MANY, calls},
    clients::Clients,
    rounds::{Case, Programs, report, round, rounds},
};
use crate::{
    cluster::Cluster,
    steps::{move_leader, wait_backed_up},
    workspace::{self, Outcome},
};

const CASES: [Case; 2] = [
    rounds("put, 1 client", |server| calls(server, "put", (1, 1))),
    rounds("put, 1000 clients", |server| calls(server, "put", MANY)),
];
/// Number of pairs of rounds: one with the backup, and one without.
const PAIRS: usize = 7;
/// The least rate with the backup, relative to that without.
const SHARE_MIN: f64 = 0.9;

/// Runs the workflow.
pub fn bench(programs: &Programs) -> Outcome<Vec<Value>> {
    let (server, clients) = (programs.server()?, Clients::build()?);
    // Not the system's folder for temporary files, which may be in memory.
    let dir =
        tempfile::tempdir_in(workspace::folder("bench")?).map_err(|error| error.to_string())?;
    #[allow(deprecated, reason = "most users have such a key")]
    let recipient = age::x25519::Identity::generate().to_public();
    let mut with = Cluster::new(&[&*server; 3], &[])?;
    with.members[0].extra.extend([
        format!("--backup-url=file://{}", dir.path().display()),
        format!("--backup-recipient={recipient}"),
    ]);
    let mut without = Cluster::new(&[&*server; 3], &[])?;
    without.start_all()?;
    let (mut results, mut slow) = (Vec::new(), Vec::new());
    with.run(|with| {
        move_leader(with, 0)?;
        wait_backed_up(with)?;
        for case in &CASES {
            let (mut ours, mut theirs, mut shares) = (Vec::new(), Vec::new(), Vec::new());
            for pair in 0..PAIRS {
                ours.push(round(with, case, None, &clients)?);
                // A backup that does nothing would cost nothing, and one that lags would slow the other cluster.
                wait_backed_up(with)?;
                theirs.push(round(&mut without, case, None, &clients)?);
                // The first figure is the rate.
                shares.push(ours[pair][0].1 / theirs[pair][0].1);
            }
            results.push(report(case.name, &ours, "without", &theirs));
            if is_too_slow(&shares) {
                slow.push(format!("{}: {shares:.2?}", case.name));
            }
        }
        Ok(())
    })?;
    match slow.is_empty() {
        true => Ok(results),
        false => Err(format!(
            "with a backup, puts keep less than {SHARE_MIN} of their rate:\n{}",
            slow.join("\n")
        )),
    }
}

/// A sign test: one pair can differ by more than the limit allows, but noise rarely puts all but one below it.
fn is_too_slow(shares: &[f64]) -> bool {
    shares.iter().filter(|share| **share >= SHARE_MIN).count() <= 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_steady_loss_is_too_slow() {
        assert!(is_too_slow(&[0.8, 0.89, 0.85, 1.2, 0.7, 0.88, 0.8]));
        assert!(!is_too_slow(&[0.8, 0.95, 0.85, 1.2, 0.7, 0.88, 0.8]));
    }
}
