//! `backup list|log|export|verify|prune`: the commands for what `--backup-url` has sent.
//!
//! Results go to the standard output, and progress to the standard error. `node_backup` does the work.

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
    Agreement, Archive, BackupError, Comparison, HistoryId, Identities, Progress, Verdict,
};
use transport_http::net::TcpConnector;

use self::{entries::Listing, export::Export, report::Report};
use crate::{ToolError, output::Format, progress};

#[derive(Subcommand)]
pub(crate) enum Backup {
    /// Lists the histories, with the states that each can export
    List(Source),
    /// Prints who has changed what and when, without values
    Log {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        log: Log,
    },
    /// Writes a state of a history as a snapshot file
    Export {
        #[command(flatten)]
        source: Source,
        #[command(flatten)]
        export: Export,
    },
    /// Reads and replays whole histories, and compares the replay with each base and with the other histories
    Verify {
        #[command(flatten)]
        source: Source,
        /// One history, from `backup list`; by default all
        history: Option<HistoryId>,
    },
    /// Deletes objects that only old states need, after it has verified and compared the histories
    Prune {
        #[command(flatten)]
        source: Source,
        /// All states of this last time stay, such as 168h
        #[arg(long, value_parser = times::span)]
        keep: Duration,
        /// Delete; without it, only print what would go
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args)]
pub(crate) struct Source {
    /// s3://bucket/path or file:///path
    url: String,
    /// File with the private key, from age-keygen; may be repeated. `list` needs none
    #[arg(long)]
    identity: Vec<PathBuf>,
    /// Output format; all but json give text
    #[arg(short, long, default_value = "simple")]
    write_out: Format,
}

#[derive(Args)]
pub(crate) struct Log {
    /// One history, from `backup list`; by default all
    history: Option<HistoryId>,
    /// Only changes that may concern keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only changes since this time, such as 2026-12-29T06:00:00Z, or of this last time, such as 1h
    #[arg(long, value_name = "TIME", value_parser = times::past)]
    since: Option<u64>,
    /// Only changes that have deleted keys
    #[arg(long)]
    deletes: bool,
}

impl Backup {
    pub(crate) fn run(self) -> Result<(), ToolError> {
        let bar = match self {
            // A bar would mix with the lines.
            Backup::Log { .. } if io::stdout().is_terminal() => ProgressBar::hidden(),
            _ => progress::bar(0),
        };
        let outcome = self.run_with(&bar);
        bar.finish_and_clear();
        outcome
    }

    fn run_with(&self, bar: &ProgressBar) -> Result<(), ToolError> {
        let (Backup::List(source)
        | Backup::Log { source, .. }
        | Backup::Export { source, .. }
        | Backup::Verify { source, .. }
        | Backup::Prune { source, .. }) = self;
        let (mut archive, is_json) = (source.open(bar)?, source.write_out == Format::Json);
        let (report, outcome) = match self {
            Backup::List(_) => (report::list(&archive)?, Ok(())),
            Backup::Log { log, .. } => return log.run(&archive, is_json),
            Backup::Export { export, .. } => (export.run(&mut archive)?, Ok(())),
            Backup::Verify { history, .. } => verify(&archive, *history)?,
            Backup::Prune { keep, yes, .. } => {
                let removals = archive.plan_removals(times::ago(*keep))?;
                if *yes {
                    (removals.iter()).try_for_each(|removal| archive.remove(removal))?;
                }
                (report::pruned(&removals, *yes), Ok(()))
            }
        };
        bar.finish_and_clear();
        let text = match is_json {
            true => format!("{}\n", report.json),
            false => report.text,
        };
        outcome.and(printed(io::stdout().write_all(text.as_bytes())))
    }
}

fn printed(outcome: io::Result<()>) -> Result<(), ToolError> {
    match outcome {
        // A reader such as `head` has seen enough.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        outcome => outcome.map_err(ToolError::Print),
    }
}

