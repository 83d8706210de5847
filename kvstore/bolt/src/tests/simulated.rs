//! An in-memory disk with simulated crashes and errors, reproducible from a seed.
//!
//! Writes are visible immediately, but durable only after a sync. After a power loss, each 512-byte sector may hold any
//! version that it has had since the last sync, and the file may have any of its lengths since then.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use crate::disk::Disk;

const SECTOR_SIZE: usize = 512;

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The power fails during the operation.
    PowerLoss,
    /// The operation fails, possibly after taking partial effect. Later operations succeed. Data that a failed sync did
    /// not write is silently lost, as on Linux.
    Error,
    /// The disk is full until the fault is cleared or replaced.
    DiskFull,
}

/// The simulated disk. Clones share it.
#[derive(Clone)]
pub(super) struct SimulatedDisk(Arc<Mutex<State>>);

struct State {
    content: Vec<u8>,
    durable: Vec<u8>,
    /// The versions of each sector since the last sync, oldest first.
    versions: BTreeMap<usize, Vec<[u8; SECTOR_SIZE]>>,
    lengths: Vec<usize>,
    random: SmallRng,
    operations: u64,
    scheduled_fault: Option<(u64, Fault)>,
    has_lost_power: bool,
    /// Whether to skip every second sync, namely the first of each commit's two syncs.
    skips_syncs: bool,
    syncs: u64,
}

impl SimulatedDisk {
    pub(super) fn new(seed: u64, content: Vec<u8>) -> Self {
        SimulatedDisk(Arc::new(Mutex::new(State {
            durable: content.clone(),
            content,
            versions: BTreeMap::new(),
            lengths: Vec::new(),
            random: SmallRng::seed_from_u64(seed),
            operations: 0,
            scheduled_fault: None,
            has_lost_power: false,
            skips_syncs: false,
            syncs: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Schedules a fault for the n-th operation from now. `None` clears the scheduled fault.
    pub(super) fn schedule_fault(&self, fault: Option<(u64, Fault)>) {
        let mut state = self.lock();
        state.scheduled_fault =
            fault.map(|(operations, fault)| (state.operations + operations, fault));
    }

    /// Makes every other sync a no-op, starting with the next one.
    pub(super) fn skip_every_other_sync(&self) {
        let mut state = self.lock();
        state.skips_syncs = true;
        state.syncs = 0;
    }

    /// Simulates killing the process: the next process sees all writes, but a power loss may still undo those that were
    /// not synced. Returns `None` if the power has already failed.
    pub(super) fn kill(&self) -> Option<SimulatedDisk> {
        let mut state = self.lock();
        let next = State {
            content: state.content.clone(),
            durable: state.durable.clone(),
            versions: state.versions.clone(),
            lengths: state.lengths.clone(),
            random: SmallRng::from_rng(&mut state.random),
            operations: 0,
            scheduled_fault: None,
            has_lost_power: false,
            skips_syncs: false,
            syncs: 0,
        };
        (!state.has_lost_power).then(|| SimulatedDisk(Arc::new(Mutex::new(next))))
    }

    /// The current content of the file.
    pub(super) fn content(&self) -> Vec<u8> {
        self.lock().content.clone()
    }

    /// The content after a power loss.
    pub(super) fn content_after_power_loss(&self) -> Vec<u8> {
        let state = &mut *self.lock();
        let mut content = state.durable.clone();
        if !state.lengths.is_empty() {
            let index = state.random.random_range(0..=state.lengths.len());
            let len = state.lengths.get(index).copied().unwrap_or(content.len());
            content.resize(len, 0);
        }
        for (sector, versions) in &state.versions {
            let index = state.random.random_range(0..=versions.len());
            if let Some(version) = versions.get(index)
                && let Some(target) =
                    content.get_mut(sector * SECTOR_SIZE..(sector + 1) * SECTOR_SIZE)
            {
                target.copy_from_slice(version);
            }
        }
        content
    }
}

/// The outcome of an operation, given the scheduled fault.
enum IoOutcome {
    Success,
    PartialFailure(io::Error),
}

impl State {
    fn start_operation(&mut self, grows_file: bool) -> io::Result<IoOutcome> {
        if self.has_lost_power {
            return Err(io::Error::other("the power is gone"));
        }
        self.operations += 1;
        match self.scheduled_fault {
            Some((fault_at, Fault::PowerLoss)) if self.operations == fault_at => {
                self.has_lost_power = true;
                Ok(IoOutcome::PartialFailure(io::Error::other(
                    "the power is gone",
                )))
            }
            Some((fault_at, Fault::Error)) if self.operations == fault_at => {
                Ok(IoOutcome::PartialFailure(io::Error::other("injected")))
            }
            Some((fault_at, Fault::DiskFull)) if self.operations >= fault_at && grows_file => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(IoOutcome::Success),
        }
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.content[offset..offset + bytes.len()].copy_from_slice(bytes);
        for sector in offset / SECTOR_SIZE..(offset + bytes.len()).div_ceil(SECTOR_SIZE) {
            let version = &self.content[sector * SECTOR_SIZE..(sector + 1) * SECTOR_SIZE];
            let version = version.try_into().unwrap();
            self.versions.entry(sector).or_default().push(version);
        }
    }

    fn resize(&mut self, len: usize) {
        self.content.resize(len, 0);
        self.lengths.push(len);
        self.versions
            .retain(|sector, _| (sector + 1) * SECTOR_SIZE <= len);
    }
}

impl Disk for SimulatedDisk {
    fn size(&self) -> io::Result<u64> {
        Ok(self.lock().content.len() as u64)
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        let bytes = state.content.get(offset as usize..);
        let bytes = bytes.and_then(|bytes| bytes.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let state = &mut *self.lock();
        let outcome = state.start_operation(false)?;
        let written = match &outcome {
            IoOutcome::Success => bytes.len(),
            IoOutcome::PartialFailure(_) => state.random.random_range(0..=bytes.len()),
        };
        let offset = offset as usize;
        if state.content.len() < (offset + written).next_multiple_of(SECTOR_SIZE) {
            state.resize((offset + written).next_multiple_of(SECTOR_SIZE));
        }
        state.write(offset, &bytes[..written]);
        outcome.into_result()
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.lock();
        let outcome = state.start_operation(false)?;
        state.syncs += 1;
        match outcome {
            IoOutcome::Success if state.skips_syncs && state.syncs % 2 == 1 => {}
            // A failed sync writes some sectors. The others count as clean and are never written.
            _ if !state.has_lost_power => {
                let writes_all_sectors = matches!(outcome, IoOutcome::Success);
                state.durable.resize(state.content.len(), 0);
                state.lengths.clear();
                for (sector, versions) in std::mem::take(&mut state.versions) {
                    if writes_all_sectors || state.random.random() {
                        let version = versions[versions.len() - 1];
                        state.durable[sector * SECTOR_SIZE..(sector + 1) * SECTOR_SIZE]
                            .copy_from_slice(&version);
                    }
                }
            }
            _ => {}
        }
        outcome.into_result()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let state = &mut *self.lock();
        let outcome = state.start_operation(true)?;
        if state.content.len() < len as usize {
            state.resize(len as usize);
        }
        outcome.into_result()
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        let state = &mut *self.lock();
        let outcome = state.start_operation(false)?;
        state.resize(len as usize);
        outcome.into_result()
    }
}

impl IoOutcome {
    fn into_result(self) -> io::Result<()> {
        match self {
            IoOutcome::Success => Ok(()),
            IoOutcome::PartialFailure(error) => Err(error),
        }
    }
}
