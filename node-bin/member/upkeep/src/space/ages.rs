//! Tracks the age of revisions across restarts. A member whose database is full can then compact expired history even
//! if its liveness probe keeps restarting it.
//!
//! Invariant: a revision's age is never overestimated. Ages only count the time this member was running, measured on
//! the monotonic clock because the wall clock can jump. A stale, missing or corrupt ages file only makes revisions
//! appear younger.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Read},
    path::PathBuf,
    time::Duration,
};

use kvstore::bolt::files::remove_if_exists;
use tokio::task::spawn_blocking;

/// Number of revision samples per retention period.
const SAMPLES: u32 = 60;
/// Maximum number of samples in the file. The file holds more than [`SAMPLES`] samples only after the retention period
/// has been increased.
const MAX_SAMPLES: usize = 256;
/// Size of a stored sample: its age in milliseconds and its revision.
const SAMPLE_BYTES: usize = 16;
/// Maximum interval between writes of the ages file. After a restart, revisions appear younger by at most this much.
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Samples of the revision over time, oldest first.
#[derive(Debug, Default)]
pub(super) struct Ages {
    /// Pairs of a time and a revision. Only the first sample may be older than the retention period. Time zero is
    /// `time_offset` before startup, so that samples from earlier runs have non-negative times.
    samples: VecDeque<(Duration, i64)>,
    time_offset: Duration,
}

impl Ages {
    /// Restores the samples from an earlier run. `saved_samples` holds each revision with its age at startup, oldest
    /// first.
    pub(super) fn from_saved(saved_samples: &[(Duration, i64)]) -> Ages {
        let time_offset = saved_samples
            .iter()
            .map(|(age, _)| *age)
            .max()
            .unwrap_or_default();
        let samples = saved_samples
            .iter()
            .map(|(age, revision)| (time_offset - *age, *revision));
        Ages {
            samples: samples.collect(),
            time_offset,
        }
    }

    /// Records that `revision` exists at `now`, which is measured from startup.
    pub(super) fn record(&mut self, now: Duration, revision: i64, retention: Duration) {
        let now = now.saturating_add(self.time_offset);
        if (self.samples.back())
            .is_none_or(|(sampled_at, _)| now - *sampled_at >= retention / SAMPLES)
        {
            self.samples.push_back((now, revision));
        }
        while (self.samples.get(1)).is_some_and(|(sampled_at, _)| now - *sampled_at >= retention) {
            self.samples.pop_front();
        }
    }

    /// The revisions with their ages, oldest first.
    pub(super) fn ages_at(&self, now: Duration) -> impl Iterator<Item = (Duration, i64)> {
        let now = now.saturating_add(self.time_offset);
        (self.samples.iter()).map(move |(sampled_at, revision)| (now - *sampled_at, *revision))
    }
}

/// The file that persists [`Ages`] across restarts. It is never fsynced, and etcd ignores it.
pub(super) struct AgesFile {
    path: PathBuf,
    /// The cluster ID and member ID. They are included in the checksum, so another member's file is rejected.
    owner: [u64; 2],
    /// The factor by which the clock of the space rules runs faster than real time. The file stores ages in real time.
    speed: u32,
    /// When the file is next written, or `None` if it is known not to exist.
    next_write_at: Option<Duration>,
    has_failed: bool,
}

impl AgesFile {
    pub(super) fn new(path: PathBuf, owner: [u64; 2], speed: u32) -> AgesFile {
        AgesFile {
            path,
            owner,
            speed,
            next_write_at: Some(Duration::ZERO),
            has_failed: false,
        }
    }

    /// Loads the ages from the previous run, which are empty if there is no valid file. `revision` is the store's
    /// current revision.
    pub(super) async fn read(&self, revision: i64) -> Ages {
        let path = self.path.clone();
        let read = spawn_blocking(move || {
            let mut bytes = Vec::new();
            let limit = (MAX_SAMPLES + 1) * SAMPLE_BYTES;
            File::open(path)?
                .take(limit as u64)
                .read_to_end(&mut bytes)?;
            io::Result::Ok(bytes)
        });
        let bytes = read.await.map_err(io::Error::other).flatten();
        self.decode(&bytes.unwrap_or_default(), revision)
    }

    /// Writes the file if a write is due, or removes it if `ages` is `None`.
    pub(super) async fn save_if_due(
        &mut self,
        now: Duration,
        ages: Option<&Ages>,
        retention: Duration,
    ) {
        let is_due = match ages {
            Some(_) => self.next_write_at.is_none_or(|write_at| now >= write_at),
            None => self.next_write_at.is_some(),
        };
        if !is_due {
            return;
        }
        let interval = (retention / SAMPLES).min(MAX_SAVE_INTERVAL.saturating_mul(self.speed));
        self.next_write_at = ages.map(|_| now + interval);
        let path = self.path.clone();
        let bytes = ages.map(|ages| self.encode(now, ages));
        let write_task = spawn_blocking(move || match bytes {
            Some(bytes) => {
                let temp_path = path.with_extension("ages.tmp");
                fs::write(&temp_path, bytes)?;
                fs::rename(temp_path, path)
            }
            None => remove_if_exists(&path),
        });
        let result = write_task.await.map_err(io::Error::other).flatten();
        if let (Err(error), false) = (&result, self.has_failed) {
            tracing::warn!(%error, "failed to save the revision timestamps that automatic compaction uses");
        }
        self.has_failed = result.is_err();
    }

