//! `cargo xtask failover`: measures how long writes stop when the leader is killed.

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

use crate::{
    certificates::Certificates,
    client::block_on,
    cluster::Cluster,
    load::{Load, Report},
    workspace,
};

/// Number of kills in each cluster.
const KILLS: usize = 50;
/// Concurrent clients.
const WORKERS: usize = 16;
/// Pause of a client between two operations.
const THINK_TIME: Duration = Duration::from_millis(5);
/// Limit for the median write gap with three members.
const MEDIAN_MAX: Duration = Duration::from_millis(100);
/// Limit for the 90th percentile of the write gaps.
const P90_MAX: Duration = Duration::from_millis(250);
/// Longest time for one operation, retries included.
const OPERATION_MAX: Duration = Duration::from_secs(10);
/// Time from a kill to the restart, and from the recovery to the next kill.
const PAUSE: Duration = Duration::from_millis(1500);

/// Runs the workflow.
pub fn failover() -> Result<()> {
    let server = workspace::build_server()?;
    let clusters = [(3, false, MEDIAN_MAX), (5, true, P90_MAX)];
    let results = clusters
        .map(|(members, has_tls, median_max)| measure(&server, members, has_tls, median_max));
    results.into_iter().collect()
}

fn measure(server: &Path, members: usize, has_tls: bool, median_max: Duration) -> Result<()> {
    println!(
        "{members} members{}:",
        if has_tls { " with peer TLS" } else { "" }
    );
    let mut cluster = Cluster::new(&vec![server; members], &[])?;
    let files = crate::tempdir()?;
    if has_tls {
        let certificates = Certificates::new(files.path())?;
        for member in &mut cluster.members {
            certificates.give_to(member);
        }
    }
    cluster.run(|cluster| {
        let load = Load::start(&cluster.endpoints(), WORKERS, THINK_TIME, 1)?;
        let mut kills = Vec::new();
        for done in 0..KILLS {
            if done % 10 == 0 {
                eprintln!("{done} of {KILLS} leaders killed");
            }
            sleep(PAUSE);
            let leader = cluster.leader()?;
            kills.push(Instant::now());
            cluster.members[leader].kill();
            sleep(PAUSE);
            cluster.start(leader)?;
            cluster.wait_healthy()?;
        }
        judge(
            &block_on(load.finish())?,
            &kills,
            Instant::now(),
            median_max,
        )
    })
}

fn judge(report: &Report, kills: &[Instant], ended: Instant, median_max: Duration) -> Result<()> {
    // The last gap lasts until the end if writes never recover.
    let mut acknowledged = report.acknowledged_at.clone();
    acknowledged.push(ended);
    let gaps = kills.iter().map(|kill| gap_after(&acknowledged, *kill));
    let mut gaps: Vec<Duration> = gaps.collect();
    gaps.sort_unstable();
    let median = gaps[gaps.len() / 2];
    let p90 = gaps[(gaps.len() * 9).div_ceil(10) - 1];
    println!(
        "{} operations, {KILLS} leader kills: write gap median {} ms, 90th percentile {} ms, all {:?} ms; slowest operation {:.2} s",
        report.acknowledged_at.len(),
        median.as_millis(),
        p90.as_millis(),
        gaps.iter().map(Duration::as_millis).collect::<Vec<_>>(),
        report.slowest.as_secs_f64(),
    );
    if report.slowest > OPERATION_MAX {
        bail!(
            "an operation took {:?}, more than {OPERATION_MAX:?}",
            report.slowest
        );
    }
    if median > median_max {
        bail!("the median write gap is {median:?}, more than {median_max:?}");
    }
    if p90 > P90_MAX {
        bail!("the 90th percentile of the write gaps is {p90:?}, more than {P90_MAX:?}");
    }
    Ok(())
}

/// The longest time without an acknowledgement that begins before the killed member is restarted.
fn gap_after(acknowledged: &[Instant], kill: Instant) -> Duration {
    let window = kill..kill + PAUSE;
    acknowledged
        .windows(2)
        .filter(|pair| pair[1] >= window.start && pair[0] < window.end)
        .map(|pair| pair[1] - pair[0])
        .max()
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_that_never_come_back_are_a_gap() {
        let start = Instant::now();
        let report = Report {
            acknowledged_at: vec![start, start + Duration::from_millis(900)],
            ..Report::default()
        };
        let kill = start + Duration::from_secs(1);
        let ended = start + Duration::from_secs(6);
        let error = format!(
            "{:#}",
            judge(&report, &[kill], ended, MEDIAN_MAX).unwrap_err()
        );
        assert!(error.contains("the median write gap is 5.1s"), "{error}");
    }

    #[test]
    fn the_longest_pause_around_the_kill_counts() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let acknowledged = [at(0), at(900), at(1000), at(2200), at(2300), at(9000)];
        assert_eq!(
            gap_after(&acknowledged, at(1100)),
            Duration::from_millis(6700)
        );
        assert_eq!(
            gap_after(&acknowledged[..5], at(1100)),
            Duration::from_millis(1200)
        );
    }
}
