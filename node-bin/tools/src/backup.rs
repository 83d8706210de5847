//! `backup list|log|export|verify|prune`: the commands for what `--backup-url` has sent.
//!
//! Results go to the standard output, and progress to the standard error. `node_backup` does the work.

mod entries;

use std::{
    env,
    io::{self, BufWriter, IsTerminal, Write},
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use jiff::Timestamp;
use kvstore::pb::etcdserverpb::AlarmType;
use node_backup::{
    Archive, BackupError, History, HistoryId, Identities, Progress, Target, unix_ms,
};
use node_go::duration;
use transport_http::net::TcpConnector;

use crate::{
    ToolError, output, progress,
    quotes::{for_shell, quoted},
    restore::BUMP,
};

#[derive(Subcommand)]
pub(crate) enum Backup {
    /// Lists the histories, with the states that each can export
    List {
        /// s3://bucket/path or file:///path
        url: String,
    },
    /// Prints who has changed what and when, without values
    Log {
        #[command(flatten)]
        source: Source,
        /// The history, from `backup list`
        history: HistoryId,
        /// Only changes that may concern keys with this prefix
        #[arg(long)]
        prefix: Option<String>,
        /// Only changes of this last time, such as 1h
        #[arg(long, value_parser = span)]
        since: Option<Duration>,
    },
    Export(Export),
    /// Reads and replays a whole history, and compares the replay with each base
    Verify {
        #[command(flatten)]
        source: Source,
        /// The history, from `backup list`
        history: HistoryId,
    },
    /// Deletes objects that only old states need, after it has verified those that stay
    Prune {
        #[command(flatten)]
        source: Source,
        /// All states of this last time stay, such as 168h
        #[arg(long, value_parser = span)]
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
    /// File with the private key, from age-keygen; may be repeated
    #[arg(long)]
    identity: Vec<PathBuf>,
}

/// Writes a state of a history as a snapshot file
#[derive(Args)]
pub(crate) struct Export {
    #[command(flatten)]
    source: Source,
    /// The history, from `backup list`
    history: HistoryId,
    /// The snapshot file to create
    filename: PathBuf,
    /// The state before the entry with this index, from `backup log`
    #[arg(long)]
    before: Option<u64>,
    /// The last state with this revision
    #[arg(long)]
    revision: Option<i64>,
    /// The last state of the history
    #[arg(long)]
    end: bool,
}

impl Backup {
    pub(crate) fn run(self) -> Result<(), ToolError> {
        let bar = progress::bar(0);
        let mut out = BufWriter::new(io::stdout().lock());
        let outcome = self.run_with(&bar, &mut out);
        bar.finish_and_clear();
        let flushed = out.flush().map_err(ToolError::Print);
        match outcome.and(flushed) {
            // A reader such as `head` has seen enough.
            Err(ToolError::Print(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            outcome => outcome,
        }
    }

    fn run_with(self, bar: &ProgressBar, out: &mut dyn Write) -> Result<(), ToolError> {
        let report = match self {
            Backup::List { url } => {
                let identity = Vec::new();
                list(&Source { url, identity }.open(bar)?)?
            }
            Backup::Log {
                source,
                history,
                prefix,
                since,
            } => {
                // A bar would mix with the lines.
                let hidden = ProgressBar::hidden();
                let archive = source.open(if io::stdout().is_terminal() {
                    &hidden
                } else {
                    bar
                })?;
                let prefix = prefix.as_ref().map(String::as_bytes);
                let mut printed = Ok(());
                archive.log(
                    &archive.history(history)?,
                    since.map_or(0, ago),
                    &mut |record| {
                        printed = out.write_all(entries::lines(record, prefix).as_bytes());
                        match printed {
                            Ok(()) => ControlFlow::Continue(()),
                            Err(_) => ControlFlow::Break(()),
                        }
                    },
                )?;
                return printed.map_err(ToolError::Print);
            }
            Backup::Export(export) => export.run(bar)?,
            Backup::Verify { source, history } => verify(&source.open(bar)?, history)?,
            Backup::Prune { source, keep, yes } => prune(&source.open(bar)?, keep, yes)?,
        };
        out.write_all(report.as_bytes()).map_err(ToolError::Print)
    }
}

fn span(text: &str) -> Result<Duration, &'static str> {
    duration::parse(text).ok_or("give a time such as 30m or 168h; hours are the largest unit")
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
                Progress::Skipped(error) => say(&format!("Warning: {error}; trying an older base")),
            }
        });
        Ok(archive)
    }
}

/// The Unix time that long ago, in milliseconds.
fn ago(time: Duration) -> u64 {
    unix_ms(SystemTime::now()).saturating_sub(time.as_millis() as u64)
}

