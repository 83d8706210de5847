//! Reads a history's entries without replaying them.

use std::ops::ControlFlow;

use super::{Archive, History, Progress};
use crate::{error::BackupError, segment::Record};

type Visitor<'a> = &'a mut dyn FnMut(&Record) -> ControlFlow<()>;

impl Archive {
    /// Visits the entries that were applied at `since_ms` or later. Fails if entries are missing anywhere after the
    /// history's first base.
    pub fn log(
        &self,
        history: &History,
        since_ms: u64,
        visit: Visitor<'_>,
    ) -> Result<(), BackupError> {
        let mut last_visited_index = 0;
        self.retry_if_pruned(|is_stale| {
            if !is_stale {
                return self.log_after(history, since_ms, &mut last_visited_index, visit);
            }
            // `prune` deletes bases first, so segments before the oldest remaining base are about to be deleted.
            let current = self.list(Some(history.id))?.pop();
            match current
                .as_ref()
                .map(|history| (history, history.bases.first()))
            {
                Some((current, Some((base, _)))) => {
                    last_visited_index = last_visited_index.max(base.index);
                    self.log_after(current, since_ms, &mut last_visited_index, visit)
                }
                _ => Ok(()),
            }
        })
    }

    /// Warns about ranges of entries that none of the histories in `histories` contains. A gap is reported only if the
    /// history that follows it starts at or after `since_ms`. Such gaps occur when a member is killed or receives a
    /// snapshot from the leader.
    pub fn warn_about_gaps(&self, histories: &[History], since_ms: u64) -> Result<(), BackupError> {
        let mut spans = Vec::new();
        for history in histories {
            match self.info(history) {
                Ok(info) => spans.extend(
                    history
                        .start_index()
                        .map(|start| (info.lineage(), start, history)),
                ),
                Err(error) if error.affects_one_history() || error.is_not_found() => {}
                Err(error) => return Err(error),
            }
        }
        spans.sort_by_key(|(lineage, start, _)| (*lineage, *start));
        for cluster in spans.chunk_by(|a, b| a.0 == b.0) {
            let mut reached_index = cluster[0].1;
            for (_, start, history) in cluster {
                if reached_index < *start && history.first_time_ms() >= since_ms {
                    self.warn(&format!(
                        "entries {} to {start} are not in the backup's log, which is expected after a crash or a snapshot from \
                         the leader. An export of history {} includes their changes, and `etcdctl undelete --from FILE \
                         --rev REVISION` can read their revisions unless they were compacted",
                        reached_index + 1,
                        history.id
                    ));
                }
                reached_index = reached_index.max(history.end().index);
            }
        }
        Ok(())
    }

    /// Visits the entries after index `last_visited_index`, and updates `last_visited_index` as it goes.
    fn log_after(
        &self,
        history: &History,
        since_ms: u64,
        last_visited_index: &mut u64,
        visit: Visitor<'_>,
    ) -> Result<(), BackupError> {
        let segments = history.segments.iter();
        let old = segments
            .take_while(|(name, _)| name.time_ms < since_ms || name.last <= *last_visited_index);
        let (old, new) = history.segments.split_at(old.count());
        if new.is_empty() {
            return Ok(());
        }
        // If the bucket was emptied while the sender was running, the history may consist of segments only, with no
        // `info` object.
        if history.info_bytes.is_some() || !history.bases.is_empty() {
            self.info(history)?;
        }
        let step = format!("reading the Raft entries of backup history {}", history.id);
        (self.progress)(Progress::Step(
            &step,
            new.iter().map(|(_, bytes)| bytes).sum(),
        ));
        let mut last = old
            .last()
            .map(|(name, _)| name.last.max(*last_visited_index));
        for ((name, _), records) in new
            .iter()
            .zip(self.segments(history.id, new.iter().copied()))
        {
            if let Some(last) = last.replace(name.last).filter(|last| last + 1 < name.first) {
                let gap = BackupError::Gap(last + 1);
                // An interrupted `prune` leaves gaps before the first base.
                match history.bases.first() {
                    Some((base, _)) if base.index + 1 < name.first => return Err(gap),
                    _ => self.warn(&gap.to_string()),
                }
            }
            for record in records? {
                let record = record?;
                let is_wanted =
                    record.time_ms >= since_ms && record.entry.index > *last_visited_index;
                *last_visited_index = record.entry.index.max(*last_visited_index);
                if is_wanted && visit(&record).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
