//! `etcdutl recover`: brings a cluster back after it has lost its quorum, from the most recent copy of its data.
//!
//! `source` reads each copy with the code of `repair`, `ranking` chooses one, `stage` writes the result for the server,
//! and `report` prints what happens. `node_recovery` installs the result, after the server has asked its peers.
//!
//! Invariants, checked by `cargo xtask simulate --recovery`:
//! - The result has every acknowledged write in the chosen log. That log is the one that Raft would elect.
//! - Nothing is chosen among copies that do not share one history.
//! - No existing file is changed.

mod ranking;
mod report;
mod source;
mod stage;
mod workspace;

use std::{
    io::{self, Write},
    path::{Path, PathBuf},
};

use clap::Args;
use kvstore::{OpenError, offline::OfflineError};
use node_backup::BackupError;
use node_cli::optional_path;
use transport_core::MemberId;

use self::{
    ranking::{Copy, Ranking},
    source::Source,
    stage::Outcome,
    workspace::Workspace,
};
use crate::repair::RepairError;

/// Why nothing was staged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RecoverError {
    #[error(
        "{} has no readable WAL, so its member is unknown. Set --wal-dir if the WAL is elsewhere, or run this command on \
         another member. If no member has its WAL, restore a snapshot", .0.display()
    )]
    NoIdentity(PathBuf),
    #[error("cannot use {copy}: {source}")]
    Copy {
        copy: String,
        source: Box<RecoverError>,
    },
    #[error("it is neither a data directory, a snapshot file nor a backup")]
    NotACopy,
    #[error(
        "it contains another data directory, {}, which may be more recent. This happens when a directory is copied twice \
         to the same place. Move it out of this directory, and then pass either or both", .0.display()
    )]
    Nested(PathBuf),
    #[error("the backup has no history with a base snapshot")]
    NoBase,
    #[error(
        "it has histories from before and after a restore or a rollback. Choose one with `etcdutl backup list`, and pass \
         the file that `etcdutl backup export --end` writes"
    )]
    Rewound,
    #[error(
        "the member has already started to install a recovery. Start it to complete that, on this directory if its \
         machine is gone. Leaving the directory out may lose writes"
    )]
    Unfinished,
    #[error(
        "an earlier run used a more recent copy, and its result is in {}. Pass the same copies as in that run, or use the \
         result: on its member, rename it to `recovered` if it is named `unused-…`, and start that member. Deleting it \
         discards its writes", .0.display()
    )]
    AlreadyStaged(PathBuf),
    #[error("member {0} was removed from the cluster, so run this command on a current member")]
    Removed(MemberId),
    #[error(
        "{0} has been through a recovery that the data directory does not record. Run this command on a member of the \
         recovered cluster, or leave that copy out if the cluster has been restored since"
    )]
    Superseded(String),
    #[error(
        "{chosen} and {other} may not share one history: {reason}. Leave out the one that you do not want. If that is \
         the data directory, use `etcdutl snapshot restore` instead; `etcdutl repair --output` exports a directory"
    )]
    Diverged {
        chosen: String,
        other: String,
        reason: String,
    },
    #[error(
        "{0} is damaged or lacks its WAL, and may have writes that no intact copy has. If its WAL is elsewhere, pass \
         DATA_DIR:WAL_DIR, and if it is compressed, decompress it. Otherwise, add --salvage to accept data that may be \
         incomplete"
    )]
    NeedsSalvage(String),
    #[error("no copy has readable data; restore a backup")]
    NoData,
    #[error("cannot write to {}: {source}", path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error("cannot rebuild the database: {0}")]
    Build(#[from] OpenError),
    #[error(transparent)]
    Read(#[from] RepairError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Save(#[from] OfflineError),
}

fn write_error(path: &Path) -> impl Fn(io::Error) -> RecoverError {
    move |source| RecoverError::Write {
        path: path.into(),
        source,
    }
}

/// Recovers a cluster that has lost its quorum, by making a stopped member its only voter at the next start
#[derive(Args)]
pub(crate) struct Recover {
    /// Other copies of the data: a member's data directory (DATA_DIR:WAL_DIR if its WAL is separate), a snapshot file, or a
    /// continuous backup. The most recent copy is used
    #[arg(value_name = "COPY")]
    copies: Vec<String>,
    /// Data directory of the member
    #[arg(long)]
    data_dir: PathBuf,
    /// Dedicated WAL directory of the member, if it has one
    #[arg(long)]
    wal_dir: Option<String>,
    /// Private key file for a continuous backup; may be repeated
    #[arg(long)]
    identity: Vec<PathBuf>,
    /// Accept damaged data, and the loss of writes that only a damaged copy has
    #[arg(long)]
    salvage: bool,
    /// Only print what would be done
    #[arg(long)]
    dry_run: bool,
}

impl Recover {
    /// Runs the command. The report goes to standard output and progress to standard error.
    pub(crate) fn run(&self) -> Result<(), RecoverError> {
        // A closed terminal must not interrupt a recovery.
        let print = |text: String| drop(io::stdout().write_all(text.as_bytes()));
        let wal_dir = optional_path(&self.wal_dir);
        let own = Source::directory(&self.data_dir, wal_dir.clone())?;
        let ids = own.evidence.log.owner;
        let ids = ids.ok_or_else(|| RecoverError::NoIdentity(self.data_dir.clone()))?;
        let workspace = Workspace::create(&self.data_dir, self.dry_run)?;
        let mut sources = vec![own];
        for copy in &self.copies {
            let source = Source::open(copy, ids.cluster_id, &self.identity, &workspace);
            sources.push(source.map_err(|source| RecoverError::Copy {
                copy: copy.clone(),
                source: source.into(),
            })?);
        }
        let examine = |source| Copy::examine(source, &sources[0], self.salvage, &workspace);
        let copies = sources.iter().map(examine).collect::<Result<_, _>>()?;
        let ranking = Ranking::new(copies);
        print(report::copies(&ranking));
        let outcome = Outcome::new(ids, ranking.choose(self.salvage)?)?;
        print(report::outcome(&outcome));
        if self.dry_run {
            print("\nThis was a dry run, so nothing was staged.\n".into());
            return Ok(());
        }
        let next_steps = report::next_steps(&outcome, &workspace.staged_dir());
        let wal_dir = wal_dir.unwrap_or(self.data_dir.join("member/wal"));
        outcome.stage(&workspace, &wal_dir)?;
        print(next_steps);
        Ok(())
    }
}
