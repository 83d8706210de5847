//! Runs random operations on a disk that loses power and fails. Checks that no acknowledged record is lost, and that
//! the log can always be opened after a crash.

use std::{io, path::Path, sync::Arc};

use bytes::Bytes;
use raft_node_wal::{
    self as wal, Prepare, Wal, WalError, WalMetrics, WalOptions, WalSnapshot,
    disk::{
        Disk,
        fault::{FaultDisk, Plan},
    },
};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use transport_core::raftpb::{Entry, HardState};

use crate::support::{LogState, METADATA, Model, Origin, dir, entry, snapshot, state};

const SEEDS: u64 = 1500;
const INCARNATIONS: usize = 4;
const OPERATIONS: usize = 40;

#[test]
fn acknowledged_records_survive_random_crashes_and_disk_faults() {
    let mut coverage = Coverage::default();
    for seed in std::env::var("SEED").map_or(0, |s| s.parse().unwrap())..SEEDS {
        let mut run = Run::new(seed);
        for incarnation in 0..INCARNATIONS {
            if let Err(error) = run.run_incarnation(&mut coverage) {
                panic!("seed {seed}, life {incarnation}: {error}");
            }
        }
    }
    // Check that the seeds reach the interesting cases.
    println!("{coverage:?}");
    assert!(
        coverage.stopped > 1000 && coverage.failed > 500,
        "{coverage:?}"
    );
    assert!(
        coverage.repaired > 100 && coverage.cuts > 1000,
        "{coverage:?}"
    );
    assert!(
        coverage.snapshots > 1000 && coverage.received > 300,
        "{coverage:?}"
    );
    assert!(
        coverage.stopped_in_open > 50 && coverage.unacknowledged > 300,
        "{coverage:?}"
    );
}

#[derive(Debug, Default)]
struct Coverage {
    stopped: u32,
    stopped_in_open: u32,
    failed: u32,
    repaired: u32,
    cuts: u32,
    snapshots: u32,
    received: u32,
    unacknowledged: u32,
}

