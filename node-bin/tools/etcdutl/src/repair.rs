//! `etcdutl repair`: reports corruption in a stopped member's data directory, and saves the best recoverable state as a
//! snapshot file.
//!
//! A *state* is the content of the database at one point in time. The `evidence` module reads the files, `verify` checks
//! each state against the WAL, `choice` builds the best state, and `verdict` and `report` format the result.
//!
//! Invariant: the member's files are never modified. Without `--salvage`, the output is a state that the member had, or
//! would have reached as the leader.
//!
//! The following commands test `repair`:
//!
//! | command | what |
//! |---|---|
//! | `cargo xtask test node-bin repair` | Truncates, zeroes, swaps and removes parts of generated directories, and drops writes. The output must match a model at the reported revision. `REPAIR_SEEDS=500` runs more cases. |
//! | `cargo xtask interop repair` | Repairs damaged etcd 3.5, 3.6 and 3.7 directories, restores the output with upstream etcdutl, and starts etcd on it. Also covers stale pages in databases written by etcd. |
//! | `cargo xtask fuzz wal_salvage bolt_salvage` | Fuzzes the WAL and database readers. |

pub(crate) mod choice;
pub(crate) mod evidence;
pub(crate) mod report;
mod verdict;
mod verify;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use kvstore::{OpenError, bolt::files::with_suffix, offline::OfflineError};
use node_cli::{optional_path, progress};
use raft_node::wal::WalError;

use self::{
    choice::CandidateSelector,
    evidence::{Base, Evidence},
};

/// Why a repair failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    /// The directory contains no member files.
    #[error("{} contains neither a database nor a WAL; set --data-dir to the directory that contains `member`", .0.display())]
    NoMember(PathBuf),
    /// A running member is using the directory.
    #[error("{} is in use; stop the member first", .0.display())]
    Running(PathBuf),
    /// `--wal-dir` contains the WAL of another cluster.
    #[error("the WAL in {} belongs to a different cluster than the database; correct --wal-dir (to recover from this \
        WAL alone, pass an empty directory as --data-dir)", .0.display())]
    ForeignWal(PathBuf),
    /// A file cannot be opened, or the output directory cannot be found.
    #[error("cannot open {}: {source}", path.display())]
    Open {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A WAL segment cannot be opened.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The output would overwrite an existing file.
    #[error("{} already exists; choose a different --output", .0.display())]
    Exists(PathBuf),
    /// The output would be inside the member's directories.
    #[error("--output must be outside {}, because repair never modifies the member's directories", .0.display())]
    OutputInsideMemberDir(PathBuf),
    /// Only incomplete or unverified data can be recovered.
    #[error(
        "cannot recover a verified copy of the data; add --salvage to accept data that may be incomplete"
    )]
    Unverified,
    /// Not even individual records can be recovered.
    #[error("no data can be read; restore a backup")]
    NothingRecoverable,
    /// The WAL cannot be replayed onto the recovered database.
    #[error("cannot rebuild the database: {0}")]
    Build(#[from] OpenError),
    /// Standard output is closed or full. The snapshot file is still written.
    #[error("cannot print the report: {0}")]
    Report(io::Error),
    /// The output cannot be written.
    #[error(transparent)]
    Save(#[from] OfflineError),
}

/// Reports damage in a stopped member's data directory and saves the intact data, without modifying the directory
#[derive(Args)]
pub(crate) struct Repair {
    /// Data directory of the member
    #[arg(long)]
    data_dir: PathBuf,
    /// Dedicated WAL directory of the member, if it has one
    #[arg(long)]
    wal_dir: Option<String>,
    /// Snapshot file to create; must be outside the data and WAL directories
    #[arg(long)]
    output: Option<String>,
    /// Accept a state with missing or unverified records if it is newer than every intact state
    #[arg(long)]
    salvage: bool,
    /// Apply the final WAL entries that are not marked as committed, because clients may have seen them succeed; turn off
    /// with --uncommitted=false
    #[arg(long, default_value = "true")]
    uncommitted: bool,
}

impl Repair {
    /// Runs the command. The report goes to standard output and progress to standard error.
    pub(crate) fn run(&self) -> Result<(), RepairError> {
        let mut print_result = Ok(());
        self.repair(&mut |text| {
            if print_result.is_ok() {
                print_result = io::stdout().write_all(text.as_bytes());
            }
        })?;
        print_result.map_err(RepairError::Report)
    }

    fn repair(&self, print: &mut dyn FnMut(&str)) -> Result<(), RepairError> {
        let wal_dir = optional_path(&self.wal_dir);
        let output = optional_path(&self.output);
        if let Some(output) = &output {
            check_output(output, [Some(&self.data_dir), wal_dir.as_ref()])?;
        }
        let evidence = Evidence::gather(&self.data_dir, wal_dir)?;
        let scratch_path = output.as_ref().map(|output| with_suffix(output, ".work"));
        let selector = CandidateSelector {
            evidence: &evidence,
            salvage: self.salvage,
            uncommitted: self.uncommitted,
            scratch_path: scratch_path.as_deref(),
        };
        let best = selector.best();
        print(&verdict::render(
            self,
            &evidence,
            best.as_ref().map(Option::as_ref),
        ));
        print(&report::findings(&evidence));
        let Some(mut best) = best? else {
            print(&report::format_without_state(&evidence));
            return Err(
                if !self.salvage && evidence.base_states.iter().any(Base::may_have_keys) {
                    RepairError::Unverified
                } else {
                    RepairError::NothingRecoverable
                },
            );
        };
        print(&report::format_state(&evidence, &best));
        if !best.is_verified() && !self.salvage {
            return Err(RepairError::Unverified);
        }
        let Some(output) = output else {
            return Ok(());
        };
        let size = best.store.reader().size();
        let save = |on_progress: &mut dyn FnMut(u64)| best.store.save(&output, on_progress);
        let bytes = progress::step(&format!("writing {}", output.display()), size, save)?;
        print(&report::format_output(&output, bytes));
        Ok(())
    }
}

/// Checks that the output and its temporary files do not exist yet and are outside the member's directories.
fn check_output(output: &Path, sources: [Option<&PathBuf>; 2]) -> Result<(), RepairError> {
    let dir = output.parent().filter(|dir| !dir.as_os_str().is_empty());
    let dir = dir.unwrap_or(Path::new("."));
    let dir = dir.canonicalize().map_err(|source| RepairError::Open {
        path: dir.into(),
        source,
    })?;
    for source in sources.into_iter().flatten() {
        // Each of these may be a symlink.
        for subdir in ["", "member", "member/snap", "member/wal"] {
            if (source.join(subdir).canonicalize()).is_ok_and(|source| dir.starts_with(source)) {
                return Err(RepairError::OutputInsideMemberDir(source.clone()));
            }
        }
    }
    let mut files = ["", ".part", ".work"]
        .map(|suffix| with_suffix(output, suffix))
        .into_iter();
    let existing = files.find(|file| file.symlink_metadata().is_ok());
    existing.map_or(Ok(()), |file| Err(RepairError::Exists(file)))
}
