//! Point-in-time recovery: exports the database as it was at a given point in a backup history, as a snapshot file.

use std::path::Path;

use kvstore::pb::etcdserverpb::AlarmMember;

use super::{Archive, History, Progress, Target, output::save, replay::Replay};
use crate::error::BackupError;

/// Describes an exported snapshot.
pub struct Exported {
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
    ) -> Result<Exported, BackupError> {
        if path.symlink_metadata().is_ok() {
            return Err(BackupError::Exists(path.into()));
        }
        let mut state = self.on_current(history, |history| self.reach(history, target))?;
        let reader = state.store.reader();
        (self.progress)(Progress::Step(
            &format!("writing {}", path.display()),
            reader.size(),
        ));
        let mut done = |bytes| (self.progress)(Progress::Done(bytes));
        Ok(Exported {
            bytes: save(&mut state.store, path, &self.uses_part_file, &mut done)?,
            index: state.index(),
            revision: reader.revision(),
            alarms: reader.alarms(),
        })
    }

    fn reach(&self, history: &History, target: Target) -> Result<Replay, BackupError> {
        let rules = self.info(history)?.rules;
        let end = history.end();
        let (until, revision_max) = match target {
            Target::Before(index) if index <= end.index + 1 => (index.saturating_sub(1), i64::MAX),
            Target::Revision(revision) if revision <= end.revision => (end.index, revision),
            Target::At(time_ms) => (self.index_at(history, time_ms)?, i64::MAX),
            Target::End => (end.index, i64::MAX),
            _ => return Err(history.out_of_range()),
        };
        let bases = history.bases_up_to(until, revision_max);
        if bases.is_empty() {
            let first_base = history.bases.first().map(|(base, _)| base.index);
            let until = until.min(first_base.unwrap_or(until));
            let is_logged =
                (history.begin()).is_some_and(|begin| begin <= until && first_base != Some(begin));
            let joined = is_logged.then(|| self.join(history, until, revision_max));
            return (joined.transpose()?.flatten()).ok_or_else(|| history.out_of_range());
        }
        let mut state = self.open_newest(history, rules, bases)?;
        self.replay(history, &mut state, until, revision_max)?;
        Ok(state)
    }

    /// Returns the index of the last entry that the sending member applied before `time_ms`.
    fn index_at(&self, history: &History, time_ms: u64) -> Result<u64, BackupError> {
        let mut known = history.known_before(time_ms);
        let mut segments = history.segments.iter().copied();
        let next = segments.find(|(name, _)| name.time_ms >= time_ms && Some(name.last) > known);
        for records in self.segments(history.id, next.into_iter()) {
            for record in records? {
                let record = record?;
                let index = record.entry.index;
                match known {
                    _ if record.time_ms < time_ms => known = known.max(Some(index)),
                    // The missing entries could have been applied before or after the target time.
                    Some(known) if known + 1 < index => return Err(BackupError::Gap(known + 1)),
                    _ => break,
                }
            }
        }
        let known = known.ok_or_else(|| BackupError::TooEarly(history.id.to_string()))?;
        match next {
            Some(_) => Ok(known),
            // A later base was stored without the segments before it.
            None if known < history.end().index => Err(BackupError::Gap(known + 1)),
            None => self.check_not_superseded(history, time_ms).map(|()| known),
        }
    }

    /// Fails if the history ended before `time_ms`. A lack of later entries does not prove that, because the cluster
    /// may have been idle. The check therefore looks for another history of the same cluster that had already reached
    /// this one's last entry by then and continues past it.
    fn check_not_superseded(&self, history: &History, time_ms: u64) -> Result<(), BackupError> {
        let cluster_id = self.info(history)?.cluster_id;
        let end = history.end().index;
        for other in self.histories()?.iter().rev() {
            if other.id != history.id
                && other.end().index > end
                && other.known_before(time_ms) >= Some(end)
                && self
                    .info(other)
                    .is_ok_and(|its| its.cluster_id == cluster_id)
            {
                let history = history.id.to_string();
                let later = other.id.to_string();
                return Err(BackupError::TooLate { history, later });
            }
        }
        Ok(())
    }
}