struct Run {
    rng: StdRng,
    disk: FaultDisk,
    options: WalOptions,
    model: Model,
    created: bool,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let options = WalOptions {
            segment_bytes: [1024, 2048, 4096, 16384][rng.random_range(0..4)],
            segments_max: rng.random_range(0..3),
            prepare: Prepare::Inline,
            metrics: WalMetrics::default(),
        };
        Run {
            disk: FaultDisk::new(seed),
            rng,
            options,
            model: Model::default(),
            created: false,
        }
    }

    /// Simulates one process: it opens the WAL, runs random operations, and exits with or without a machine crash.
    fn run_incarnation(&mut self, coverage: &mut Coverage) -> Result<(), String> {
        let fault_operation = self.rng.random_range(1..200);
        let plan = match self.rng.random_range(0..4) {
            0 => Plan::default(),
            1 => Plan {
                fail_at: Some((
                    fault_operation,
                    [io::ErrorKind::StorageFull, io::ErrorKind::Other]
                        [fault_operation as usize % 2],
                )),
                ..Plan::default()
            },
            _ => Plan {
                stop_at: Some(fault_operation),
                ..Plan::default()
            },
        };
        self.disk.plan(plan);
        let disk: Arc<dyn Disk> = Arc::new(self.disk.clone());
        match self.start(&disk, coverage)? {
            Ok(wal) => self.run_operations(wal, coverage)?,
            Err(error) => {
                self.check_expected_error(&error)?;
                coverage.stopped_in_open += u32::from(self.disk.is_stopped());
            }
        }
        coverage.stopped += u32::from(self.disk.is_stopped());
        coverage.failed += u32::from(
            plan.fail_at
                .is_some_and(|(operation, _)| self.disk.operations() >= operation),
        );
        // Without a crash, the next process finds the page cache unchanged.
        if self.disk.is_stopped() || self.rng.random_bool(0.6) {
            self.disk = self.disk.crash();
        } else {
            self.disk.plan(Plan::default());
            let disk = self.disk.clone();
            disk.plan(Plan::default());
        }
        Ok(())
    }

    /// An error is expected only if the disk has failed.
    fn check_expected_error(&self, error: &WalError) -> Result<(), String> {
        match error {
            WalError::Io { source, .. }
                if self.disk.is_stopped() || source.to_string().contains("injected") =>
            {
                Ok(())
            }
            WalError::Failed | WalError::Full { .. } => Ok(()),
            other => Err(format!("unexpected error: {other}")),
        }
    }

    fn start(
        &mut self,
        disk: &Arc<dyn Disk>,
        coverage: &mut Coverage,
    ) -> Result<Result<Wal, WalError>, String> {
        let exists = match wal::exists(&**disk, dir()) {
            Ok(exists) => exists,
            Err(error) => return Ok(Err(error)),
        };
        if !exists {
            if self.created {
                return Err("the log is gone".into());
            }
            if let Err(source) = disk.create_dir(Path::new("member")) {
                return Ok(Err(WalError::Io {
                    action: "create",
                    path: "member".into(),
                    source,
                }));
            }
            let created = Wal::create(disk.clone(), dir(), METADATA, self.options.clone());
            self.created |= created.is_ok();
            return Ok(created);
        }
        let start = match wal::snapshots(&**disk, dir()) {
            Ok(mut snapshots) => snapshots.pop(),
            Err(error) => return Ok(Err(error)),
        };
        let verified_state =
            wal::verify(&**disk, dir(), start.clone()).map_err(|e| e.to_string())?;
        let (wal, replay) =
            match Wal::open(disk.clone(), dir(), start.clone(), self.options.clone()) {
                Ok(opened) => opened,
                Err(error) => return Ok(Err(error)),
            };
        self.created = true;
        if replay.metadata != METADATA || verified_state != replay.hard_state {
            return Err(format!("{replay:?} but verified {verified_state:?}"));
        }
        coverage.repaired += u32::from(replay.repaired.is_some());
        let acknowledged = self.model.acknowledged;
        self.model.restart(&LogState::from_replay(start, &replay))?;
        coverage.unacknowledged += u32::from(self.model.records.len() > acknowledged);
        Ok(Ok(wal))
    }

    fn run_operations(&mut self, mut wal: Wal, coverage: &mut Coverage) -> Result<(), String> {
        // After an incomplete snapshot, the leader sends the same one again.
        if let Some(received) = self.model.incomplete_snapshot()
            && let Err(error) = self.receive(&mut wal, &received, coverage)
        {
            return self.check_expected_error(&error);
        }
        for _ in 0..OPERATIONS {
            let result = match self.rng.random_range(0..20) {
                0..12 => self.append(&mut wal),
                12..16 => wal.sync().map(|()| self.model.acknowledge()),
                16..18 => self.take_snapshot(&mut wal, coverage),
                18 => self.receive_snapshot(&mut wal, coverage),
                _ => {
                    let index = self.durable_snapshot_index();
                    wal.release_to(index)
                }
            };
            if let Err(error) = result {
                self.check_expected_error(&error)?;
                if matches!(error, WalError::Full { .. }) {
                    // Nothing was written, and the log still works.
                    return wal.sync().map_err(|error| error.to_string());
                }
                // After an error, every call must fail.
                if wal.sync().is_ok() || wal.append(Some(&state(99, 1, 1)), &[]).is_ok() {
                    return Err("the log worked on after an error".into());
                }
                return Ok(());
            }
        }
        // The disk may have stopped during the last call, in an operation whose failure is not reported as an error.
        let names = FaultDisk::list(&self.disk, dir()).unwrap_or_default();
        let segments = names.iter().filter(|name| name.ends_with(".wal")).count();
        coverage.cuts += segments.saturating_sub(1) as u32;
        if self.rng.random_bool(0.3) {
            match wal.close() {
                Ok(()) => self.model.acknowledge(),
                Err(error) => self.check_expected_error(&error)?,
            }
        }
        Ok(())
    }

    /// Appends new entries or replaces uncommitted ones, with or without a hard state.
    fn append(&mut self, wal: &mut Wal) -> Result<(), WalError> {
        let current = self.model.log_state();
        let last_index = current.last_index();
        let mut term = current.last_term().max(1);
        let mut first_index = last_index + 1;
        let floor = current.hard_state.commit.max(current.start.index);
        if last_index > floor && self.rng.random_bool(0.15) {
            first_index = self.rng.random_range(floor + 1..=last_index);
            term += 1;
        }
        let count = self.rng.random_range(0..5u64);
        let entries: Vec<_> = (first_index..first_index + count)
            .map(|index| entry(term, index, self.payload()))
            .collect();
        let new_last_index = entries.last().map_or(last_index, |e: &Entry| e.index);
        let hard_state = self.rng.random_bool(0.6).then(|| HardState {
            term,
            vote: self.rng.random_range(0..4),
            commit: self.rng.random_range(
                current.hard_state.commit..=new_last_index.max(current.hard_state.commit),
            ),
        });
        // Update the model first, because part of the append may survive an error.
        self.model.append(hard_state.as_ref(), &entries);
        wal.append(hard_state.as_ref(), &entries)
    }

    fn payload(&mut self) -> Bytes {
        let len = match self.rng.random_range(0..10) {
            0 => 0,
            1 => self.rng.random_range(2000..6000),
            _ => self.rng.random_range(1..400),
        };
        // Zeros look like unused space.
        let is_all_zeros = self.rng.random_bool(0.2);
        let mut bytes = vec![0; len];
        if !is_all_zeros {
            self.rng.fill(&mut bytes[..]);
        }
        bytes.into()
    }

    fn take_snapshot(&mut self, wal: &mut Wal, coverage: &mut Coverage) -> Result<(), WalError> {
        let current = self.model.log_state();
        let committed_count = current
            .entries
            .iter()
            .filter(|e| e.index <= current.hard_state.commit)
            .count();
        if committed_count == 0 {
            return Ok(());
        }
        let snapshot_entry = &current.entries[self.rng.random_range(0..committed_count)];
        let local_snapshot = snapshot(snapshot_entry.index, snapshot_entry.term);
        self.model.save_snapshot(&local_snapshot, Origin::Taken);
        wal.save_snapshot(&local_snapshot)?;
        coverage.snapshots += 1;
        self.sync_and_release(wal, local_snapshot.index)
    }

    /// Receives a snapshot from the leader that is either ahead of the log or replaces conflicting entries.
    fn receive_snapshot(&mut self, wal: &mut Wal, coverage: &mut Coverage) -> Result<(), WalError> {
        let current = self.model.log_state();
        let last_index = current.last_index();
        let index = self
            .rng
            .random_range(current.hard_state.commit..=last_index + 50)
            + 1;
        let received = snapshot(index, current.last_term() + 1);
        self.receive(wal, &received, coverage)
    }

    fn receive(
        &mut self,
        wal: &mut Wal,
        received: &WalSnapshot,
        coverage: &mut Coverage,
    ) -> Result<(), WalError> {
        let term = received.term;
        let index = received.index;
        let next_entries = [entry(term, index + 1, self.payload())];
        let hard_state = state(term, 0, index + 1);
        self.model.save_snapshot(received, Origin::Received);
        wal.save_snapshot(received)?;
        self.model.append(Some(&hard_state), &next_entries);
        wal.append(Some(&hard_state), &next_entries)?;
        coverage.received += 1;
        self.sync_and_release(wal, index)
    }

    fn sync_and_release(&mut self, wal: &mut Wal, index: u64) -> Result<(), WalError> {
        wal.sync()?;
        self.model.acknowledge();
        wal.release_to(index)
    }

    fn durable_snapshot_index(&self) -> u64 {
        let mut durable = self.model.clone();
        durable.records.truncate(durable.acknowledged);
        durable.log_state().start.index
    }
}