impl Source {
    fn open(&self, bar: &ProgressBar) -> Result<Archive, BackupError> {
        let network = Arc::new(TcpConnector::default());
        let mut archive = Archive::open(&self.url, &|name| env::var(name).ok(), network)?;
        for path in &self.identity {
            archive.identities.add(Identities::read(path)?);
        }
        let bar = bar.clone();
        archive.progress = Box::new(move |progress| {
            // The work must go on without a terminal.
            let say = |line: &str| drop(bar.suspend(|| writeln!(io::stderr(), "{line}")));
            match progress {
                Progress::Step(name, bytes) => {
                    say(name);
                    bar.reset();
                    bar.set_length(bytes);
                }
                Progress::Done(bytes) => bar.inc(bytes),
                Progress::Warning(text) => say(&format!("Warning: {text}")),
            }
        });
        Ok(archive)
    }
}

impl Log {
    fn run(&self, archive: &Archive, is_json: bool) -> Result<(), ToolError> {
        let histories = match self.history {
            Some(id) => vec![archive.history(id)?],
            None => archive.some_histories()?,
        };
        let listing = Listing {
            prefix: self.prefix.as_ref().map(String::as_bytes),
            only_deletes: self.deletes,
            is_json,
            shows_history: self.history.is_none(),
        };
        let (mut out, mut failed) = (BufWriter::new(io::stdout().lock()), 0);
        for history in &histories {
            let mut written = Ok(());
            let read = archive.log(history, self.since.unwrap_or(0), &mut |record| {
                written = out.write_all(entries::lines(history.id, record, &listing).as_bytes());
                match written {
                    Ok(()) => ControlFlow::Continue(()),
                    Err(_) => ControlFlow::Break(()),
                }
            });
            if let Err(error) = written.and_then(|()| out.flush()) {
                return printed(Err(error));
            }
            match read {
                // One bad history must not hide the others.
                Err(error) if self.history.is_none() && error.concerns_one_history() => {
                    (archive.progress)(Progress::Warning(&format!("{}: {error}", history.id)));
                    failed += 1;
                }
                read => read?,
            }
        }
        if self.history.is_none() {
            archive.warn_of_gaps(&histories, self.since.unwrap_or(0))?;
        }
        match failed {
            0 => Ok(()),
            _ => Err(ToolError::Histories(failed)),
        }
    }
}

/// Returns the report, and how the command ends after it.
fn verify(
    archive: &Archive,
    only: Option<HistoryId>,
) -> Result<(Report, Result<(), ToolError>), BackupError> {
    if let Some(id) = only {
        let verdict = Verdict::Whole(archive.verify(&archive.history(id)?)?);
        let mut comparisons = archive.compare_histories(only)?;
        let verdict = take_mismatch(&mut comparisons).map_or(Ok(verdict), Err)?;
        let report = report::verified(id, &Ok(verdict), &comparisons);
        return Ok((Report::joined([report]), Ok(())));
    }
    let all = archive.some_histories()?;
    archive.warn_of_gaps(&all, 0)?;
    let mut comparisons = archive.compare_histories(None)?;
    let (mut reports, mut whole, mut failed) = (Vec::new(), 0, 0);
    for history in &all {
        let verdict = match archive.verify_among(history, &all) {
            Err(error) if !error.concerns_one_history() => return Err(error),
            verdict => verdict,
        };
        // Each comparison is reported once, with the later of its two histories.
        let mut own: Vec<_> = comparisons
            .extract_if(.., |own| own.later == history.id)
            .collect();
        let verdict = verdict.and_then(|verdict| take_mismatch(&mut own).map_or(Ok(verdict), Err));
        whole += usize::from(matches!(verdict, Ok(Verdict::Whole(_))));
        failed += usize::from(verdict.is_err());
        reports.push(report::verified(history.id, &verdict, &own));
    }
    // These histories were started after the listing above.
    if let Some(error) = take_mismatch(&mut comparisons) {
        return Err(error);
    }
    let outcome = match (whole, failed) {
        (0, 0) => Err(ToolError::NoBase),
        (_, 0) => Ok(()),
        _ => Err(ToolError::Histories(failed)),
    };
    Ok((Report::joined(reports), outcome))
}

/// Removes the first mismatch, and returns its error.
fn take_mismatch(comparisons: &mut Vec<Comparison>) -> Option<BackupError> {
    let is_mismatch = |own: &mut Comparison| matches!(own.agreement, Agreement::Mismatch(_));
    match comparisons.extract_if(.., is_mismatch).next()?.agreement {
        Agreement::Mismatch(error) => Some(error),
        _ => None,
    }
}
