//! Tests of reading and retaining entries for followers. Whatever happened to a WAL, a reader either returns committed
//! entries or fails.

use std::{assert_matches, sync::Arc};

use proptest::prelude::*;
use raft_node_wal::{
    self as wal, Retention, Wal, WalOptions,
    disk::{Disk, fault::FaultDisk},
    reader::{Chunk, Query, Reader, Start, Unavailable},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use transport_core::raftpb::Entry;

use crate::{
    etcd_files::{ETCD_WAL, first_segment},
    support::{METADATA, dir, entry, options, snapshot, state, wal_path},
};

const SEGMENT_BYTES: u64 = 2048;
const CHUNK_BYTES: u64 = 600;

/// A member's WAL, and a model of its log.
struct Member {
    disk: FaultDisk,
    wal: Wal,
    options: WalOptions,
    /// The whole log by index, including a placeholder at 0 and the entries that only a received snapshot covers.
    log: Vec<Entry>,
    term: u64,
    commit: u64,
    /// Index of the last received snapshot.
    received_index: u64,
}

impl Member {
    fn new(seed: u64, segments_max: usize, is_from_etcd: bool) -> Member {
        let disk = FaultDisk::new(seed);
        let options = WalOptions {
            segments_max,
            ..options(SEGMENT_BYTES)
        };
        disk.create_dir(dir()).unwrap();
        if is_from_etcd {
            disk.set_content(&first_segment(), ETCD_WAL).unwrap();
        } else {
            Wal::create(Arc::new(disk.clone()), dir(), METADATA, options.clone()).unwrap();
        }
        let (wal, replay) =
            Wal::open(Arc::new(disk.clone()), dir(), None, options.clone()).unwrap();
        Member {
            disk,
            wal,
            options,
            log: [vec![Entry::default()], replay.entries].concat(),
            term: replay.hard_state.term.max(1),
            commit: replay.hard_state.commit,
            received_index: 0,
        }
    }

    fn last_index(&self) -> u64 {
        self.log.len() as u64 - 1
    }

    fn position(&self, index: u64) -> (u64, u64) {
        (index, self.log[index as usize].term)
    }

    /// Replaces up to `replaced` uncommitted entries in the model with `count` new ones, which it returns.
    fn extend(&mut self, replaced: u64, count: u64, bytes: usize) -> Vec<Entry> {
        let last_retained = self.last_index().saturating_sub(replaced).max(self.commit);
        self.term += u64::from(replaced > 0);
        self.log.truncate(last_retained as usize + 1);
        let new_entries = (last_retained + 1..=last_retained + count)
            .map(|index| entry(self.term, index, vec![self.term as u8; bytes]));
        self.log.extend(new_entries);
        self.log[last_retained as usize + 1..].to_vec()
    }

    fn append(&mut self, replaced: u64, count: u64, bytes: usize, uncommitted: u64) {
        let entries = self.extend(replaced, count, bytes);
        self.commit = self
            .commit
            .max(self.last_index().saturating_sub(uncommitted));
        self.wal
            .append(Some(&state(self.term, 1, self.commit)), &entries)
            .unwrap();
        self.wal.sync().unwrap();
    }

    fn take_snapshot(&mut self) {
        let (index, term) = self.position(self.commit);
        if index > 0 {
            self.wal.save_snapshot(&snapshot(index, term)).unwrap();
            self.wal.sync().unwrap();
            self.wal.release_to(index).unwrap();
        }
    }

    /// The snapshot may end before, at or after the end of the log that it replaces.
    fn receive_snapshot(&mut self, replaced: u64, count: u64) {
        self.extend(replaced, count, 1);
        self.commit = self.last_index();
        self.received_index = self.last_index();
        self.take_snapshot();
    }

    /// Simulates a power loss and reopens the WAL.
    fn restart(&mut self) {
        self.disk = self.disk.crash();
        let start = wal::snapshots(&self.disk, dir()).unwrap().pop();
        self.wal = Wal::open(
            Arc::new(self.disk.clone()),
            dir(),
            start,
            self.options.clone(),
        )
        .unwrap()
        .0;
    }

    fn step(&mut self, rng: &mut SmallRng, reader: &mut Reader) {
        let replaced = rng.random_range(0..12);
        let count = rng.random_range(1..6);
        match rng.random_range(0..30) {
            0 => self.receive_snapshot(replaced, count),
            1..3 => {
                self.restart();
                *reader = Reader::new(CHUNK_BYTES);
            }
            3..6 => self.take_snapshot(),
            6..13 => self.append(replaced, count, rng.random_range(0..200), 20),
            _ => self.append(0, count, rng.random_range(0..200), replaced),
        }
    }

    fn segments(&self) -> Vec<String> {
        let mut names = self.disk.list(dir()).unwrap();
        names.retain(|name| name.ends_with(".wal"));
        names
    }

    /// Returns an index after which the WAL is guaranteed to contain all entries.
    fn complete_after(&self) -> u64 {
        let parse_hex = |digits| u64::from_str_radix(digits, 16).unwrap();
        let names = self.segments();
        // A power loss can undo some removals and not others.
        let gap = names
            .windows(2)
            .rposition(|pair| parse_hex(&pair[0][..16]) + 1 != parse_hex(&pair[1][..16]));
        parse_hex(&names[gap.map_or(0, |position| position + 1)][17..33]).max(self.received_index)
    }

    fn query(&self, start: Start) -> Query {
        Query {
            start,
            anchor: self.position(self.commit),
            total_bytes_max: u64::MAX,
            end: Default::default(),
        }
    }

    fn expected_start(&self, start: &Start) -> u64 {
        let matching = start
            .after
            .clone()
            .rfind(|index| self.position(*index).1 <= start.term_max);
        matching.unwrap_or(*start.after.start())
    }

    /// Reads a chunk and compares it with the model. Returns its last index.
    fn read(&self, reader: &mut Reader, query: &Query) -> Result<u64, Unavailable> {
        let result = (0..10_000).find_map(|_| reader.read(&self.disk, dir(), query).transpose());
        let Chunk { after, entries } = result.expect("the scan ends")?;
        assert_eq!(after, self.position(self.expected_start(&query.start)));
        let last = entries.last().expect("an entry").index;
        assert!(last <= query.anchor.0);
        assert_eq!(entries, self.log[after.0 as usize + 1..=last as usize]);
        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        assert!(entries.len() == 1 || bytes as u64 <= CHUNK_BYTES);
        Ok(last)
    }

    fn read_all(&self, reader: &mut Reader, mut after: u64) -> Result<(), Unavailable> {
        while after < self.commit {
            after = self.read(reader, &self.query(Start::after(after)))?;
        }
        Ok(())
    }

    fn can_read_all(&self, after: u64) -> bool {
        self.read_all(&mut Reader::new(CHUNK_BYTES), after).is_ok()
    }

    fn corrupt(&self, rng: &mut SmallRng) {
        let names = self.segments();
        let path = wal_path(&names[rng.random_range(0..names.len())]);
        let mut bytes = self.disk.content(&path).unwrap();
        let offset = rng.random_range(0..bytes.len());
        match rng.random_range(0..5) {
            0 => return self.disk.remove(&path).unwrap(),
            1 => bytes.truncate(offset),
            2 => bytes[offset / 8 * 8..].fill(0),
            3 => bytes.chunks_mut(512).nth(offset / 512).unwrap().fill(0),
            _ => bytes[offset] ^= 1 << rng.random_range(0..8),
        }
        self.disk.set_content(&path, &bytes).unwrap();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn a_reader_returns_exactly_the_committed_entries_in_the_wal(
        seed: u64, steps in 1..80, segments_max in 0..6usize, is_from_etcd: bool,
    ) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut member = Member::new(seed, segments_max, is_from_etcd);
        let mut reused_reader = Reader::new(CHUNK_BYTES);
        for _ in 0..steps {
            member.step(rng, &mut reused_reader);
            if member.commit == 0 {
                continue;
            }
            let anchor = rng.random_range(member.commit.saturating_sub(5).max(1)..=member.commit);
            let latest = rng.random_range(anchor.saturating_sub(40)..anchor);
            let start = Start {
                after: latest.saturating_sub(rng.random_range(0..30))..=latest,
                term_max: member.position(latest).1.saturating_sub(rng.random_range(0..2)),
            };
            let is_complete = member.expected_start(&start) >= member.complete_after();
            let mut query = Query { anchor: member.position(anchor), ..member.query(start) };
            for reader in [&mut Reader::new(CHUNK_BYTES), &mut reused_reader] {
                let result = member.read(reader, &query);
                prop_assert!(result.is_ok() || !is_complete, "{query:?}: {result:?}");
            }
            query.anchor.1 += 1;
            prop_assert!(member.read(&mut Reader::new(CHUNK_BYTES), &query).is_err(), "the anchor is from another log");
        }
        let after = member.complete_after();
        member.read_all(&mut reused_reader, after).unwrap();
        member.corrupt(rng);
        // One reader scanned the WAL before it was corrupted. Either reader may fail, but `read` checks whatever they
        // return.
        for reader in [&mut Reader::new(CHUNK_BYTES), &mut reused_reader] {
            let _ = member.read_all(reader, after);
        }
    }

    #[test]
    fn segments_are_retained_within_the_limits(
        segments_max in 1..8usize, bytes_max in 0..20 * SEGMENT_BYTES,
        absent in proptest::option::of(1..60u64), catching_up in proptest::option::of(1..60u64),
    ) {
        let mut member = Member::new(0, segments_max, false);
        // An identical log that is never purged shows which segments each follower needs.
        let mut unpurged = Member::new(0, 0, false);
        member.wal.retain(Retention { absent, catching_up, bytes_max }).unwrap();
        for _ in 0..30 {
            for member in [&mut member, &mut unpurged] {
                member.append(0, 3, 200, 0);
                member.take_snapshot();
                member.take_snapshot();
            }
            let all_segments = unpurged.segments();
            let segments_needed = |index: Option<u64>| index.map_or(1, |index| {
                1 + all_segments.iter().filter(|name| u64::from_str_radix(&name[17..33], 16).unwrap() > index).count()
            });
            let released_bytes = |count: usize| -> u64 {
                let names = all_segments[all_segments.len() - count..all_segments.len() - 1].iter();
                names.map(|name| unpurged.disk.content(&wal_path(name)).unwrap().len() as u64).sum()
            };
            let within_byte_limit = (1..=segments_needed(catching_up)).rfind(|count| released_bytes(*count) <= bytes_max).unwrap();
            let retained = within_byte_limit.max(segments_needed(absent).min(segments_max));
            prop_assert_eq!(&member.segments()[..], &all_segments[all_segments.len() - retained..]);
            for index in absent.into_iter().chain(catching_up) {
                prop_assert_eq!(member.can_read_all(index), segments_needed(Some(index)) <= retained);
            }
        }
        member.wal.retain(Retention::default()).unwrap();
        prop_assert_eq!(member.segments().len(), 1);
    }
}

#[test]
fn nothing_is_retained_while_the_disk_is_nearly_full() {
    let mut member = Member::new(0, 5, false);
    let retention = Retention {
        absent: Some(1),
        catching_up: Some(1),
        bytes_max: u64::MAX,
    };
    member.wal.retain(retention).unwrap();
    for is_low_on_space in [false, true] {
        for _ in 0..20 {
            member.append(0, 3, 200, 0);
            member.take_snapshot();
        }
        assert_eq!(member.segments().len() == 1, is_low_on_space);
        member.wal.release_space().unwrap();
        assert_eq!(member.segments().len(), 1);
    }
}

#[test]
fn retained_segments_never_fill_the_disk() {
    let mut member = Member::new(0, 5, false);
    member.disk.set_capacity(Some(20 * SEGMENT_BYTES));
    let retention = Retention {
        absent: None,
        catching_up: Some(1),
        bytes_max: u64::MAX,
    };
    member.wal.retain(retention).unwrap();
    let mut max_segments = 0;
    for _ in 0..300 {
        member.append(0, 1, 200, 0);
        member.take_snapshot();
        max_segments = max_segments.max(member.segments().len());
        let free = member.disk.free_bytes(&wal_path("")).unwrap();
        assert!(free >= 2 * SEGMENT_BYTES, "{free}");
    }
    assert!(max_segments > 5);
}

/// The CRC does not cover a record's type or length, so a flipped bit could hide the record that overwrites an entry.
#[test]
fn no_flipped_bit_changes_the_entries() {
    let mut member = Member::new(0, 0, false);
    member.append(0, 2, 3, 0);
    member.append(0, 2, 3, 2);
    member.append(1, 2, 3, 0);
    member.append(0, 2, 3, 2);
    member.receive_snapshot(2, 2);
    member.append(0, 2, 3, 1);
    member.append(1, 2, 3, 0);
    let intact = member.disk.content(&first_segment()).unwrap();
    let used_len = intact.iter().rposition(|byte| *byte != 0).unwrap();
    for bit in 0..8 * used_len {
        let mut bytes = intact.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        member.disk.set_content(&first_segment(), &bytes).unwrap();
        assert!(!member.can_read_all(1), "bit {bit} hides the gap");
        member.can_read_all(member.received_index);
        for after in 1..5 {
            let query = Query {
                anchor: member.position(5),
                ..member.query(Start::after(after))
            };
            let _ = member.read(&mut Reader::new(CHUNK_BYTES), &query);
        }
    }
}

#[test]
fn a_large_segment_is_scanned_in_steps() {
    let mut member = Member::new(0, 0, false);
    member.append(0, 20, 1 << 20, 0);
    let mut reader = Reader::new(CHUNK_BYTES);
    let mut query = member.query(Start::after(1));
    assert!(reader.read(&member.disk, dir(), &query).unwrap().is_none());
    assert_eq!(member.read(&mut reader, &query).unwrap(), 2);
    query.total_bytes_max = 18 << 20;
    assert_matches!(member.read(&mut reader, &query), Err(Unavailable::TooLarge));
}

#[test]
fn an_oversized_read_is_rejected_from_segment_sizes_without_a_scan() {
    let mut member = Member::new(0, 0, false);
    member.append(0, 20, 1 << 20, 0);
    let mut query = member.query(Start::after(1));
    query.end = member.wal.end();
    query.total_bytes_max = 21 << 20;
    assert_eq!(
        member.read(&mut Reader::new(CHUNK_BYTES), &query).unwrap(),
        2
    );
    // A single call could not scan this much data.
    query.total_bytes_max = 18 << 20;
    let result = Reader::new(CHUNK_BYTES).read(&member.disk, dir(), &query);
    assert_matches!(result, Err(Unavailable::TooLarge));
}
