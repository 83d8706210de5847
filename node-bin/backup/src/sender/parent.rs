//! Remembers the last full base across restarts, so that a crash loop can upload deltas instead of full bases.
//!
//! Each start needs a base, because a crash loses the last entries and the data may have changed while the member was
//! down. The member therefore keeps the digests of its last full base in its data directory. Without that record, for
//! whatever reason, it simply uploads a full base.
//!
//! Invariants:
//!
//! - A chunk is omitted from a delta only if its SHA-256 digest equals the parent's.
//! - The record names the member's newest full base in the bucket. `prune` deletes a base only if a newer one replaces
//!   it, so the record is removed before the upload of a newer one completes.
//! - A parent is used only after the bucket has confirmed that its `info` object still exists. A confirmation recreates
//!   a missing object, so the record is set aside durably until the response has arrived.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use kvstore::bolt::files::{create_private, remove_if_there, rename, sync_parent};
use parking_lot::Mutex;
use ring::digest::{Context, Digest, SHA256, SHA256_OUTPUT_LEN};

use crate::{
    name::{HistoryId, Parent},
    scratch::Checksum,
};

const RECORD: &str = "backup.base";
const UNCONFIRMED: &str = "backup.base.unconfirmed";
/// Holds the times of the first bases of the last two histories.
const STARTS: &str = "backup.starts";
/// Enough for the digests of a 1 TiB database.
const FILE_BYTES_MAX: u64 = 33 << 20;

/// A full base that the bucket has acknowledged.
pub(super) struct Record {
    pub base: Parent,
    /// When the base's history started, which is needed to recreate its `info` object.
    pub began_ms: u64,
    /// The digest of each chunk.
    pub digests: Vec<Checksum>,
}

/// The files that hold the [`Record`]. All methods block.
pub(super) struct ParentFiles {
    dir: PathBuf,
    /// The backup's URL, keys and metadata. The files are only valid as long as these do not change.
    scope: String,
    /// The number of failed confirmations. The lock also serialises access to the files.
    failures: Mutex<u64>,
}

impl ParentFiles {
    pub(super) fn new(dir: PathBuf, scope: String) -> ParentFiles {
        let failures = Mutex::new(0);
        ParentFiles {
            dir,
            scope,
            failures,
        }
    }

    /// Notes that a history is about to get its first base. Returns whether it is the third to do so within `window`.
    pub(super) fn note_start(&self, now_ms: u64, window: Duration) -> bool {
        let _locked = self.failures.lock();
        let earlier = self
            .read::<2>(STARTS)
            .map_or([None; 2], |(times, _)| times.map(Some));
        // If this fails, the next start only uploads a full base.
        let _ = self.write(STARTS, &[earlier[1].unwrap_or(0), now_ms], &[]);
        let age_ms = earlier[0]
            .filter(|time| *time > 0)
            .and_then(|time| now_ms.checked_sub(time));
        age_ms.is_some_and(|age_ms| Duration::from_millis(age_ms) < window)
    }

    /// Returns the last full base, if it is known.
    pub(super) fn load(&self) -> Option<Record> {
        let _locked = self.failures.lock();
        let ([history, index, time_ms, began_ms], digests) = self.read(RECORD)?;
        Some(Record {
            base: Parent {
                history: HistoryId(history),
                index,
                time_ms,
            },
            began_ms,
            digests: digests.as_chunks().0.to_vec(),
        })
    }

    /// Runs `confirm`, which checks that the bucket still holds a history. The record survives only if that succeeds.
    /// Returns a value to pass to [`store`](Self::store).
    pub(super) fn confirm(&self, confirm: impl FnOnce() -> io::Result<()>) -> io::Result<u64> {
        let mut failures = self.failures.lock();
        let (record, aside) = (self.dir.join(RECORD), self.dir.join(UNCONFIRMED));
        let is_aside = rename(&record, &aside)
            .and_then(|()| sync_parent(&aside))
            .is_ok();
        if !is_aside {
            remove(&record);
        }
        confirm().inspect_err(|_| *failures += 1)?;
        if is_aside {
            let _ = rename(&aside, &record).and_then(|()| sync_parent(&record));
        }
        Ok(*failures)
    }

