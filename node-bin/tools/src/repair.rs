//! `etcdutl repair`: says what is damaged in a stopped member's directory, and saves the best state as a snapshot file.
//!
//! `evidence` reads the files, `proof` checks each state against the log, `choice` builds the best one, and `report` has
//! the words.
//!
//! Invariant: no file of the member changes. Without `--salvage` and `--uncommitted`, the output is a state that the member has had or would
//! have reached.
//!
//! These commands test it:
//!
//! | command | what |
//! |---|---|
//! | `cargo xtask test node-bin repair` | cuts, zeroes, exchanges and removes parts of seeded directories, and loses writes; the output must equal a model at the revision that the report names. `REPAIR_SEEDS=500` runs more |
//! | `cargo xtask interop repair` | damaged directories of Go 3.5, 3.6 and 3.7; Go's tool restores the output, and Go's server starts on it. Also old pages in databases that Go's server has written |
//! | `cargo xtask fuzz wal_salvage bolt_salvage` | random input for both readers |

mod choice;
mod evidence;
mod proof;
mod report;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use kvstore::{OpenError, bolt::files::beside, offline::OfflineError};
use raft_node::wal::WalError;

use self::{
    choice::Choice,
    evidence::{Base, Evidence},
};
use super::{path, progress};

/// Why a repair failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    /// There are no files of a member.
    #[error("{} has neither a database nor a log; --data-dir is the directory that contains `member`", .0.display())]
    NoMember(PathBuf),
    /// A member runs on the directory.
    #[error("{} is in use; stop the member first", .0.display())]
    Running(PathBuf),
    /// `--wal-dir` names the log of another cluster.
    #[error("the database knows no member of the log in {}; correct --wal-dir. To use this log alone, give an empty --data-dir", .0.display())]
    OtherLog(PathBuf),
    /// A file cannot be opened, or the place for the output cannot be found.
    #[error("cannot open {}: {source}", path.display())]
    Open {
        /// The file or directory.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A segment of the log cannot be opened.
    #[error(transparent)]
    Log(#[from] WalError),
    /// The output would replace a file.
    #[error("{} exists; name a new file", .0.display())]
    Exists(PathBuf),
    /// The output would be among the member's files.
    #[error("--output is within {}, which must stay as it is; name another place", .0.display())]
    Within(PathBuf),
    /// Only a state with gaps or doubts is left.
    #[error("no state can be proved whole; --salvage takes what can be read")]
    NotWhole,
    /// Not even rows are left.
    #[error("no data can be read; restore a backup")]
    Nothing,
    /// A state cannot be continued.
    #[error("cannot build the state: {0}")]
    Build(#[from] OpenError),
    /// The standard output is closed or full. The file is written all the same.
    #[error("cannot print the report: {0}")]
    Report(io::Error),
    /// The output cannot be written.
    #[error(transparent)]
    Save(#[from] OfflineError),
}

/// Says what is damaged in a stopped member's directory, and saves the data that is whole; changes none of its files
#[derive(Args)]
pub(crate) struct Repair {
    /// Data directory of the member
    #[arg(long)]
    data_dir: PathBuf,
    /// Its separate directory for the write-ahead log
    #[arg(long)]
    wal_dir: Option<String>,
    /// Snapshot file to create, outside of these directories
    #[arg(long)]
    output: Option<String>,
    /// Accept a state with missing or doubtful rows, if it is newer than any whole one
    #[arg(long)]
    salvage: bool,
    /// Also apply the last entries of the log, which are not marked as committed; they may have been acknowledged
    #[arg(long)]
    uncommitted: bool,
}

impl Repair {
    /// Runs the command. The report goes to the standard output, and progress to the standard error.
    pub(crate) fn run(&self) -> Result<(), RepairError> {
        let mut printed = Ok(());
        self.repair(&mut |text| {
            if printed.is_ok() {
                printed = io::stdout().write_all(text.as_bytes());
            }
        })?;
        printed.map_err(RepairError::Report)
    }

    fn repair(&self, print: &mut dyn FnMut(&str)) -> Result<(), RepairError> {
        let (wal_dir, output) = (path(&self.wal_dir), path(&self.output));
        if let Some(output) = &output {
            check_output(output, [Some(&self.data_dir), wal_dir.as_ref()])?;
        }
        let evidence = Evidence::gather(&self.data_dir, wal_dir)?;
        print(&report::findings(&evidence));
        let scratch = output.as_ref().map(|output| beside(output, ".work"));
        let choice = Choice {
            evidence: &evidence,
            salvage: self.salvage,
            uncommitted: self.uncommitted,
            scratch: scratch.as_deref(),
        };
        let Some(mut best) = choice.best()? else {
            print(&report::without_state(&evidence));
            return Err(
                match !self.salvage && evidence.bases.iter().any(Base::may_have_keys) {
                    true => RepairError::NotWhole,
                    false => RepairError::Nothing,
                },
            );
        };
        print(&report::state(&evidence, &best));
        if !best.is_proved() && !self.salvage {
            return Err(RepairError::NotWhole);
        }
        let Some(output) = output else {
            print("\nAdd --output FILE to save this state as a snapshot file.\n");
            return Ok(());
        };
        let size = best.store.reader().size();
        let save = |done: &mut dyn FnMut(u64)| best.store.save(&output, done);
        let bytes = progress::step(&format!("writing {}", output.display()), size, save)?;
        print(&report::saved(&evidence, &best, &output, bytes));
        Ok(())
    }
}

/// Checks that the output and its temporary files are new, and outside of the member's directories.
fn check_output(output: &Path, sources: [Option<&PathBuf>; 2]) -> Result<(), RepairError> {
    let dir = output.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let dir = dir.canonicalize().map_err(|source| RepairError::Open {
        path: dir.into(),
        source,
    })?;
    for source in sources.into_iter().flatten() {
        // Each of these may be a link.
        for inner in ["", "member", "member/snap", "member/wal"] {
            if (source.join(inner).canonicalize()).is_ok_and(|source| dir.starts_with(source)) {
                return Err(RepairError::Within(source.clone()));
            }
        }
    }
    let mut files = ["", ".part", ".work"]
        .map(|end| beside(output, end))
        .into_iter();
    let taken = files.find(|file| file.symlink_metadata().is_ok());
    taken.map_or(Ok(()), |file| Err(RepairError::Exists(file)))
}
