//! `cargo xtask bench backup`: measures how a continuous backup affects puts on a three-member cluster.
//!
//! Two node-bin clusters run alternately. The leader of one writes an encrypted backup to a directory. The leader is
//! the busiest member, so this is the worst case.

use anyhow::Result;

use super::{
    clients::Clients,
    measurement::Kind,
    report::Report,
    requests::{MANY_CLIENTS, ONE_CLIENT, run_requests},
    rounds::{Binaries, Case, multi_round, run_round},
};
use crate::{
    cluster::Cluster,
    steps::{move_leader, wait_backed_up},
    workspace,
};

const CASES: [Case; 2] = [
    multi_round("put, 1 client", |server| {
        run_requests(server, "put", ONE_CLIENT)
    }),
    multi_round("put, 1000 clients", |server| {
        run_requests(server, "put", MANY_CLIENTS)
    }),
];
/// The number of pairs of rounds. Each pair has one round with the backup and one without.
const ROUND_PAIRS: usize = 7;

/// Runs the benchmark.
pub fn bench(binaries: &Binaries, report: &mut Report) -> Result<()> {
    let server = binaries.server()?;
    let clients = Clients::build()?;
    // Not the system temp directory, which may be in memory.
    let dir = tempfile::tempdir_in(workspace::target_subdir("bench")?)?;
    #[allow(deprecated, reason = "most users have such a key")]
    let recipient = age::x25519::Identity::generate().to_public();
    let mut with_backup = Cluster::new(&[&*server; 3], &[])?;
    with_backup.members[0].extra_flags.extend([
        format!("--backup-url=file://{}", dir.path().display()),
        format!("--backup-recipient={recipient}"),
    ]);
    let mut without_backup = Cluster::new(&[&*server; 3], &[])?;
    without_backup.start_all()?;
    with_backup.run(|with_backup| {
        move_leader(with_backup, 0)?;
        wait_backed_up(with_backup)?;
        for case in &CASES {
            let mut backup_rounds = Vec::new();
            let mut baseline_rounds = Vec::new();
            for _ in 0..ROUND_PAIRS {
                backup_rounds.push(run_round(with_backup, case, None, &clients)?);
                // A backup that does nothing would cost nothing, and one that lags would slow the other cluster.
                wait_backed_up(with_backup)?;
                baseline_rounds.push(run_round(&mut without_backup, case, None, &clients)?);
            }
            // Only the rate has a limit. The per-thread measurements are published for `bench` alone.
            for measurement in backup_rounds.iter_mut().flatten() {
                measurement.kind = match measurement.kind {
                    Kind::Rate => Kind::Rate,
                    Kind::Cost | Kind::NoisyCost => Kind::Plain,
                    Kind::Plain | Kind::Detail => Kind::Detail,
                };
            }
            report.add(case.name, &backup_rounds, &baseline_rounds);
        }
        Ok(())
    })
}
