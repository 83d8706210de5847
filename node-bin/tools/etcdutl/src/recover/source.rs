//! Reads the files of one copy of the data.

use std::{
    fs,
    path::{self, Path, PathBuf},
};

use node_backup::{BackupError, History, Info, Target};
use node_cli::progress;
use node_recovery::{ACCEPTED_DIR, Plan, most_recent_result};
use raft_node::{
    disk::RealDisk,
    wal::{self, salvage::Defect},
};
use transport_core::ClusterId;

use super::{RecoverError, workspace::Workspace};
use crate::{
    backup::open_archive,
    repair::{RepairError, evidence::Evidence},
};

/// What could be read from one argument.
pub(super) struct Source {
    /// The argument.
    pub name: String,
    pub kind: Kind,
    /// Its cluster, if it records one. A snapshot file does not.
    pub cluster: Option<ClusterId>,
    pub evidence: Evidence,
    /// Whether the end of its WAL is missing or corrupt, rather than torn by a crash.
    pub lacks_log_end: bool,
    /// The path and plan of the most recent result that an earlier run has left in this data directory.
    pub earlier_result: Option<(PathBuf, Plan)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    Snapshot,
    Backup,
}

impl Source {
    /// Reads a `COPY` argument. Of a backup, it reads the most recent state of `cluster`.
    pub(super) fn open(
        argument: &str,
        cluster: ClusterId,
        identities: &[PathBuf],
        workspace: &Workspace,
    ) -> Result<Source, RecoverError> {
        let path = Path::new(argument);
        let open_error = |source| RepairError::Open {
            path: path.into(),
            source,
        };
        let backup = |url: &str| Source::backup(argument, url, cluster, identities, workspace);
        let directory = |data_dir: &Path, wal_dir| match nested_data_dir(data_dir) {
            Some(nested) => Err(RecoverError::Nested(nested)),
            None => Source::directory(data_dir, wal_dir),
        };
        match (fs::metadata(path), argument.split_once(':')) {
            (Ok(file), _) if file.is_file() => Ok(Source {
                name: argument.into(),
                kind: Kind::Snapshot,
                cluster: None,
                evidence: Evidence::from_snapshot(path)?,
                lacks_log_end: false,
                earlier_result: None,
            }),
            (Ok(_), _) if path.join("member").exists() => directory(path, None),
            (Ok(_), _) => {
                let path = path::absolute(path).map_err(open_error)?;
                backup(&format!("file://{}", path.display())).map_err(|error| match error {
                    RecoverError::Backup(BackupError::Empty(_)) => RecoverError::NotACopy,
                    error => error,
                })
            }
            (Err(_), Some((_, rest))) if rest.starts_with("//") => backup(argument),
            (Err(_), Some((data_dir, wal_dir))) => {
                directory(data_dir.as_ref(), Some(wal_dir.into()))
            }
            (Err(error), None) => Err(open_error(error).into()),
        }
    }

    pub(super) fn directory(
        data_dir: &Path,
        wal_dir: Option<PathBuf>,
    ) -> Result<Source, RecoverError> {
        let snap_dir = data_dir.join("member/snap");
        // The other files are outdated, and the server may have moved some of them aside.
        if snap_dir.join(ACCEPTED_DIR).exists() {
            return Err(RecoverError::Unfinished);
        }
        let evidence = Evidence::gather(data_dir, wal_dir.clone())?;
        let wal_dir = wal_dir.unwrap_or(data_dir.join("member/wal"));
        let log = &evidence.log;
        let is_rejected_by_server = || {
            let start = log
                .snapshots
                .iter()
                .rfind(|record| record.index <= log.commit);
            wal::verify(&RealDisk, &wal_dir, start.cloned()).is_err()
        };
        let has_defective_end = log.ends_with_gap
            || matches!(
                log.defects.last(),
                Some((_, Defect::End(_) | Defect::Empty))
            );
        Ok(Source {
            name: data_dir.display().to_string(),
            kind: Kind::Directory,
            lacks_log_end: log.segments == 0 || (has_defective_end && is_rejected_by_server()),
            cluster: evidence.log.owner.map(|owner| owner.cluster_id),
            earlier_result: most_recent_result(&snap_dir, &wal_dir),
            evidence,
        })
    }

    fn backup(
        name: &str,
        url: &str,
        cluster: ClusterId,
        identities: &[PathBuf],
        workspace: &Workspace,
    ) -> Result<Source, RecoverError> {
        let bar = progress::bar(0);
        let mut archive = open_archive(url, identities, &bar)?;
        archive.scratch_dir = workspace.dir().into();
        let mut histories = Vec::new();
        for history in archive.non_empty_histories()? {
            if !history.bases.is_empty() {
                histories.push((archive.info(&history)?, history));
            }
        }
        let (info, history) = most_recent(histories, cluster)?;
        let mut evidence = Evidence::default();
        if info.cluster_id == cluster.0 {
            let file = workspace.scratch_path();
            archive.export(&history, Target::End, file)?;
            evidence = Evidence::from_snapshot(file)?;
            // The file stays readable while it is open.
            let _ = fs::remove_file(file);
        }
        bar.finish_and_clear();
        Ok(Source {
            name: name.into(),
            kind: Kind::Backup,
            cluster: Some(ClusterId(info.cluster_id)),
            lacks_log_end: false,
            earlier_result: None,
            evidence,
        })
    }
}

/// Finds a data directory inside this one, other than those in which a member has set its own files aside. `scp -r` and
/// `cp -r` create one if their destination exists, and leave the earlier copy at the path that the operator passes.
fn nested_data_dir(data_dir: &Path) -> Option<PathBuf> {
    let is_set_aside =
        |name: &str| name.starts_with("damaged-") || name.contains("before-recovery-");
    let entries = fs::read_dir(data_dir).ok()?.flatten();
    entries
        .filter(|entry| !is_set_aside(&entry.file_name().to_string_lossy()))
        .map(|entry| entry.path())
        .find(|path| path.join("member/snap").is_dir())
}

/// Chooses the history with the most recent data, preferably of `cluster`.
fn most_recent(
    mut histories: Vec<(Info, History)>,
    cluster: ClusterId,
) -> Result<(Info, History), RecoverError> {
    // The epochs are not in order, because a restore resets them.
    let latest = (histories.iter())
        .max_by_key(|(info, history)| (info.cluster_id == cluster.0, history.end().time_ms));
    let lineage = latest.ok_or(RecoverError::NoBase)?.0.lineage();
    histories.retain(|(info, _)| info.lineage() == lineage);
    // Within an epoch, a lagging member may have written last. Only a restore or a rollback takes a member backwards.
    let has_gone_back = |(info, history): &&(Info, History)| {
        histories.iter().any(|(earlier, old)| {
            earlier.member_id == info.member_id
                && earlier.began_ms < info.began_ms
                && old.end().index > history.end().index
        })
    };
    let rewinds = histories.iter().filter(has_gone_back);
    let last_rewind_ms = rewinds.map(|(info, _)| info.began_ms).max();
    let newest = (histories.into_iter()).max_by_key(|(_, history)| history.end().index);
    let (info, history) = newest.ok_or(RecoverError::NoBase)?;
    if last_rewind_ms >= Some(history.end().time_ms) {
        return Err(RecoverError::Rewound);
    }
    Ok((info, history))
}
