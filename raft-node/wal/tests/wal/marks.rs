//! Sync marks: no value passes for one, and those of earlier releases still show a hole.

use std::sync::Arc;

use prost::Message;
use raft_node_wal::{
    Replay, Wal, WalError,
    disk::{Disk, fault::FaultDisk},
    salvage,
};

use crate::{
    go::{GO_WAL, first_segment},
    support::{create, dir, entries, entry, memory, names, open, path_of, state},
};

const SEGMENT_BYTES: u64 = 64 << 10;
const SECTOR: usize = 512;
/// A mark of an earlier release.
const UNTAGGED: [u8; 16] = [4, 0, 0, 0, 0, 0, 0, 0x84, 8, 4, 16, 1, 0, 0, 0, 0];

fn used(content: &[u8]) -> usize {
    let last = content.iter().rposition(|byte| *byte != 0);
    (last.expect("records") + 1).next_multiple_of(8)
}

/// Writes the entries up to `last`, and syncs each.
fn synced_log(disk: &Arc<dyn Disk>, last: u64) -> Wal {
    let mut wal = create(disk, SEGMENT_BYTES).expect("create");
    for index in 1..=last {
        let next = entries(1, index..=index, 40);
        wal.append(Some(&state(1, 1, index)), &next)
            .expect("append");
        wal.sync().expect("sync");
    }
    wal
}

fn only_segment(content: &[u8]) -> FaultDisk {
    let disk = FaultDisk::new(1);
    disk.create_dir(dir()).expect("create");
    disk.set_content(&first_segment(), content).expect("write");
    disk
}

fn replay(content: &[u8]) -> Result<Replay, WalError> {
    let disk: Arc<dyn Disk> = Arc::new(only_segment(content));
    Ok(open(&disk, SEGMENT_BYTES)?.1)
}

/// The content without the sector in which the write at `from` begins, or without the next one.
fn torn(content: &[u8], from: usize) -> [Vec<u8>; 2] {
    let next = (from + 1).next_multiple_of(SECTOR);
    [from..next, next..next + SECTOR].map(|lost| {
        let mut torn = content.to_vec();
        torn[lost].fill(0);
        torn
    })
}

/// A value that has `inner` behind two sectors of other bytes.
fn value(inner: &[u8], shift: usize) -> Vec<u8> {
    [&vec![b'x'; 2 * SECTOR + shift], inner, b"end"].concat()
}

#[test]
fn a_torn_value_with_marks_or_a_copy_of_a_log_is_a_torn_write() {
    let (other, shared) = memory();
    drop(synced_log(&shared, 30));
    let foreign = other.content(&first_segment()).expect("content");
    for (kind, shift) in (0..4).flat_map(|kind| (0..8).map(move |shift| (kind, shift))) {
        let (disk, shared) = memory();
        let mut wal = synced_log(&shared, 20);
        let own = disk.content(&first_segment()).expect("content");
        let from = used(&own);
        let inner = [&own[..from], &foreign[..used(&foreign)], GO_WAL, &UNTAGGED][kind];
        wal.append(None, &[entry(1, 21, value(inner, shift))])
            .expect("append");
        for torn in torn(&disk.content(&first_segment()).expect("content"), from) {
            let found = replay(&torn).unwrap_or_else(|error| panic!("{kind}, {shift}: {error}"));
            assert!(found.entries.len() == 20 && found.repaired.is_some());
            let log = salvage::read(&only_segment(&torn), dir(), &mut drop).expect("read");
            assert_eq!((log.commit, log.committed.len()), (20, 20));
        }
    }
}