    /// Forgets the base. Call this before another full base can appear in the bucket.
    pub(super) fn forget(&self) {
        let _locked = self.failures.lock();
        remove(&self.dir.join(RECORD));
    }

    /// Records a stored base, unless a confirmation has failed since the one that returned `confirmed`.
    pub(super) fn store(&self, record: &Record, confirmed: u64) -> io::Result<()> {
        let failures = self.failures.lock();
        if *failures != confirmed {
            return Ok(());
        }
        let Record {
            base,
            began_ms,
            digests,
        } = record;
        let numbers = [base.history.0, base.index, base.time_ms, *began_ms];
        self.write(RECORD, &numbers, digests.as_flattened())
    }

    /// Overwrites a file in place. Its checksum reveals an incomplete write.
    fn write(&self, name: &str, numbers: &[u64], rest: &[u8]) -> io::Result<()> {
        let mut content: Vec<u8> = numbers
            .iter()
            .flat_map(|number| number.to_be_bytes())
            .collect();
        content.extend_from_slice(rest);
        let checksum = self.checksum(&content);
        content.extend_from_slice(checksum.as_ref());
        let path = self.dir.join(name);
        let mut file = create_private(&path)?;
        file.write_all(&content)?;
        file.sync_all()?;
        sync_parent(&path)
    }

    fn read<const N: usize>(&self, name: &str) -> Option<([u64; N], Vec<u8>)> {
        let (file, mut bytes) = (File::open(self.dir.join(name)).ok()?, Vec::new());
        file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).ok()?;
        let (content, checksum) = bytes.split_last_chunk::<SHA256_OUTPUT_LEN>()?;
        let (numbers, rest) = content.split_at_checked(8 * N)?;
        let numbers = std::array::from_fn(|at| u64::from_be_bytes(numbers.as_chunks().0[at]));
        (self.checksum(content).as_ref() == checksum).then(|| (numbers, rest.to_vec()))
    }

    fn checksum(&self, content: &[u8]) -> Digest {
        let mut sum = Context::new(&SHA256);
        sum.update(self.scope.as_bytes());
        sum.update(content);
        sum.finish()
    }
}

/// Removes a file durably if possible. A failing data disk must not hold up the backup, so errors are ignored.
fn remove(path: &Path) {
    if fs::metadata(path).is_ok() {
        let _ = remove_if_there(path).and_then(|()| sync_parent(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_is_absent_during_a_confirmation_and_after_a_failed_one() {
        let dir = tempfile::tempdir().unwrap();
        let open = |scope: &str| ParentFiles::new(dir.path().into(), scope.into());
        let record = Record {
            base: Parent {
                history: HistoryId(1),
                index: 2,
                time_ms: 3,
            },
            began_ms: 4,
            digests: vec![[5; 32]],
        };
        let files = open("url");
        files.store(&record, 0).unwrap();
        assert!(open("another url").load().is_none());
        let confirmed = files.confirm(|| {
            assert!(open("url").load().is_none(), "a crash could happen here");
            Ok(())
        });
        let loaded = open("url").load().unwrap();
        assert_eq!(
            (loaded.base, &loaded.digests),
            (record.base, &record.digests)
        );

        files
            .confirm(|| Err(io::ErrorKind::TimedOut.into()))
            .unwrap_err();
        files.store(&record, confirmed.unwrap()).unwrap();
        let confirmed = files.confirm(|| Ok(())).unwrap();
        assert!(files.load().is_none());

        files.store(&record, confirmed).unwrap();
        files.forget();
        assert!(files.load().is_none());
    }
}
