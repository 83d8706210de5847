//! Files and directories that track what is durable and what may survive a crash.

use std::collections::BTreeMap;

const SECTOR: usize = 512;

#[derive(Clone)]
pub(super) enum Node {
    File(File),
    Dir(Dir),
}

#[derive(Clone, Default)]
pub(super) struct File {
    pub(super) content: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// Every version of each modified sector since the last sync, ending with the current one.
    pub(super) dirty: BTreeMap<usize, Vec<[u8; SECTOR]>>,
    /// Every length that the file has had since the last sync.
    pub(super) lengths: Vec<usize>,
    pub(super) lock: Option<u64>,
}

#[derive(Clone, Default)]
pub(super) struct Dir {
    pub(super) names: BTreeMap<String, u64>,
    pub(super) durable: BTreeMap<String, u64>,
    pub(super) changes: Vec<NameChange>,
}

#[derive(Clone)]
pub(super) enum NameChange {
    Set(String, u64),
    Unset(String),
    Rename(String, String),
}

impl File {
    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) {
        let end = offset + bytes.len();
        if end > self.content.len() {
            self.set_length(end);
        }
        self.change(offset, end, |content| {
            content[offset..end].copy_from_slice(bytes);
        });
    }

    pub(super) fn set_length(&mut self, length: usize) {
        let old_length = self.content.len();
        if length < old_length {
            self.change(length, old_length, |content| content.truncate(length));
        } else {
            // No sector changes, because the space past the end already reads as zeros.
            resize(&mut self.content, length);
        }
        self.lengths.push(length);
    }

    /// Changes `content`, and records the new version of all sectors in `[from, to)`.
    pub(super) fn change(&mut self, from: usize, to: usize, change: impl FnOnce(&mut Vec<u8>)) {
        change(&mut self.content);
        for index in from / SECTOR..to.div_ceil(SECTOR) {
            let durable_sector = sector(&self.durable, index);
            let current = sector(&self.content, index);
            let versions = self
                .dirty
                .entry(index)
                .or_insert_with(|| vec![durable_sector]);
            if versions.last() != Some(&current) {
                versions.push(current);
            }
        }
    }

    /// Persists the sectors that `should_persist` selects. All sectors are marked clean, whether or not they were
    /// persisted.
    pub(super) fn sync(&mut self, mut should_persist: impl FnMut() -> bool) {
        let dirty = std::mem::take(&mut self.dirty);
        if !self.lengths.is_empty() && should_persist() {
            resize(&mut self.durable, self.content.len());
        }
        self.lengths.clear();
        for index in dirty.into_keys() {
            if should_persist() {
                let current = sector(&self.content, index);
                // A written block also extends the durable length.
                let end = self.content.len().min((index + 1) * SECTOR);
                if end > self.durable.len() {
                    self.durable.resize(end, 0);
                }
                write_sector(&mut self.durable, index, &current);
            }
        }
    }

    pub(super) fn after_crash(&self, random: &mut Random) -> File {
        let length_count = self.lengths.len() as u64;
        let length = match random.below(length_count + 1) {
            0 => self.durable.len(),
            n => self.lengths[n as usize - 1],
        };
        let mut content = self.durable.clone();
        resize(&mut content, length);
        for (index, versions) in &self.dirty {
            let version = &versions[random.below(versions.len() as u64) as usize];
            write_sector(&mut content, *index, version);
        }
        File {
            durable: content.clone(),
            content,
            ..File::default()
        }
    }
}

/// A faster `Vec::resize`. Tests allocate entire segments, and `Vec::resize` writes one byte at a time in debug builds.
fn resize(bytes: &mut Vec<u8>, length: usize) {
    match length.checked_sub(bytes.len()) {
        Some(extra) => bytes.extend_from_slice(&vec![0; extra]),
        None => bytes.truncate(length),
    }
}

pub(super) fn sector(bytes: &[u8], index: usize) -> [u8; SECTOR] {
    let mut sector = [0; SECTOR];
    if let Some(existing) = bytes.get(index * SECTOR..) {
        let existing = &existing[..existing.len().min(SECTOR)];
        sector[..existing.len()].copy_from_slice(existing);
    }
    sector
}

/// Writes the part of the sector that lies within `bytes`.
pub(super) fn write_sector(bytes: &mut [u8], index: usize, sector: &[u8; SECTOR]) {
    if let Some(existing) = bytes.get_mut(index * SECTOR..) {
        let len = existing.len().min(SECTOR);
        existing[..len].copy_from_slice(&sector[..len]);
    }
}

impl Dir {
    pub(super) fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.changes.push(change);
    }

    pub(super) fn sync(&mut self) {
        self.durable = self.names.clone();
        self.changes.clear();
    }

    /// Makes the first `count` changes durable.
    pub(super) fn sync_first(&mut self, count: usize) {
        for change in self.changes.drain(..count) {
            change.apply(&mut self.durable);
        }
    }

    pub(super) fn after_crash(&self, random: &mut Random) -> Dir {
        let mut dir = self.clone();
        dir.sync_first(random.below(dir.changes.len() as u64 + 1) as usize);
        Dir {
            names: dir.durable.clone(),
            durable: dir.durable,
            changes: Vec::new(),
        }
    }
}

impl NameChange {
    pub(super) fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            NameChange::Set(name, inode) => {
                names.insert(name.clone(), *inode);
            }
            NameChange::Unset(name) => {
                names.remove(name);
            }
            NameChange::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
        }
    }
}

/// A SplitMix64 generator, whose output is stable across versions.
pub(super) struct Random(pub(super) u64);

impl Random {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    pub(super) fn flip_coin(&mut self) -> bool {
        self.next() & 1 == 0
    }
}
