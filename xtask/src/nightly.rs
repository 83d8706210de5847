//! `cargo xtask nightly`: runs the correctness checks that CI does not, and prints a table of their latest results.

mod jobs;

use std::{collections::BTreeSet, env, path::PathBuf, thread};

use anyhow::{Context, Result, anyhow, ensure};
use xtask::{
    cli,
    outcome::Outcome,
    series::{RunRecord, Series, select, short_hash},
    workspace,
};

/// Runs the jobs that have not passed yet, or those that match the filter. Continues after a failure.
pub fn nightly(cli::Nightly { text, long, server }: cli::Nightly) -> Result<()> {
    ensure!(
        !workspace::uses_test_builds(),
        "its results are about an optimised server, so unset SERVER_PROFILE"
    );
    let (stages, dir) = if long {
        (
            jobs::LONG,
            concat!("nightly/long-", env!("CARGO_PKG_VERSION")),
        )
    } else {
        (jobs::GATE, "nightly/gate")
    };
    let server = server.or(env::var_os(workspace::SERVER_VARIABLE).map(PathBuf::from));
    let server = server.map(|path| workspace::resolve_server_binary(Some(path)));
    let server = server.transpose()?;
    let server_hash = server.as_deref().map(short_hash).transpose()?;
    let series = Series::open(dir)?;
    let names = stages.concat().concat();
    let is_valid_pass = |record: RunRecord| {
        let is_current = record.commit.is_some() && record.commit == series.commit;
        record.outcome == Outcome::Passed
            && record.server_hash == server_hash
            && (long || is_current)
    };
    let mut pending = BTreeSet::from_iter(select(&names, text.as_deref().unwrap_or_default())?);
    pending.retain(|name| text.is_some() || !series.result(name).is_some_and(is_valid_pass));

    workspace::build("workflows")?;
    if pending.len() > 1 && server.is_none() {
        // Otherwise one job would build the server while the others wait for it with no output.
        workspace::build_server()?;
    }
    let seed = commit_seed()?;
    let run = |name: &&str| {
        let line = command_line(name, series.result(name), seed);
        let has_low_priority = jobs::CPU_BOUND.contains(name);
        series.run_as(name, &line, has_low_priority, server.as_deref())
    };
    for queues in stages {
        let run_queue = |queue: &[&str]| {
            queue
                .iter()
                .filter(|name| pending.contains(*name))
                .try_for_each(run)
        };
        thread::scope(|scope| {
            let queues =
                Vec::from_iter(queues.iter().map(|queue| scope.spawn(|| run_queue(queue))));
            queues
                .into_iter()
                .try_for_each(|queue| queue.join().map_err(|_| anyhow!("a row has panicked"))?)
        })?;
    }
    series.summarize(&names)
}

/// Derives a seed from the commit hash, so that each commit tries new seeds and samples. CI uses the first digits of
/// the hash, so this uses the next ones.
fn commit_seed() -> Result<u64> {
    let hash = workspace::output_of(&mut workspace::command("git rev-parse HEAD"))?;
    let digits = hash.get(8..16).context("git has printed no hash")?;
    Ok(u64::from_str_radix(digits, 16)?)
}

/// Substitutes the seed into a job's command line. A failed job keeps its previous seed, because otherwise the next
/// commit would hide the failure.
fn command_line(job: &str, last_run: Option<RunRecord>, seed: u64) -> String {
    if let Some(failed_run) = last_run.filter(|last| last.outcome != Outcome::Passed) {
        return failed_run.command_line;
    }
    let mut bits = seed;
    let expand_word =
        |expand_word: &str| match expand_word.strip_prefix("SEED+").map(str::parse::<u64>) {
            Some(Ok(count)) => format!("{seed}..{}", seed + count),
            _ => match expand_word.split_once('|') {
                Some((left, right)) => {
                    bits /= 2;
                    [left, right][bits as usize % 2].into()
                }
                None => expand_word.replace("SEED", &seed.to_string()),
            },
        };
    Vec::from_iter(job.split(' ').map(expand_word)).join(" ")
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn every_job_is_a_valid_command_line() {
        for job in [jobs::GATE, jobs::LONG].concat().concat().concat() {
            let line = command_line(job, None, 7);
            let parsed = cli::parse(&Vec::from_iter(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn default_jobs_include_every_interop_part() {
        let gate = jobs::GATE.concat().concat();
        for part in cli::InteropPart::value_variants() {
            let job = format!("interop {part:?}").to_lowercase();
            assert!(
                gate.iter().any(|gate_job| gate_job.starts_with(&job)),
                "{job}"
            );
        }
    }

    #[test]
    fn only_a_job_that_passed_gets_a_new_seed() {
        let line = |outcome| {
            let last = RunRecord {
                outcome,
                seconds: 1,
                commit: None,
                server_hash: None,
                command_line: "old".into(),
            };
            command_line("a|b c|d e|f SEED SEED+10", Some(last), 7)
        };
        assert_eq!(line(Outcome::Passed), "b d e 7 7..17");
        assert_eq!(line(Outcome::Failed), "old");
    }
}
