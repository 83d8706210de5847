//! A missing checksum is detected, and a snapshot contains only validated pages of its own state.

use std::assert_matches;

use super::{simulated::SimulatedDisk, *};
use crate::disk::Disk;

/// A database with short and long leaves, and with free pages that hold the byte 0xEE.
fn database_with_stale_pages() -> (SimulatedDisk, Database) {
    let disk = SimulatedDisk::new(1, Vec::new());
    let database = Database::with_disk(disk.clone(), 1 << 20).unwrap();
    let rows = numbered_rows(150, |row| if row % 50 == 7 { 20_000 } else { 200 });
    let stale_rows = rows.iter().map(|(key, _)| (key.clone(), vec![0xEE; 500]));
    for rows in [stale_rows.collect(), rows] {
        let changes = rows.iter().map(put).collect();
        database.commit(&[(b"key", changes)]).unwrap();
    }
    (disk, database)
}

fn read_in_chunks(view: &FileView, chunk_size: usize) -> Result<Vec<u8>, BoltError> {
    let mut snapshot = vec![1; view.image_len() as usize];
    for (index, buffer) in snapshot.chunks_mut(chunk_size).enumerate() {
        view.read_image((index * chunk_size) as u64, buffer)?;
    }
    Ok(snapshot)
}

#[test]
fn a_zeroed_sector_or_page_is_detected_on_open_and_when_reading_a_db_snapshot() {
    let (disk, database) = database_with_stale_pages();
    let snapshot = read_snapshot(&database.view());
    let mut detected = 0;
    for len in [512, 4096] {
        for offset in (2 * 4096..snapshot.len()).step_by(len) {
            let original = &snapshot[offset..offset + len];
            let zeros = vec![0; len];
            if original == zeros {
                continue;
            }
            disk.write(offset as u64, &zeros).unwrap();
            let open_result = open(&disk.content()).map(drop);
            let snapshot_result = read_in_chunks(&database.view(), 10_000).map(drop);
            for outcome in [open_result, snapshot_result] {
                assert_matches!(outcome, Err(BoltError::Damaged { .. }), "{offset}");
            }
            disk.write(offset as u64, original).unwrap();
            detected += 1;
        }
    }
    assert!(detected > 150, "{detected}");
}

#[test]
fn reading_a_db_snapshot_rejects_a_stale_page_with_a_valid_checksum() {
    let (disk, database) = database_with_stale_pages();
    let view = database.view();
    let tree::Root::Tree(root) = view.state().buckets[0].root else {
        panic!("the bucket is too large to be inline");
    };
    let page_id = database.file.load(root, u64::MAX).unwrap().child(0);
    let mut node = node::Node::default();
    let mut page = Vec::new();
    node.push(node::Element {
        key: b"older",
        value: b"row",
        kind: node::Kind::Row,
    });
    node.encode_pages(page_id, 4096, &mut page);
    disk.write(page_id * 4096, &page).unwrap();
    let snapshot_result = read_in_chunks(&view, 1 << 20);
    assert_matches!(snapshot_result, Err(BoltError::Damaged { page, .. }) if page == page_id);
}

#[test]
fn checksums_are_verified_on_pages_without_the_checksum_marker() {
    let mut file = read_snapshot(&database_with_stale_pages().1.view());
    let expected = read_all(&file).unwrap();
    for_each_page(&mut file, |page| {
        close_gap(page);
        let (content, checksum) = page.split_last_chunk_mut().unwrap();
        *checksum = crc32c::crc32c(content).to_le_bytes();
    });
    assert_eq!(read_all(&file).unwrap(), expected);
    let value_offset = file.windows(100).position(|bytes| bytes == [7; 100]);
    file[value_offset.unwrap() + 50] ^= 1;
    assert!(matches!(open(&file), Err(BoltError::Damaged { .. })));
}

#[test]
fn a_db_snapshot_has_no_stale_rows_for_any_chunk_size() {
    let (disk, database) = database_with_stale_pages();
    let has_old_rows = |file: &[u8]| file.windows(8).any(|bytes| bytes == [0xEE; 8]);
    let view = database.view();
    let snapshot = read_snapshot(&view);
    assert!(has_old_rows(&disk.content()) && !has_old_rows(&snapshot));
    assert_eq!(read_all(&snapshot).unwrap()[0].1, read_rows(&view, b"key"));
    for chunk_size in [7, 1000, 4096, 4100, 3 * 4096, 50_000] {
        assert!(
            read_in_chunks(&view, chunk_size).unwrap() == snapshot,
            "{chunk_size}"
        );
    }
}

#[test]
fn db_snapshots_of_etcd_files_contain_all_their_rows() {
    for file in [ETCD_3_4_DB, ETCD_3_6_SNAPSHOT, BULK_REWRITTEN_DB] {
        let snapshot = read_in_chunks(&open(file).unwrap(), 5000).unwrap();
        assert_eq!(read_all(&snapshot).unwrap(), read_all(file).unwrap());
    }
}