fn time(unix_ms: u64) -> String {
    let time = Timestamp::from_second((unix_ms / 1000) as i64);
    time.map_or_else(|_| "?".into(), |time| time.to_string())
}

fn list(archive: &Archive) -> Result<String, BackupError> {
    let mut histories = archive.histories()?;
    histories.sort_by_key(|history| history.end().time_ms);
    let row = |history: &History| {
        let (cluster, member) = match archive.info(history) {
            Ok(info) => (
                format!("{:x}", info.cluster_id),
                quoted(info.member_name.as_bytes()),
            ),
            Err(error @ BackupError::Bucket { .. }) => return Err(error),
            // One bad history must not hide the others.
            Err(error) => {
                eprintln!("Warning: {}: {error}", history.id);
                ("?".into(), "?".into())
            }
        };
        let end = history.end();
        let (from, revisions) = match history.bases.first() {
            Some((first, _)) => (
                time(first.time_ms),
                format!("{} to {}", first.revision, end.revision),
            ),
            None => ("-".into(), "no base".into()),
        };
        let to = if end.index == 0 {
            "-".into()
        } else {
            time(end.time_ms)
        };
        let (id, size) = (history.id.to_string(), output::bytes(history.bytes()));
        Ok(vec![id, cluster, member, from, to, revisions, size])
    };
    let rows: Vec<_> = histories.iter().map(row).collect::<Result<_, _>>()?;
    Ok(output::rows(
        "history, cluster, member, from, to, revisions, size",
        &rows,
        true,
    ))
}

impl Export {
    fn run(self, bar: &ProgressBar) -> Result<String, ToolError> {
        let target = match (self.before, self.revision, self.end) {
            (Some(index), None, false) => Target::Before(index),
            (None, Some(revision), false) => Target::Revision(revision),
            (None, None, true) => Target::End,
            _ => return Err(ToolError::NoState),
        };
        let file = Path::new(".").join(&self.filename);
        let mut archive = self.source.open(bar)?;
        archive.scratch = file.parent().unwrap_or(&file).into();
        let history = archive.history(self.history)?;
        let state = archive.export(&history, target, &self.filename)?;
        let mut report = format!(
            "Wrote {} ({}): the state after entry {}, at revision {}.\n",
            self.filename.display(),
            output::bytes(state.bytes),
            state.index,
            state.revision
        );
        for alarm in &state.alarms {
            let kind =
                AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name());
            report += &format!(
                "The alarm {kind} is on, and a restore keeps it; `etcdctl alarm disarm` clears it.\n"
            );
        }
        // Clients have seen the revisions up to the end of the history, and perhaps more.
        let bump = BUMP + history.end().revision.abs_diff(state.revision);
        Ok(format!(
            "{report}Stop all old members, and keep their directories. Then run this for each new member, with its own \
             --name, --initial-advertise-peer-urls and --initial-cluster:\n  etcdutl snapshot restore {} --data-dir NEW_DIR \
             --initial-cluster-token restored-{} --bump-revision {bump} --mark-compacted\n",
            for_shell(&file.to_string_lossy()),
            ago(Duration::ZERO),
        ))
    }
}

fn verify(archive: &Archive, id: HistoryId) -> Result<String, BackupError> {
    let history = archive.history(id)?;
    let verified = archive.verify(&history)?;
    let (end, bases, segments) = (history.end(), history.bases.len(), history.segments.len());
    let mut report = format!(
        "History {id} is whole up to entry {}, revision {}, {}. Bases: {bases}. Segments: {segments}.\n",
        end.index,
        end.revision,
        time(end.time_ms)
    );
    for base in verified.uncompared {
        report += &format!("No replay leads to {base}, so it was checked but not compared.\n");
    }
    Ok(report)
}

fn prune(archive: &Archive, keep: Duration, yes: bool) -> Result<String, BackupError> {
    let removals = archive.plan_removals(ago(keep))?;
    let mut report = String::new();
    for removal in &removals {
        if yes {
            archive.remove(removal)?;
        }
        report += &format!(
            "{} {} history {}: {} objects, {}.\n",
            if yes { "Deleted" } else { "Would delete" },
            if removal.is_whole {
                "all of"
            } else {
                "the old part of"
            },
            removal.history,
            removal.objects.len(),
            output::bytes(removal.objects.iter().map(|(_, bytes)| bytes).sum()),
        );
    }
    report += match (removals.is_empty(), yes) {
        (true, _) => "Nothing can be deleted.\n",
        (false, false) => "Add --yes to delete them.\n",
        (false, true) => "",
    };
    Ok(report)
}
