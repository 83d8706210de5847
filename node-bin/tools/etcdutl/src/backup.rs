//! `backup list|log|export|verify|prune`: commands that operate on the continuous backup written by `--backup-url`.
//!
//! Results go to standard output and progress to standard error. The implementation is in `node_backup`.

mod entries;
mod export;
mod report;
mod times;

use std::{
    env,
    io::{self, BufWriter, IsTerminal, Write},
    ops::ControlFlow,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use node_backup::{
    Archive, BackupError, Comparison, ComparisonResult, HistoryId, Identities, Progress, Verdict,
};
use node_cli::{ToolError, output::ignore_broken_pipe, progress};
use transport_http::net::TcpConnector;

use self::{entries::ListOptions, export::Export, report::Report};
use crate::printer::Format;

/// Why a backup command failed.
#[derive(Debug, thiserror::Error)]
enum CommandError {
    #[error(transparent)]
    Tool(#[from] ToolError),
    /// A backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// An export must select exactly one state.
    #[error("specify exactly one of --before INDEX, --revision REVISION, --at TIME or --end")]
    NoTarget,
    /// This many histories in a backup had errors. The errors have already been printed.
    #[error("{0} of the backup histories failed")]
    HistoriesFailed(usize),
    /// No history of a backup can be exported.
    #[error(
        "the backup has no base snapshot, so nothing can be restored; check the member's log for the cause"
    )]
    NoBase,
}

#[derive(Subcommand)]
#[expect(missing_docs, reason = "clap would use them as help texts")]
pub enum Backup {
    /// Lists the histories in a backup, and the states that can be exported from each
    List(Source),
    /// Prints who changed which keys and when, without the values
    Log {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        log: Log,
    },
    /// Exports the state at one point in a history as a snapshot file
    Export {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        export: Export,
    },
    /// Replays entire histories and checks the result against each base snapshot and the other histories
    Verify {
        #[command(flatten)]
        source: Source,
        /// History to verify, as shown by `backup list`; defaults to all
        history: Option<HistoryId>,
    },
    /// Verifies and compares the histories, then deletes objects needed only for states outside the retention period
    Prune {
        #[command(flatten)]
        source: Source,
        /// Retention period, such as 168h; every state within it remains exportable
        #[arg(long, value_parser = times::parse_duration)]
        keep: Duration,
        /// Delete the objects; without this option, they are only listed
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args)]
pub struct Source {
    /// Location of the backup: s3://bucket/path or file:///path
    url: String,
    /// Private key file from age-keygen; may be repeated. Not needed for `list`
    #[arg(long)]
    identity: Vec<PathBuf>,
    /// Output format; every format except json prints plain text
    #[arg(short, long, default_value = "simple")]
    write_out: Format,
}

#[derive(Args)]
pub struct Log {
    /// History to show, as listed by `backup list`; defaults to all
    history: Option<HistoryId>,
    /// Show only changes that may affect keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Show only changes since this time, given as a timestamp (2026-12-29T06:00:00Z) or an age (1h)
    #[arg(long, value_name = "TIME", value_parser = times::parse_past_time)]
    since: Option<u64>,
    /// Show only changes that deleted keys
    #[arg(long)]
    deletes: bool,
}

impl Backup {
    /// Runs the command.
    pub fn run(self) -> Result<(), ToolError> {
        let bar = match self {
            // A progress bar would interleave with the output.
            Backup::Log { .. } if io::stdout().is_terminal() => ProgressBar::hidden(),
            _ => progress::bar(0),
        };
        let outcome = self.run_with(&bar);
        bar.finish_and_clear();
        outcome.map_err(|error| ToolError::Other(error.to_string()))
    }

    fn run_with(&self, bar: &ProgressBar) -> Result<(), CommandError> {
        let (Backup::List(source)
        | Backup::Log { source, .. }
        | Backup::Export { source, .. }
        | Backup::Verify { source, .. }
        | Backup::Prune { source, .. }) = self;
        let mut archive = source.open(bar)?;
        let is_json = source.write_out == Format::Json;
        let (report, outcome) = match self {
            Backup::List(_) => (report::list(&archive)?, Ok(())),
            Backup::Log { log, .. } => return log.run(&archive, is_json),
            Backup::Export { export, .. } => (export.run(&mut archive)?, Ok(())),
            Backup::Verify { history, .. } => verify(&archive, *history)?,
            Backup::Prune { keep, yes, .. } => {
                let removals = archive.plan_removals(times::unix_ms_ago(*keep))?;
                if *yes {
                    (removals.iter()).try_for_each(|removal| archive.remove(removal))?;
                }
                (report::prune_report(&removals, *yes), Ok(()))
            }
        };
        bar.finish_and_clear();
        let text = if is_json {
            format!("{}\n", report.json)
        } else {
            report.text
        };
        let write_result = ignore_broken_pipe(io::stdout().write_all(text.as_bytes()));
        outcome?;
        write_result?;
        // A failed verification already ends with its error.
        if matches!(self, Backup::Verify { .. }) {
            let count = report.json.as_array().map_or(0, Vec::len);
            let noun = if count == 1 { "history" } else { "histories" };
            progress::note(&format!(
                "Verification passed: no errors found in {count} {noun}."
            ));
        }
        Ok(())
    }
}

