//! Helpers for tests of the log, and a simple model to compare it with.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use raft_node_wal::{
    self as wal, Metadata, Prepare, Replay, Wal, WalError, WalMetrics, WalOptions, WalSnapshot,
    disk::{Disk, fault::FaultDisk},
};
use testkit::raftpb;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Entry, HardState},
};

pub(crate) const METADATA: Metadata = Metadata {
    node_id: MemberId(0xbab3_44ef_759b_e6ee),
    cluster_id: ClusterId(0xe411_8c23_a949_8efd),
};

pub(crate) fn dir() -> &'static Path {
    Path::new("member/wal")
}

pub(crate) fn options(segment_bytes: u64) -> WalOptions {
    WalOptions {
        segment_bytes,
        segments_max: 0,
        prepare: Prepare::Inline,
        metrics: WalMetrics::default(),
    }
}

pub(crate) fn entry(term: u64, index: u64, data: impl Into<Bytes>) -> Entry {
    raftpb::entry(index, term, data)
}

pub(crate) fn state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit }
}

pub(crate) fn snapshot(index: u64, term: u64) -> WalSnapshot {
    WalSnapshot {
        index,
        term,
        conf_state: (index > 0).then(|| raftpb::voters(&[1, 2, 3])),
    }
}

/// An empty disk, and the same disk as a trait object.
pub(crate) fn memory_disk() -> (FaultDisk, Arc<dyn Disk>) {
    let disk = FaultDisk::new(7);
    (disk.clone(), Arc::new(disk))
}

pub(crate) fn file_names(disk: &Arc<dyn Disk>) -> Vec<String> {
    disk.list(dir()).expect("list")
}

pub(crate) fn wal_path(name: &str) -> PathBuf {
    dir().join(name)
}

pub(crate) fn entries(term: u64, range: std::ops::RangeInclusive<u64>, len: usize) -> Vec<Entry> {
    range
        .map(|index| entry(term, index, vec![index as u8 | 1; len]))
        .collect()
}

/// Creates a log and its parent directory.
pub(crate) fn create(disk: &Arc<dyn Disk>, segment_bytes: u64) -> Result<Wal, WalError> {
    disk.create_dir(Path::new("member"))
        .map_err(|source| WalError::Io {
            action: "create",
            path: "member".into(),
            source,
        })?;
    Wal::create(disk.clone(), dir(), METADATA, options(segment_bytes))
}

/// Opens the log from its newest snapshot.
pub(crate) fn open(disk: &Arc<dyn Disk>, segment_bytes: u64) -> Result<(Wal, Replay), WalError> {
    let newest = wal::snapshots(&**disk, dir())?.pop();
    Wal::open(disk.clone(), dir(), newest, options(segment_bytes))
}

#[derive(Clone, Debug)]
pub(crate) enum Record {
    Entry(Entry),
    State(HardState),
    /// A snapshot taken locally of the log's entries, or received from the leader to replace them.
    Snapshot(WalSnapshot, Origin),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Origin {
    Taken,
    Received,
}

/// The records that were written. The first `acknowledged` of them are durable.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub records: Vec<Record>,
    pub acknowledged: usize,
}

/// The state of a log after it has been opened.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LogState {
    pub start: WalSnapshot,
    pub hard_state: HardState,
    pub entries: Vec<Entry>,
}

impl Model {
    pub(crate) fn append(&mut self, hard_state: Option<&HardState>, entries: &[Entry]) {
        self.records
            .extend(entries.iter().cloned().map(Record::Entry));
        self.records.extend(
            hard_state
                .filter(|s| **s != HardState::default())
                .map(|s| Record::State(*s)),
        );
    }

    /// Adds a snapshot record, and the hard state that commits it.
    pub(crate) fn save_snapshot(&mut self, snapshot: &WalSnapshot, origin: Origin) {
        let before = replay_records(&self.records).hard_state;
        self.records
            .push(Record::Snapshot(snapshot.clone(), origin));
        if before.commit < snapshot.index {
            let is_newer_term = snapshot.term > before.term;
            self.records.push(Record::State(HardState {
                term: before.term.max(snapshot.term),
                vote: if is_newer_term { 0 } else { before.vote },
                commit: snapshot.index,
            }));
        }
    }

    /// The last snapshot received, if the hard state after its record is missing.
    pub(crate) fn incomplete_snapshot(&self) -> Option<WalSnapshot> {
        match self.records.last() {
            Some(Record::Snapshot(snapshot, Origin::Received)) => Some(snapshot.clone()),
            _ => None,
        }
    }

    pub(crate) fn acknowledge(&mut self) {
        self.acknowledged = self.records.len();
    }

    pub(crate) fn log_state(&self) -> LogState {
        replay_records(&self.records)
    }

    /// Checks what a restart found: all acknowledged records, and possibly some of the later ones, in order. All of
    /// it is durable from now on.
    pub(crate) fn restart(&mut self, recovered: &LogState) -> Result<(), String> {
        let surviving_count = (self.acknowledged..=self.records.len())
            .rev()
            .find(|n| replay_records(&self.records[..*n]) == *recovered);
        let Some(surviving_count) = surviving_count else {
            return Err(format!(
                "found {recovered:?}\nwhich is none of the states from {:?}\nto {:?}",
                replay_records(&self.records[..self.acknowledged]),
                self.log_state()
            ));
        };
        self.records.truncate(surviving_count);
        self.acknowledged = surviving_count;
        Ok(())
    }
}

impl LogState {
    pub(crate) fn last_index(&self) -> u64 {
        self.entries.last().map_or(self.start.index, |e| e.index)
    }

    /// The highest term in the log.
    pub(crate) fn last_term(&self) -> u64 {
        let log_term = self.entries.last().map_or(self.start.term, |e| e.term);
        log_term.max(self.hard_state.term)
    }

    pub(crate) fn from_replay(start: Option<WalSnapshot>, replay: &Replay) -> LogState {
        LogState {
            start: start.unwrap_or_default(),
            hard_state: replay.hard_state,
            entries: replay.entries.clone(),
        }
    }
}

fn replay_records(records: &[Record]) -> LogState {
    let mut log: BTreeMap<u64, Entry> = BTreeMap::new();
    let mut hard_state = HardState::default();
    let mut snapshots: Vec<(WalSnapshot, Origin)> = vec![];
    let mut start = WalSnapshot::default();
    for record in records {
        match record {
            Record::Entry(entry) => {
                log.split_off(&entry.index);
                log.insert(entry.index, entry.clone());
            }
            Record::State(state) => hard_state = *state,
            Record::Snapshot(snapshot, origin) => snapshots.push((snapshot.clone(), *origin)),
        }
        // A snapshot takes effect once its index is committed.
        while let Some((snapshot, origin)) = snapshots.first()
            && snapshot.index <= hard_state.commit
        {
            if *origin == Origin::Received {
                log.clear();
            }
            start = snapshot.clone();
            snapshots.remove(0);
        }
    }
    LogState {
        entries: log
            .into_values()
            .filter(|e| e.index > start.index)
            .collect(),
        start,
        hard_state,
    }
}
