//! Fuzzes the readers behind `etcdutl repair`, which continue past corruption.

use std::path::Path;

use kvstore::{
    bolt::{disk::MemoryDisk, salvage::SalvageFile},
    salvage::{Rebuilt, inspect},
};
use raft_node::wal;

use super::files::disk_with_file;

/// A WAL with one segment. The salvaged entries must be no larger than the file, and must match those read at startup.
pub fn wal(data: &[u8]) {
    let dir = Path::new("wal");
    let disk = disk_with_file(dir, "0000000000000000-0000000000000000.wal", data);
    let log = wal::salvage::read(&disk, dir, &mut drop).expect("the file opens");
    let entries = log.committed.values().chain(&log.uncommitted);
    assert!(entries.map(|entry| entry.data.len()).sum::<usize>() <= data.len());
    assert!(log.committed.keys().all(|index| *index <= log.commit));
    for entry in wal::entries(&disk, dir, None).unwrap_or_default() {
        assert!(
            log.committed
                .get(&entry.index)
                .is_none_or(|salvaged| *salvaged == entry)
        );
    }
}

/// A database file. A state without corruption must open as a store; a corrupt one may open or be rejected.
pub fn bolt(data: &[u8]) {
    let Ok(file) = SalvageFile::with_disk(MemoryDisk::new(data.to_vec())) else {
        return;
    };
    let mut total_bytes = 0;
    for state in inspect(&file, &mut |row_bytes| total_bytes += row_bytes) {
        for defect in &state.defects {
            assert!(!defect.to_string().contains(char::is_control), "{defect}");
        }
        let open_result = Rebuilt::open(Some(&state), None, &mut drop);
        if let (Err(error), []) = (open_result, &state.defects[..]) {
            panic!("{error}");
        }
    }
    assert!(total_bytes <= 3 * data.len() as u64);
}
