//! Point-in-time recovery: exports the database as it was at a given point in a backup history, as a snapshot file.

use std::path::Path;

use kvstore::pb::etcdserverpb::AlarmMember;

use super::{Archive, History, Progress, Target, output::save, replay::Replay};
use crate::error::BackupError;

/// Describes an exported snapshot.
pub struct ExportedSnapshot {
    /// Index of the last applied entry.
    pub index: u64,
    /// The store revision.
    pub revision: i64,
    /// File size in bytes.
    pub bytes: u64,
    /// The active alarms, which are preserved by a restore.
    pub alarms: Vec<AlarmMember>,
}

impl Archive {
    /// Writes the database as it was at `target` to a snapshot file. `path` must not exist.
    pub fn export(
        &self,
        history: &History,
        target: Target,
        path: &Path,
    ) -> Result<ExportedSnapshot, BackupError> {
        if path.symlink_metadata().is_ok() {
            return Err(BackupError::Exists(path.into()));
        }
        let mut state =
            self.with_current_history(history, |history| self.replay_to_target(history, target))?;
        let reader = state.store.reader();
        (self.progress)(Progress::Step(
            &format!("writing {}", path.display()),
            reader.size(),
        ));
        let mut report_progress = |bytes| (self.progress)(Progress::Advanced(bytes));
        Ok(ExportedSnapshot {
            bytes: save(
                &mut state.store,
                path,
                &self.uses_part_file,
                &mut report_progress,
            )?,
            index: state.index(),
            revision: reader.revision(),
            alarms: reader.alarms(),
        })
    }

    fn replay_to_target(&self, history: &History, target: Target) -> Result<Replay, BackupError> {
        let rules = self.info(history)?.rules;
        let end = history.end();
        let (end_index, revision_max) = match target {
            Target::Before(index) if index <= end.index + 1 => (index.saturating_sub(1), i64::MAX),
            Target::Revision(revision) if revision <= end.revision => (end.index, revision),
            Target::At(time_ms) => (self.index_at(history, time_ms)?, i64::MAX),
            Target::End => (end.index, i64::MAX),
            _ => return Err(history.out_of_range()),
        };
        let bases = history.bases_up_to(end_index, revision_max);
        if bases.is_empty() {
            let first_base = history.bases.first().map(|(base, _)| base.index);
            let end_index = end_index.min(first_base.unwrap_or(end_index));
            let is_logged = (history.start_index())
                .is_some_and(|start| start <= end_index && first_base != Some(start));
            let joined = is_logged.then(|| self.join(history, end_index, revision_max));
            return (joined.transpose()?.flatten()).ok_or_else(|| history.out_of_range());
        }
        let mut state = self.open_newest(history, rules, bases)?;
        self.replay(history, &mut state, end_index, revision_max)?;
        Ok(state)
    }

    /// Returns the index of the last entry that the sending member applied before `time_ms`.
    fn index_at(&self, history: &History, time_ms: u64) -> Result<u64, BackupError> {
        let mut known_index = history.last_index_before(time_ms);
        let mut segments = history.segments.iter().copied();
        let next =
            segments.find(|(name, _)| name.time_ms >= time_ms && Some(name.last) > known_index);
        for records in self.segments(history.id, next.into_iter()) {
            for record in records? {
                let record = record?;
                let index = record.entry.index;
                match known_index {
                    _ if record.time_ms < time_ms => known_index = known_index.max(Some(index)),
                    // The missing entries could have been applied before or after the target time.
                    Some(known_index) if known_index + 1 < index => {
                        return Err(BackupError::Gap(known_index + 1));
                    }
                    _ => break,
                }
            }
        }
        let known_index =
            known_index.ok_or_else(|| BackupError::TooEarly(history.id.to_string()))?;
        match next {
            Some(_) => Ok(known_index),
            // A later base was stored without the segments before it.
            None if known_index < history.end().index => Err(BackupError::Gap(known_index + 1)),
            None => self
                .check_not_superseded(history, time_ms)
                .map(|()| known_index),
        }
    }

    /// Fails if the history ended before `time_ms`. A lack of later entries does not prove that, because the cluster
    /// may have been idle. The check therefore looks for another history of the same cluster that had already reached
    /// this one's last entry by then and continues past it.
    fn check_not_superseded(&self, history: &History, time_ms: u64) -> Result<(), BackupError> {
        let lineage = self.info(history)?.lineage();
        let end = history.end().index;
        for other in self.histories()?.iter().rev() {
            if other.id != history.id
                && other.end().index > end
                && other.last_index_before(time_ms) >= Some(end)
                && self
                    .info(other)
                    .is_ok_and(|other_info| other_info.lineage() == lineage)
            {
                let history = history.id.to_string();
                let later = other.id.to_string();
                return Err(BackupError::TooLate { history, later });
            }
        }
        Ok(())
    }
}
