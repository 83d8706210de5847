//! A disk in memory with simulated crashes and errors, reproducible by a seed.
//!
//! Writes are visible at once, but durable only after a sync. After a power loss, each 512-byte sector has any of the
//! versions written since, and the file any of its lengths.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard},
};

use rand::{Rng, SeedableRng, rngs::SmallRng};

use crate::disk::Disk;

const SECTOR: usize = 512;

/// What goes wrong.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The power fails during the call.
    PowerLoss,
    /// The call fails, perhaps half done. Later calls work. Data that a failed sync did not write is silently lost, as
    /// on Linux.
    Error,
    /// The disk is full until the plan changes.
    Full,
}

/// The simulated disk. Clones share it.
#[derive(Clone)]
pub(super) struct SimulatedDisk(Arc<Mutex<State>>);

struct State {
    content: Vec<u8>,
    durable: Vec<u8>,
    /// The versions of each sector since the last sync, oldest first.
    versions: BTreeMap<usize, Vec<[u8; SECTOR]>>,
    lengths: Vec<usize>,
    random: SmallRng,
    calls: u64,
    plan: Option<(u64, Fault)>,
    has_stopped: bool,
    /// Whether every other sync does nothing, which affects the first one of each commit.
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
            calls: 0,
            plan: None,
            has_stopped: false,
            skips_syncs: false,
            syncs: 0,
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Plans a fault for the `calls`-th call from now, or none.
    pub(super) fn plan(&self, fault: Option<(u64, Fault)>) {
        let mut state = self.lock();
        state.plan = fault.map(|(calls, fault)| (state.calls + calls, fault));
    }

    /// From now on, every other sync does nothing, beginning with the next.
    pub(super) fn skip_every_other_sync(&self) {
        let mut state = self.lock();
        state.skips_syncs = true;
        state.syncs = 0;
    }

    /// Simulates the kill of the process: the next process sees all writes, but a power loss may still undo those that
    /// were not synced. `None` if the power has failed already.
    pub(super) fn kill(&self) -> Option<SimulatedDisk> {
        let mut state = self.lock();
        let next = State {
            content: state.content.clone(),
            durable: state.durable.clone(),
            versions: state.versions.clone(),
            lengths: state.lengths.clone(),
            random: SmallRng::from_rng(&mut state.random),
            calls: 0,
            plan: None,
            has_stopped: false,
            skips_syncs: false,
            syncs: 0,
        };
        (!state.has_stopped).then(|| SimulatedDisk(Arc::new(Mutex::new(next))))
    }

    /// The current content of the file.
    pub(super) fn content(&self) -> Vec<u8> {
        self.lock().content.clone()
    }

    /// The content after a power loss.
    pub(super) fn survivor(&self) -> Vec<u8> {
        let state = &mut *self.lock();
        let mut survivor = state.durable.clone();
        if !state.lengths.is_empty() {
            let len = state.random.random_range(0..=state.lengths.len());
            let len = state.lengths.get(len).copied().unwrap_or(survivor.len());
            survivor.resize(len, 0);
        }
        for (sector, versions) in &state.versions {
            let version = state.random.random_range(0..=versions.len());
            if let Some(version) = versions.get(version)
                && let Some(place) = survivor.get_mut(sector * SECTOR..(sector + 1) * SECTOR)
            {
                place.copy_from_slice(version);
            }
        }
        survivor
    }
}

/// The outcome of a call according to the plan.
enum Fate {
    Fine,
    Half(io::Error),
}

impl State {
    fn begin(&mut self, grows: bool) -> io::Result<Fate> {
        if self.has_stopped {
            return Err(io::Error::other("the power is gone"));
        }
        self.calls += 1;
        match self.plan {
            Some((at, Fault::PowerLoss)) if self.calls == at => {
                self.has_stopped = true;
                Ok(Fate::Half(io::Error::other("the power is gone")))
            }
            Some((at, Fault::Error)) if self.calls == at => {
                Ok(Fate::Half(io::Error::other("injected")))
            }
            Some((at, Fault::Full)) if self.calls >= at && grows => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(Fate::Fine),
        }
    }

    fn write(&mut self, at: usize, bytes: &[u8]) {
        self.content[at..at + bytes.len()].copy_from_slice(bytes);
        for sector in at / SECTOR..(at + bytes.len()).div_ceil(SECTOR) {
            let version = &self.content[sector * SECTOR..(sector + 1) * SECTOR];
            let version = version.try_into().unwrap();
            self.versions.entry(sector).or_default().push(version);
        }
    }

    fn resize(&mut self, len: usize) {
        self.content.resize(len, 0);
        self.lengths.push(len);
        self.versions
            .retain(|sector, _| (sector + 1) * SECTOR <= len);
    }
}

impl Disk for SimulatedDisk {
    fn size(&self) -> io::Result<u64> {
        Ok(self.lock().content.len() as u64)
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let state = self.lock();
        let bytes = state.content.get(at as usize..);
        let bytes = bytes.and_then(|bytes| bytes.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let state = &mut *self.lock();
        let fate = state.begin(false)?;
        let written = match &fate {
            Fate::Fine => bytes.len(),
            Fate::Half(_) => state.random.random_range(0..=bytes.len()),
        };
        let at = at as usize;
        if state.content.len() < (at + written).next_multiple_of(SECTOR) {
            state.resize((at + written).next_multiple_of(SECTOR));
        }
        state.write(at, &bytes[..written]);
        fate.end()
    }

    fn sync(&self) -> io::Result<()> {
        let state = &mut *self.lock();
        let fate = state.begin(false)?;
        state.syncs += 1;
        match fate {
            Fate::Fine if state.skips_syncs && state.syncs % 2 == 1 => {}
            // A failed sync writes some sectors. The others count as clean and are never written.
            _ if !state.has_stopped => {
                let all = matches!(fate, Fate::Fine);
                state.durable.resize(state.content.len(), 0);
                state.lengths.clear();
                for (sector, versions) in std::mem::take(&mut state.versions) {
                    if all || state.random.random() {
                        let version = versions[versions.len() - 1];
                        state.durable[sector * SECTOR..(sector + 1) * SECTOR]
                            .copy_from_slice(&version);
                    }
                }
            }
            _ => {}
        }
        fate.end()
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let state = &mut *self.lock();
        let fate = state.begin(true)?;
        if state.content.len() < len as usize {
            state.resize(len as usize);
        }
        fate.end()
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        let state = &mut *self.lock();
        let fate = state.begin(false)?;
        state.resize(len as usize);
        fate.end()
    }
}

impl Fate {
    fn end(self) -> io::Result<()> {
        match self {
            Fate::Fine => Ok(()),
            Fate::Half(error) => Err(error),
        }
    }
}
