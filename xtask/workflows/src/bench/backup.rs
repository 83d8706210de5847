//! `cargo xtask bench backup`: what a continuous backup costs the puts of three members.
//!
//! Two clusters of our server take turns. The leader of one sends an encrypted backup to a folder. It is the busiest member,
//! so that is the worst place for the sender.

use anyhow::Result;

use super::{
    calls::{MANY, calls},
    clients::Clients,
    figure::Kind,
    report::Report,
    rounds::{Case, Programs, round, rounds},
};
use crate::{
    cluster::Cluster,
    steps::{move_leader, wait_backed_up},
    workspace,
};

const CASES: [Case; 2] = [
    rounds("put, 1 client", |server| calls(server, "put", (1, 1))),
    rounds("put, 1000 clients", |server| calls(server, "put", MANY)),
];
/// Number of pairs of rounds: one with the backup, and one without.
const PAIRS: usize = 7;

/// Runs the workflow.
pub fn bench(programs: &Programs, report: &mut Report) -> Result<()> {
    let server = programs.server()?;
    let clients = Clients::build()?;
    // Not the system's folder for temporary files, which may be in memory.
    let dir = tempfile::tempdir_in(workspace::folder("bench")?)?;
    #[allow(deprecated, reason = "most users have such a key")]
    let recipient = age::x25519::Identity::generate().to_public();
    let mut with = Cluster::new(&[&*server; 3], &[])?;
    with.members[0].extra.extend([
        format!("--backup-url=file://{}", dir.path().display()),
        format!("--backup-recipient={recipient}"),
    ]);
    let mut without = Cluster::new(&[&*server; 3], &[])?;
    without.start_all()?;
    with.run(|with| {
        move_leader(with, 0)?;
        wait_backed_up(with)?;
        for case in &CASES {
            let mut ours = Vec::new();
            let mut theirs = Vec::new();
            for _ in 0..PAIRS {
                ours.push(round(with, case, None, &clients)?);
                // A backup that does nothing would cost nothing, and one that lags would slow the other cluster.
                wait_backed_up(with)?;
                theirs.push(round(&mut without, case, None, &clients)?);
            }
            // Only the rate has a limit. The per-thread figures are published for `bench` alone.
            for figure in ours.iter_mut().flatten() {
                figure.kind = match figure.kind {
                    Kind::Rate => Kind::Rate,
                    Kind::Cost | Kind::NoisyCost => Kind::Plain,
                    Kind::Plain | Kind::Detail => Kind::Detail,
                };
            }
            report.add(case.name, &ours, &theirs);
        }
        Ok(())
    })
}
