//! Fuzzes the readers for files that another program may have written: WALs, snapshots and databases.

use std::{ops::ControlFlow, path::Path};

use kvstore::{
    backend::ALL_ROWS,
    bolt::{FileView, disk::MemoryDisk},
};
use raft_node::{
    disk::{Disk, fault::FaultDisk},
    snap, wal,
};

/// Reads the input as a WAL with one segment. A second read must give the same result.
pub fn wal(data: &[u8]) {
    let dir = Path::new("wal");
    let disk = disk_with_file(dir, "0000000000000000-0000000000000000.wal", data);
    let read = || {
        let state = wal::verify(&disk, dir, None).map_err(|error| error.to_string());
        let snapshots = wal::snapshots(&disk, dir).map_err(|error| error.to_string());
        (state, snapshots)
    };
    assert_eq!(read(), read());
}

/// Reads the input as a snapshot file.
pub fn snap(data: &[u8]) {
    let dir = Path::new("snap");
    let name = "0000000000000001-0000000000000001.snap";
    let disk = disk_with_file(dir, name, data);
    let _ = snap::read(&disk, &dir.join(name));
}

pub(super) fn disk_with_file(dir: &Path, name: &str, data: &[u8]) -> FaultDisk {
    let disk = FaultDisk::new(0);
    disk.create_dir(dir)
        .expect("a disk without a plan does not fail");
    disk.create(&dir.join(name))
        .expect("a disk without a plan does not fail");
    disk.set_content(&dir.join(name), data)
        .expect("the file is there");
    disk
}

/// A bbolt file. Every bucket can be read to its end, no row is longer than the file, and both kinds of lookup agree.
pub fn bolt(data: &[u8]) {
    let Ok(file) = FileView::with_disk(MemoryDisk::new(data.to_vec()), 1 << 20) else {
        return;
    };
    let names: Vec<Vec<u8>> = file.buckets().map(<[u8]>::to_vec).collect();
    for name in names {
        let mut keys = Vec::new();
        let _ = file.scan(&name, ALL_ROWS, &mut |key, value| {
            assert!(key.len() <= data.len() && value.len() <= data.len());
            keys.push(key.to_vec());
            // The reader must detect pages that refer to themselves.
            assert!(keys.len() <= data.len());
            ControlFlow::Continue(())
        });
        keys.sort();
        keys.dedup();
        let keys = Vec::from_iter(keys.iter().map(Vec::as_slice));
        let _ = file.get_each(&name, &keys, &mut |index, value| {
            if let Ok(single_value) = file.get(&name, keys[index]) {
                assert_eq!(single_value.as_deref(), Some(value));
            }
            ControlFlow::Continue(())
        });
    }
}

/// The v2 store membership tree in a snapshot. A decoded tree must survive a round trip.
pub fn v2store(data: &[u8]) {
    let _ = kvstore::v2store::holds_client_keys(data);
    if let Ok(membership) = kvstore::v2store::parse(data) {
        let rendered = kvstore::v2store::render(&membership);
        let reparsed = kvstore::v2store::parse(&rendered).expect("its own rendering");
        assert_eq!(kvstore::v2store::render(&reparsed), rendered);
    }
}