#[test]
fn a_write_that_is_torn_within_its_mark_is_a_torn_write() {
    // With some of these lengths, a sector ends after the first or the second word of the mark.
    for len in (0..SECTOR).step_by(8) {
        let (disk, shared) = memory();
        let mut wal = create(&shared, 4096).expect("create");
        wal.append(None, &entries(1, 1..=1, len)).expect("append");
        wal.sync().expect("sync");
        let from = used(&disk.content(&first_segment()).expect("content"));
        wal.append(None, &entries(1, 2..=2, 1500)).expect("append");
        let whole = disk.content(&first_segment()).expect("content");
        let cut = (from..from + 24).map(|end| whole[..end].to_vec());
        for torn in torn(&whole, from).into_iter().chain(cut) {
            let found = replay(&torn).unwrap_or_else(|error| panic!("{len}: {error}"));
            assert_eq!(found.entries.len(), 1);
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(int64, required, tag = "1")]
    kind: i64,
    #[prost(uint32, required, tag = "2")]
    crc: u32,
    #[prost(bytes = "vec", optional, tag = "3")]
    data: Option<Vec<u8>>,
}

/// The records as a reader sees them that knows no tags; with `has_marks` as an earlier release has written them, and
/// otherwise as Go etcd. Also returns the offset of the last one.
fn without_tags(mut content: &[u8], has_marks: bool) -> (Vec<u8>, usize) {
    let mut out = Vec::new();
    let mut last = 0;
    while let len @ 1.. = u32::from_le_bytes(*content.first_chunk().expect("a length")) as usize {
        let record = Record::decode(&content[8..8 + len]).expect("a record");
        content = &content[8 + len.next_multiple_of(8)..];
        if record.kind != 4 || has_marks || out.is_empty() {
            let body = record.encode_to_vec();
            let padding = record.encoded_len().wrapping_neg() % 8;
            let top = if padding > 0 { 0x80 | padding } else { 0 };
            last = out.len();
            out.extend((body.len() as u64 | (top as u64) << 56).to_le_bytes());
            out.extend(body.into_iter().chain(vec![0; padding]));
        }
    }
    out.resize(SEGMENT_BYTES as usize, 0);
    (out, last)
}

#[test]
fn records_without_marks_are_salvaged_after_a_hole_that_the_database_has_passed() {
    let (disk, shared) = memory();
    drop(synced_log(&shared, 40));
    let ours = disk.content(&first_segment()).expect("content");
    // Our head with its key, continued by Go's server.
    let (go, _) = without_tags(&ours, false);
    let head = 8 + usize::from(go[0]).next_multiple_of(8);
    let mut content = [&ours[..24], &go[head..]].concat();
    content[SECTOR..2 * SECTOR].fill(0);
    let disk = only_segment(&content);
    let read = |applied| salvage::read_with_applied(&disk, dir(), applied, &mut drop);
    assert_eq!(read(30).expect("read").commit, 40);
    assert!(read(1).expect("read").commit < 10);
}

/// A segment whose last entry has marks in its value.
fn older_log(has_marks: bool, shift: usize) -> (Vec<u8>, usize) {
    let (disk, shared) = memory();
    let mut wal = synced_log(&shared, 20);
    wal.append(None, &[entry(1, 21, value(&UNTAGGED, shift))])
        .expect("append");
    without_tags(&disk.content(&first_segment()).expect("content"), has_marks)
}

fn has_hole(opened: Result<Replay, WalError>) -> bool {
    matches!(opened, Err(WalError::Corrupt { reason, .. }) if reason.contains("has a hole"))
}

#[test]
fn marks_without_tags_count_only_in_a_log_that_has_them() {
    for shift in 0..8 {
        let (of_go, last) = older_log(false, shift);
        for torn in torn(&of_go, last) {
            assert_eq!(replay(&torn).expect("torn").entries.len(), 20);
        }
        let (mut ours, last) = older_log(true, shift);
        assert_eq!(replay(&ours).expect("whole").entries.len(), 21);
        let [_, with_head] = torn(&ours, last + 32);
        assert_eq!(replay(&with_head).expect("torn").entries.len(), 20);
        ours[SECTOR..2 * SECTOR].fill(0);
        assert!(has_hole(replay(&ours)));
    }
}

#[test]
fn a_log_without_tags_is_continued_in_a_segment_with_them() {
    for has_marks in [false, true] {
        let disk = only_segment(&older_log(has_marks, 0).0);
        let shared: Arc<dyn Disk> = Arc::new(disk.clone());
        for index in 22..42 {
            let (mut wal, _) = open(&shared, SEGMENT_BYTES).expect("open");
            wal.append(None, &entries(1, index..=index, 100))
                .expect("append");
            wal.close().expect("close");
        }
        let names = names(&shared);
        assert_eq!(names.len(), 2);
        let mut content = disk.content(&path_of(&names[1])).expect("content");
        content[SECTOR..2 * SECTOR].fill(0);
        disk.set_content(&path_of(&names[1]), &content)
            .expect("write");
        assert!(has_hole(open(&shared, SEGMENT_BYTES).map(|(_, log)| log)));
    }
}
