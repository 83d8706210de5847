//! `cargo xtask nightly`: runs the checks of correctness that CI lacks, and prints a table of their last results.

mod rows;

use std::{collections::BTreeSet, thread};

use anyhow::{Context, Result, anyhow, ensure};
use xtask::{
    cli,
    conclusion::Conclusion,
    series::{Record, Series, select},
    workspace,
};

/// Runs the rows that lack a pass, or those that contain the text. It goes on after a failure.
pub fn nightly(cli::Nightly { text, long }: cli::Nightly) -> Result<()> {
    ensure!(
        !workspace::uses_test_builds(),
        "its results are about an optimised server, so unset SERVER_PROFILE"
    );
    let (stages, folder) = match long {
        true => (
            rows::LONG,
            concat!("nightly/long-", env!("CARGO_PKG_VERSION")),
        ),
        false => (rows::GATE, "nightly/gate"),
    };
    let series = Series::open(folder)?;
    let names = stages.concat().concat();
    let counts = |record: Record| {
        let is_current = record.commit.is_some() && record.commit == series.commit;
        record.conclusion == Conclusion::Passed && (long || is_current)
    };
    let mut due = BTreeSet::from_iter(select(&names, text.as_deref().unwrap_or_default())?);
    due.retain(|name| text.is_some() || !series.result(name).is_some_and(counts));

    workspace::build("workflows")?;
    if due.len() > 1 {
        // Otherwise one row would build, and the others would wait for it in silence.
        workspace::build_server()?;
    }
    let seed = commit_seed()?;
    let run = |name: &&str| {
        let line = command_line(name, series.result(name), seed);
        series.run_as(name, &line, rows::COMPUTING.contains(name))
    };
    for lanes in stages {
        let run_lane = |lane: &[&str]| {
            lane.iter()
                .filter(|name| due.contains(*name))
                .try_for_each(run)
        };
        thread::scope(|scope| {
            let lanes = Vec::from_iter(lanes.iter().map(|lane| scope.spawn(|| run_lane(lane))));
            lanes
                .into_iter()
                .try_for_each(|lane| lane.join().map_err(|_| anyhow!("a row has panicked"))?)
        })?;
    }
    series.conclude(&names)
}

/// Each commit tries new seeds and samples. CI takes the first digits of the hash, so this takes the next ones.
fn commit_seed() -> Result<u64> {
    let hash = workspace::output_of(&mut workspace::command("git rev-parse HEAD"))?;
    let digits = hash.get(8..16).context("git has printed no hash")?;
    Ok(u64::from_str_radix(digits, 16)?)
}

/// Fills in a row's seed. A row that has failed keeps its old one, or the next commit would hide the failure.
fn command_line(row: &str, last: Option<Record>, seed: u64) -> String {
    if let Some(failed) = last.filter(|last| last.conclusion != Conclusion::Passed) {
        return failed.line;
    }
    let mut bits = seed;
    let word = |word: &str| match word.strip_prefix("SEED+").map(str::parse::<u64>) {
        Some(Ok(count)) => format!("{seed}..{}", seed + count),
        _ => match word.split_once('|') {
            Some((one, other)) => {
                bits /= 2;
                [one, other][bits as usize % 2].into()
            }
            None => word.replace("SEED", &seed.to_string()),
        },
    };
    Vec::from_iter(row.split(' ').map(word)).join(" ")
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn every_row_is_a_command() {
        for row in [rows::GATE, rows::LONG].concat().concat().concat() {
            let line = command_line(row, None, 7);
            let parsed = cli::parse(&Vec::from_iter(line.split(' ')));
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }
    }

    #[test]
    fn the_gate_has_every_part_of_interop() {
        let gate = rows::GATE.concat().concat();
        for part in cli::InteropPart::value_variants() {
            let row = format!("interop {part:?}").to_lowercase();
            assert!(gate.iter().any(|any| any.starts_with(&row)), "{row}");
        }
    }

    #[test]
    fn only_a_row_that_has_passed_gets_a_new_seed() {
        let line = |conclusion| {
            let last = Record {
                conclusion,
                seconds: 1,
                commit: None,
                line: "old".into(),
            };
            command_line("a|b c|d e|f SEED SEED+10", Some(last), 7)
        };
        assert_eq!(line(Conclusion::Passed), "b d e 7 7..17");
        assert_eq!(line(Conclusion::Failed), "old");
    }
}
