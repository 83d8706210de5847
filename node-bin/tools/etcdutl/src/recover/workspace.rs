//! The directory in which `recover` works.

use std::{
    env, fs, io,
    os::unix::fs::{MetadataExt, chown},
    path::{Path, PathBuf},
    process,
};

use kvstore::bolt::files::{rename, with_suffix};
use node_cli::progress;
use node_recovery::{Plan, STAGED_DIR};
use raft_node::disk::{Disk, RealDisk};

use super::{RecoverError, write_error};

/// A directory for temporary files, which becomes the staged result. It is deleted if that does not happen.
pub(super) struct Workspace {
    data_dir: PathBuf,
    dir: PathBuf,
    scratch_path: PathBuf,
}

impl Workspace {
    /// A dry run writes nothing to the data directory.
    pub(super) fn create(data_dir: &Path, is_dry_run: bool) -> Result<Workspace, RecoverError> {
        let snap_dir = data_dir.join("member/snap");
        let dir = if is_dry_run {
            env::temp_dir().join(format!("etcdutl-recover-{}", process::id()))
        } else {
            with_suffix(&snap_dir.join(STAGED_DIR), ".part")
        };
        let create = || {
            if dir.exists() {
                fs::remove_dir_all(&dir)?;
            }
            RealDisk.create_dir(&dir)
        };
        create().map_err(write_error(&dir))?;
        Ok(Workspace {
            data_dir: data_dir.into(),
            scratch_path: dir.join("scratch"),
            dir,
        })
    }

    pub(super) fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The path for a file that is unlinked as soon as it is open.
    pub(super) fn scratch_path(&self) -> &Path {
        &self.scratch_path
    }

    pub(super) fn staged_dir(&self) -> PathBuf {
        self.data_dir.join("member/snap").join(STAGED_DIR)
    }

    /// Adds the plan, and gives the directory the name under which the server finds it.
    pub(super) fn publish(&self, plan: &Plan) -> io::Result<()> {
        let member_dir = self.data_dir.join("member");
        let snap_dir = member_dir.join("snap");
        plan.save(&self.dir)?;
        // The command is usually run by root, and the server by the owner of the data.
        let owner = fs::metadata(&member_dir)?;
        let files = RealDisk
            .list(&self.dir)?
            .into_iter()
            .map(|name| self.dir.join(name));
        for path in files.chain([self.dir.clone(), snap_dir.clone()]) {
            if fs::metadata(&path)?.uid() == 0 && owner.uid() != 0 {
                chown(path, Some(owner.uid()), Some(owner.gid()))?;
            }
        }
        if self.staged_dir().exists() {
            let kept = node_recovery::set_aside(&snap_dir)?;
            progress::note(&format!(
                "Moved the result of an earlier run to {}.",
                kept.display()
            ));
        }
        rename(&self.dir, &self.staged_dir())?;
        RealDisk.sync_dir(&snap_dir)
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        // After a success, the directory no longer has this name.
        let _ = fs::remove_dir_all(&self.dir);
    }
}
