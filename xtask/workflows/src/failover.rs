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
/// Delay between a client's operations.
const THINK_TIME: Duration = Duration::from_millis(5);
/// Limit for the median write gap with three members.
const MAX_MEDIAN_GAP: Duration = Duration::from_millis(100);
/// Limit for the 90th percentile of the write gaps.
const MAX_P90_GAP: Duration = Duration::from_millis(250);
/// Maximum duration of one operation, including retries.
const MAX_OPERATION_TIME: Duration = Duration::from_secs(10);
/// Time from a kill to the restart, and from the recovery to the next kill.
const STEP_DELAY: Duration = Duration::from_millis(1500);

/// Runs the workflow.
pub fn failover() -> Result<()> {
    let server = workspace::build_server()?;
    let clusters = [(3, false, MAX_MEDIAN_GAP), (5, true, MAX_P90_GAP)];
    let results = clusters
        .map(|(members, has_tls, max_median)| measure(&server, members, has_tls, max_median));
    results.into_iter().collect()
}

fn measure(server: &Path, members: usize, has_tls: bool, max_median: Duration) -> Result<()> {
    println!(
        "{members} members{}:",
        if has_tls { " with peer TLS" } else { "" }
    );
    let mut cluster = Cluster::new(&vec![server; members], &[])?;
    let cert_dir = crate::tempdir()?;
    if has_tls {
        let certificates = Certificates::new(cert_dir.path())?;
        for member in &mut cluster.members {
            certificates.enable_peer_tls(member);
        }
    }
    cluster.run(|cluster| {
        let load = Load::start(&cluster.endpoints(), WORKERS, THINK_TIME, 1)?;
        let mut kills = Vec::new();
        for round in 0..KILLS {
            if round % 10 == 0 {
                eprintln!("{round} of {KILLS} leaders killed");
            }
            sleep(STEP_DELAY);
            let leader = cluster.leader()?;
            kills.push(Instant::now());
            cluster.members[leader].kill();
            sleep(STEP_DELAY);
            cluster.start(leader)?;
            cluster.wait_healthy()?;
        }
        check_write_gaps(
            &block_on(load.finish())?,
            &kills,
            Instant::now(),
            max_median,
        )
    })
}

fn check_write_gaps(
    report: &Report,
    kills: &[Instant],
    end_time: Instant,
    max_median: Duration,
) -> Result<()> {
    // The last gap lasts until the end if writes never recover.
    let mut acknowledged = report.acknowledged_at.clone();
    acknowledged.push(end_time);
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
        report.max_latency.as_secs_f64(),
    );
    if report.max_latency > MAX_OPERATION_TIME {
        bail!(
            "an operation took {:?}, more than {MAX_OPERATION_TIME:?}",
            report.max_latency
        );
    }
    if median > max_median {
        bail!("the median write gap is {median:?}, more than {max_median:?}");
    }
    if p90 > MAX_P90_GAP {
        bail!("the 90th percentile of the write gaps is {p90:?}, more than {MAX_P90_GAP:?}");
    }
    Ok(())
}

/// The longest interval without an acknowledgement that starts before the killed member is restarted.
fn gap_after(acknowledged: &[Instant], kill: Instant) -> Duration {
    let window = kill..kill + STEP_DELAY;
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
    fn writes_that_never_resume_count_as_a_gap() {
        let start = Instant::now();
        let report = Report {
            acknowledged_at: vec![start, start + Duration::from_millis(900)],
            ..Report::default()
        };
        let kill = start + Duration::from_secs(1);
        let end_time = start + Duration::from_secs(6);
        let error = format!(
            "{:#}",
            check_write_gaps(&report, &[kill], end_time, MAX_MEDIAN_GAP).unwrap_err()
        );
        assert!(error.contains("the median write gap is 5.1s"), "{error}");
    }

    #[test]
    fn the_write_gap_is_the_longest_pause_between_acknowledgements_around_a_kill() {
        let start = Instant::now();
        let at_ms = |ms| start + Duration::from_millis(ms);
        let acknowledged = [
            at_ms(0),
            at_ms(900),
            at_ms(1000),
            at_ms(2200),
            at_ms(2300),
            at_ms(9000),
        ];
        assert_eq!(
            gap_after(&acknowledged, at_ms(1100)),
            Duration::from_millis(6700)
        );
        assert_eq!(
            gap_after(&acknowledged[..5], at_ms(1100)),
            Duration::from_millis(1200)
        );
    }
}
