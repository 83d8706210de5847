//! Opens a base and replays segments onto it.
//!
//! Invariant: entries are applied without gaps, and each produces the outcome that the sender recorded.

use std::io;

use kvstore::{
    bolt::disk::Disk,
    salvage::{ApplyRules, EntryOutcome, Rebuilt},
};
use tokio_util::sync::CancellationToken;

use super::{Archive, History, Progress};
use crate::{
    error::BackupError,
    name::{BaseName, HistoryId, Name},
    scratch::{Checksum, ScratchFile},
};

/// A key-value store that runs on a local copy of a base snapshot, so that entries can be replayed onto it.
pub(super) struct Replay {
    pub store: Rebuilt,
    base: Name,
    file: ScratchFile,
    rules: ApplyRules,
}

impl Replay {
    fn open(base: Name, file: ScratchFile, rules: ApplyRules) -> Result<Replay, BackupError> {
        let store = Rebuilt::open_on(file.clone(), &base.to_string(), rules);
        Ok(Replay {
            store: store.map_err(|error| BackupError::corrupt(base, error))?,
            base,
            file,
            rules,
        })
    }

    /// Continues the replay as if the member had restarted with these settings.
    pub(super) fn with_rules(self, rules: ApplyRules) -> Result<Replay, BackupError> {
        if rules == self.rules {
            return Ok(self);
        }
        // Dropping the store commits its changes.
        drop(self.store);
        Replay::open(self.base, self.file, rules)
    }

    /// Index of the last entry applied.
    pub(super) fn index(&self) -> u64 {
        self.store.applied().0
    }
}

impl Archive {
    /// Opens the newest intact base in `bases`. Falling back to an older base is safe, because replaying the additional
    /// segments produces the same result.
    pub(super) fn open_newest(
        &self,
        history: &History,
        rules: ApplyRules,
        bases: &[(BaseName, u64)],
    ) -> Result<Replay, BackupError> {
        for (position, base) in bases.iter().enumerate().rev() {
            match self.open_base(history.id, rules, *base) {
                Err(error @ BackupError::Corrupt { .. }) if position > 0 => {
                    self.warn(&format!("{error}; trying an older base snapshot"))
                }
                outcome => return outcome,
            }
        }
        Err(BackupError::NoBase(history.id.to_string()))
    }

    pub(super) fn open_base(
        &self,
        history: HistoryId,
        rules: ApplyRules,
        (base, bytes): (BaseName, u64),
    ) -> Result<Replay, BackupError> {
        let name = Name::Base(history, base);
        let to_scratch_error = |source| self.scratch_error(source);
        let file = ScratchFile::create(&self.scratch_dir, CancellationToken::new())
            .map_err(to_scratch_error)?;
        let length = match base.parent {
            None => self.download_full(name, bytes, &file)?,
            Some(parent) => self.download_delta(name, bytes, parent, &file)?,
        };
        let mut checksum = Checksum::default();
        let length = length
            .checked_sub(checksum.len() as u64)
            .filter(|length| *length > 0);
        let length = length.ok_or_else(|| {
            BackupError::corrupt(name, "the backup object is not a snapshot file")
        })?;
        file.read(length, &mut checksum).map_err(to_scratch_error)?;
        file.truncate(length).map_err(to_scratch_error)?;
        let checksum_result = io::copy(&mut file.checked_reader(checksum), &mut io::sink());
        checksum_result.map_err(|error| BackupError::corrupt(name, error))?;
        let state = Replay::open(name, file, rules)?;
        if (state.index(), state.store.reader().revision()) != (base.index, base.revision) {
            return Err(BackupError::corrupt(
                name,
                "the snapshot's index or revision does not match its name",
            ));
        }
        Ok(state)
    }

    /// Writes the snapshot in a full base to `file`, and returns its length.
    pub(super) fn download_full(
        &self,
        name: Name,
        bytes: u64,
        file: &ScratchFile,
    ) -> Result<u64, BackupError> {
        (self.progress)(Progress::Step(&format!("reading {name}"), bytes));
        let mut length = 0;
        (self.downloads([(name, bytes)])).unseal(name, bytes, &mut |chunk| {
            (file.write(length, chunk)).map_err(|error| self.scratch_error(error))?;
            length += chunk.len() as u64;
            Ok(())
        })?;
        Ok(length)
    }

    pub(super) fn scratch_error(&self, source: io::Error) -> BackupError {
        let dir = self.scratch_dir.clone();
        BackupError::Scratch { dir, source }
    }

    /// Applies entries up to index `end_index`, stopping before any that would exceed `revision_max`.
    pub(super) fn replay(
        &self,
        history: &History,
        Replay { store, .. }: &mut Replay,
        end_index: u64,
        revision_max: i64,
    ) -> Result<(), BackupError> {
        let mut reached_index = store.applied().0;
        let segments = history.segments_between(reached_index, end_index);
        let needed_segments = segments
            .clone()
            .filter(|(name, _)| name.revision <= revision_max);
        if reached_index < end_index {
            (self.progress)(Progress::Step(
                "replaying entries",
                needed_segments.map(|(_, bytes)| bytes).sum(),
            ));
        }
        let apply_all = || {
            for ((name, _), records) in segments.clone().zip(self.segments(history.id, segments)) {
                if name.first > reached_index + 1 {
                    break;
                }
                for record in records? {
                    let record = record?;
                    let index = record.entry.index;
                    let recorded = record.outcome();
                    if index <= reached_index {
                        continue;
                    }
                    if index > end_index || recorded.revision > revision_max {
                        return Ok(());
                    }
                    let replayed = store.step(&record.entry)?;
                    if *replayed != recorded {
                        let difference = describe_difference(replayed, &recorded);
                        return Err(BackupError::Diverged { index, difference });
                    }
                    reached_index = index;
                }
                store.publish()?;
            }
            if reached_index < end_index {
                Err(BackupError::Gap(reached_index + 1))
            } else {
                Ok(())
            }
        };
        let apply_result = apply_all();
        // Suggest exporting an earlier point only if the backup is corrupt.
        apply_result.map_err(|error| {
            if error.is_corruption() {
                BackupError::ReplayStopped {
                    history: history.id.to_string(),
                    reached_index,
                    source: Box::new(error),
                }
            } else {
                error
            }
        })?;
        Ok(store.publish()?)
    }
}

/// Describes how the outcome of a replayed entry differs from the one that the member recorded.
fn describe_difference(replayed: &EntryOutcome, recorded: &EntryOutcome) -> String {
    if replayed.is_rejected != recorded.is_rejected {
        let [replayed_status, recorded_status] = [replayed, recorded].map(|outcome| {
            if outcome.is_rejected {
                "rejected"
            } else {
                "accepted"
            }
        });
        format!("the request is {replayed_status} instead of {recorded_status}")
    } else if replayed.revision != recorded.revision {
        format!(
            "the revision is {} instead of {}",
            replayed.revision, recorded.revision
        )
    } else if replayed.deleted != recorded.deleted {
        format!(
            "the number of deleted keys is {} instead of {}",
            replayed.deleted, recorded.deleted
        )
    } else {
        "a transaction takes a different branch".into()
    }
}
