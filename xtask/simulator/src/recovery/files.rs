//! Reads and copies the files of a stopped machine.

use std::path::{Path, PathBuf};

use raft_node::{
    disk::{Disk, fault::FaultDisk},
    wal::salvage,
};

use crate::{
    disk::{Disks, LOG_MOUNT, empty_disks},
    plan::Volume,
};

type Files = Vec<(PathBuf, Vec<u8>)>;

fn files_below(disk: &FaultDisk, path: &Path) -> Files {
    if let Ok(content) = disk.content(path) {
        return vec![(path.into(), content)];
    }
    let names = disk.list(path).unwrap_or_default();
    let files = |name| files_below(disk, &path.join(name));
    names.into_iter().flat_map(files).collect()
}

/// The disk and the directory of the WAL.
fn wal(disks: &Disks) -> (&FaultDisk, PathBuf) {
    let [data, log] = disks;
    let separate = Path::new(LOG_MOUNT).join("wal");
    match log.exists(&separate) {
        Ok(true) => (log, separate),
        _ => (data, "/data/member/wal".into()),
    }
}

/// The database and the WAL segments, which a recovery replaces.
pub fn replaceable(disks: &Disks) -> Files {
    let (disk, dir) = wal(disks);
    let mut files = files_below(disk, &dir);
    files.retain(|(path, _)| path.parent() == Some(&dir));
    let database = Path::new("/data/member/snap/db");
    files.extend(files_below(&disks[Volume::Data as usize], database));
    files
}

/// The member's files on each disk.
fn member_files([data, log]: &Disks) -> [Files; 2] {
    [(data, "/data"), (log, LOG_MOUNT)].map(|(disk, dir)| files_below(disk, dir.as_ref()))
}

/// The contents of all of the member's files.
pub fn contents(disks: &Disks) -> Vec<Vec<u8>> {
    let files = member_files(disks).into_iter().flatten();
    files.map(|(_, content)| content).collect()
}

fn write_files(disk: &FaultDisk, root: &str, files: Files) {
    for (path, content) in files {
        let path = PathBuf::from(format!("{root}{}", path.display()));
        let dirs = Vec::from_iter(path.ancestors().skip(1));
        let create = |dir: &&Path| disk.create_dir(dir).and_then(|()| disk.sync_dir(dir));
        let result = (dirs.iter().rev().try_for_each(create))
            .and_then(|()| disk.set_content(&path, &content));
        result.expect("a disk without a plan does not fail");
    }
}

/// Copies the member's files at one instant, like a volume snapshot.
pub fn copy(source: &Disks) -> Disks {
    let disks = empty_disks();
    for (disk, files) in disks.iter().zip(member_files(source)) {
        write_files(disk, "", files);
    }
    disks
}

/// The payloads of the entries in the WAL.
pub fn logged_requests(disks: &Disks) -> Vec<bytes::Bytes> {
    let (disk, dir) = wal(disks);
    let log = salvage::read(disk, &dir, &mut drop).unwrap_or_default();
    let entries = log.committed.into_values().chain(log.uncommitted);
    entries.map(|entry| entry.data).collect()
}

/// Copies the member's files into the directory `root` of `target`, and returns the `COPY` argument for them.
pub fn copy_member(source: &Disks, target: &FaultDisk, root: &str) -> String {
    for files in member_files(source) {
        write_files(target, root, files);
    }
    format!("{root}/data:{root}{}", wal(source).1.display())
}