    fn encode(&self, now: Duration, ages: &Ages) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (age, revision) in ages.ages_at(now).take(MAX_SAMPLES) {
            bytes.extend(((age / self.speed).as_millis() as u64).to_be_bytes());
            bytes.extend(revision.to_be_bytes());
        }
        bytes.extend(self.checksum(&bytes));
        bytes
    }

    fn decode(&self, bytes: &[u8], newest_revision: i64) -> Ages {
        let parts = bytes.split_last_chunk();
        let Some((samples, _)) = parts.filter(|(samples, sum)| **sum == self.checksum(samples))
        else {
            return Ages::default();
        };
        let samples = samples
            .as_chunks::<SAMPLE_BYTES>()
            .0
            .iter()
            .filter_map(|sample| {
                let age = Duration::from_millis(u64::from_be_bytes(*sample.first_chunk()?));
                // The store may have lost its latest revisions, whose numbers can then be reused for new writes.
                let revision = i64::from_be_bytes(*sample.last_chunk()?).min(newest_revision);
                Some((age.saturating_mul(self.speed), revision))
            });
        Ages::from_saved(&samples.collect::<Vec<_>>())
    }

    fn checksum(&self, samples: &[u8]) -> [u8; 4] {
        let owner = crc32c::crc32c(self.owner.map(u64::to_be_bytes).as_flattened());
        crc32c::crc32c_append(owner, samples).to_be_bytes()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RETENTION: Duration = Duration::from_secs(300);
    const SECOND: Duration = Duration::from_secs(1);

    fn ages_file(owner: [u64; 2]) -> AgesFile {
        AgesFile::new(PathBuf::new(), owner, 1)
    }

    /// Returns the contents of an ages file with revisions 10 and 20, which are 60 s and 0 s old.
    fn encoded_ages() -> Vec<u8> {
        let mut ages = Ages::default();
        ages.record(Duration::ZERO, 10, RETENTION);
        ages.record(60 * SECOND, 20, RETENTION);
        ages_file([1, 2]).encode(60 * SECOND, &ages)
    }

    #[test]
    fn ages_survive_a_restart_and_revisions_are_capped_at_the_store_revision() {
        let read = |newest_revision| {
            Vec::from_iter(
                ages_file([1, 2])
                    .decode(&encoded_ages(), newest_revision)
                    .ages_at(SECOND),
            )
        };
        assert_eq!(read(25), [(61 * SECOND, 10), (SECOND, 20)]);
        assert_eq!(read(7), [(61 * SECOND, 7), (SECOND, 7)]);
    }

    #[test]
    fn an_ages_file_that_is_corrupt_or_from_another_member_is_ignored() {
        let count =
            |owner, bytes: &[u8]| ages_file(owner).decode(bytes, 25).ages_at(SECOND).count();
        assert_eq!(
            [[1, 2], [1, 3], [3, 2]].map(|owner| count(owner, &encoded_ages())),
            [2, 0, 0]
        );
        for offset in 0..encoded_ages().len() {
            let mut corrupted = encoded_ages();
            corrupted[offset] ^= 1;
            assert_eq!(
                count([1, 2], &corrupted) + count([1, 2], &encoded_ages()[..offset]),
                0
            );
        }
    }

    proptest! {
        /// One revision is written for each second that the member runs. A restart may find any earlier version of the
        /// file.
        #[test]
        fn revision_ages_are_never_overestimated(runs in prop::collection::vec((1..400u32, any::<usize>()), 1..8)) {
            let ages_file = ages_file([1, 2]);
            let mut saved_files = vec![Vec::new()];
            let mut revision = 0;
            for (seconds, file_index) in runs {
                let mut ages = ages_file.decode(&saved_files[file_index % saved_files.len()], revision);
                for now in (0..seconds).map(|second| second * SECOND) {
                    revision += 1;
                    ages.record(now, revision, RETENTION);
                    prop_assert!(ages.ages_at(now).all(|(age, old_revision)| age <= (revision - old_revision) as u32 * SECOND));
                    prop_assert!(ages.ages_at(now).count() <= SAMPLES as usize + 2);
                }
                saved_files.push(ages_file.encode((seconds - 1) * SECOND, &ages));
            }
        }
    }
}