impl Source {
    fn open(&self, bar: &ProgressBar) -> Result<Archive, BackupError> {
        open_archive(&self.url, &self.identity, bar)
    }
}

/// Opens the backup at `url` with these private key files.
pub(crate) fn open_archive(
    url: &str,
    identities: &[PathBuf],
    bar: &ProgressBar,
) -> Result<Archive, BackupError> {
    let network = Arc::new(TcpConnector::default());
    let mut archive = Archive::open(url, &|name| env::var(name).ok(), network)?;
    for path in identities {
        archive.identities.add(Identities::read(path)?);
    }
    let bar = bar.clone();
    archive.progress = Box::new(move |progress| {
        // Keep working even if the terminal is gone.
        let print_line = |line: &str| drop(bar.suspend(|| writeln!(io::stderr(), "{line}")));
        match progress {
            Progress::Step(name, bytes) => {
                print_line(name);
                bar.reset();
                bar.set_length(bytes);
            }
            Progress::Advanced(bytes) => bar.inc(bytes),
            Progress::Warning(text) => print_line(&format!("Warning: {text}")),
        }
    });
    Ok(archive)
}

impl Log {
    fn run(&self, archive: &Archive, is_json: bool) -> Result<(), CommandError> {
        let histories = match self.history {
            Some(id) => vec![archive.history(id)?],
            None => archive.non_empty_histories()?,
        };
        let listing = ListOptions {
            prefix: self.prefix.as_ref().map(String::as_bytes),
            only_deletes: self.deletes,
            is_json,
            shows_history: self.history.is_none(),
        };
        let mut out = BufWriter::new(io::stdout().lock());
        let mut failed = 0;
        for history in &histories {
            let mut write_result = Ok(());
            let read_result = archive.log(history, self.since.unwrap_or(0), &mut |record| {
                write_result =
                    out.write_all(entries::format_entry(history.id, record, &listing).as_bytes());
                match write_result {
                    Ok(()) => ControlFlow::Continue(()),
                    Err(_) => ControlFlow::Break(()),
                }
            });
            if let Err(error) = write_result.and_then(|()| out.flush()) {
                return Ok(ignore_broken_pipe(Err(error))?);
            }
            match read_result {
                // Continue with the other histories if only this one cannot be read.
                Err(error) if self.history.is_none() && error.affects_one_history() => {
                    (archive.progress)(Progress::Warning(&format!("{}: {error}", history.id)));
                    failed += 1;
                }
                result => result?,
            }
        }
        if self.history.is_none() {
            archive.warn_about_gaps(&histories, self.since.unwrap_or(0))?;
        }
        match failed {
            0 => Ok(()),
            _ => Err(CommandError::HistoriesFailed(failed)),
        }
    }
}

/// Verifies the backup. Returns the report to print, and the result that determines the command's exit status.
fn verify(
    archive: &Archive,
    history_id: Option<HistoryId>,
) -> Result<(Report, Result<(), CommandError>), BackupError> {
    if let Some(id) = history_id {
        let verdict = Verdict::Intact(archive.verify(&archive.history(id)?)?);
        let mut comparisons = archive.compare_histories(history_id)?;
        let verdict = take_mismatch(&mut comparisons).map_or(Ok(verdict), Err)?;
        let report = report::verification(id, &Ok(verdict), &comparisons);
        return Ok((Report::concat([report]), Ok(())));
    }
    let histories = archive.non_empty_histories()?;
    archive.warn_about_gaps(&histories, 0)?;
    let mut comparisons = archive.compare_histories(None)?;
    let mut reports = Vec::new();
    let mut intact = 0;
    let mut failed = 0;
    for history in &histories {
        let verdict = match archive.verify_among(history, &histories) {
            Err(error) if !error.affects_one_history() => return Err(error),
            verdict => verdict,
        };
        // Each comparison is reported once, with the later of its two histories.
        let mut history_comparisons: Vec<_> = comparisons
            .extract_if(.., |comparison| comparison.later == history.id)
            .collect();
        let verdict = verdict
            .and_then(|verdict| take_mismatch(&mut history_comparisons).map_or(Ok(verdict), Err));
        intact += usize::from(matches!(verdict, Ok(Verdict::Intact(_))));
        failed += usize::from(verdict.is_err());
        reports.push(report::verification(
            history.id,
            &verdict,
            &history_comparisons,
        ));
    }
    // Any remaining comparisons involve histories that were started after the backup was listed above.
    if let Some(error) = take_mismatch(&mut comparisons) {
        return Err(error);
    }
    let outcome = match (intact, failed) {
        (0, 0) => Err(CommandError::NoBase),
        (_, 0) => Ok(()),
        _ => Err(CommandError::HistoriesFailed(failed)),
    };
    Ok((Report::concat(reports), outcome))
}

/// Removes the first comparison that found a mismatch from `comparisons`, and returns it as an error.
fn take_mismatch(comparisons: &mut Vec<Comparison>) -> Option<BackupError> {
    let is_mismatch =
        |comparison: &mut Comparison| matches!(comparison.result, ComparisonResult::Mismatch(_));
    match comparisons.extract_if(.., is_mismatch).next()?.result {
        ComparisonResult::Mismatch(error) => Some(error),
        _ => None,
    }
}
