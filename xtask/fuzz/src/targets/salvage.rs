//! The readers of `etcdutl repair`, which go on after damage.

use std::path::Path;

use kvstore::{
    bolt::{disk::MemoryDisk, salvage::Remains},
    salvage::{Rebuilt, survey},
};
use raft_node::wal;

use super::files::with_file;

/// A log of one segment. Its entries are no longer than the file, and agree with those that a start reads.
pub fn wal(data: &[u8]) {
    let dir = Path::new("wal");
    let disk = with_file(dir, "0000000000000000-0000000000000000.wal", data);
    let log = wal::salvage::read(&disk, dir, &mut drop).expect("the file opens");
    let entries = log.committed.values().chain(&log.uncommitted);
    assert!(entries.map(|entry| entry.data.len()).sum::<usize>() <= data.len());
    assert!(log.committed.keys().all(|index| *index <= log.commit));
    for entry in wal::entries(&disk, dir, None).unwrap_or_default() {
        assert!(
            log.committed
                .get(&entry.index)
                .is_none_or(|found| *found == entry)
        );
    }
}

/// A database file. A state without a flaw opens as a store, and one with flaws opens or is refused.
pub fn bolt(data: &[u8]) {
    let Ok(remains) = Remains::on(MemoryDisk::new(data.to_vec())) else {
        return;
    };
    let mut bytes = 0;
    for state in survey(&remains, &mut |row| bytes += row) {
        for flaw in &state.flaws {
            assert!(!flaw.to_string().contains(char::is_control), "{flaw}");
        }
        let opened = Rebuilt::open(Some(&state), None, &mut drop);
        if let (Err(error), []) = (opened, &state.flaws[..]) {
            panic!("{error}");
        }
    }
    assert!(bytes <= 3 * data.len() as u64);
}
