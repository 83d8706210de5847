//! Point-in-time recovery: opens a base and applies segments to it, to export or to verify a history.
//!
//! Invariant: each entry follows the one before it, and has the outcome that the sender has recorded.

use std::{io, path::Path, sync::Arc};

use kvstore::{
    bolt::disk::Disk,
    membership::Membership,
    pb::etcdserverpb::AlarmMember,
    salvage::{Fingerprint, Rebuilt},
};
use tokio_util::sync::CancellationToken;

use super::{Archive, History, Progress, Target};
use crate::{
    error::BackupError,
    info::Info,
    name::{BaseName, Name},
    scratch::{Checksum, Scratch},
};

/// The state in an exported file.
pub struct Exported {
    /// Index of its last entry.
    pub index: u64,
    /// Its revision.
    pub revision: i64,
    /// Length of the file.
    pub bytes: u64,
    /// The active alarms, which a restore keeps.
    pub alarms: Vec<AlarmMember>,
}

/// The result of a successful verification.
pub struct Verified {
    /// Bases that no replay reaches, so nothing was compared with them.
    pub uncompared: Vec<Name>,
    /// The members at the end of the history.
    pub(super) membership: Arc<Membership>,
}

impl Archive {
    /// Writes a state as a snapshot file, which must not exist.
    pub fn export(
        &self,
        history: &History,
        target: Target,
        path: &Path,
    ) -> Result<Exported, BackupError> {
        if path.symlink_metadata().is_ok() {
            return Err(BackupError::Exists(path.into()));
        }
        let info = self.info(history)?;
        let (bases, until) = history.plan(target)?;
        let mut state = self.newest_whole_base(history, &info, bases)?;
        let revision_max = match target {
            Target::Revision(revision) => revision,
            _ => i64::MAX,
        };
        self.replay(history, &mut state, until, revision_max)?;
        let reader = state.reader();
        (self.progress)(Progress::Step(
            &format!("writing {}", path.display()),
            reader.size(),
        ));
        Ok(Exported {
            bytes: state.save(path, &mut |bytes| (self.progress)(Progress::Done(bytes)))?,
            index: state.applied().0,
            revision: reader.revision(),
            alarms: reader.alarms(),
        })
    }

    /// An older base with more segments gives the same state as a damaged one.
    fn newest_whole_base(
        &self,
        history: &History,
        info: &Info,
        bases: &[(BaseName, u64)],
    ) -> Result<Rebuilt, BackupError> {
        for (at, base) in bases.iter().enumerate().rev() {
            match self.open_base(history, info, *base) {
                Err(error @ BackupError::Damaged { .. }) if at > 0 => {
                    (self.progress)(Progress::Skipped(&error))
                }
                outcome => return outcome,
            }
        }
        Err(BackupError::NoBase(history.id.to_string()))
    }

    /// Reads every object, replays each base up to the next one, and compares the two.
    pub fn verify(&self, history: &History) -> Result<Verified, BackupError> {
        let verified = self.verify_bases(history)?;
        // No replay needs the segments before the first base, but `log` shows them.
        let first = history.bases.first().map_or(0, |(base, _)| base.index);
        for segment in history.between(0, first) {
            (self.segment(history, segment)?).try_for_each(|record| record.map(drop))?;
        }
        Ok(verified)
    }

    /// Verifies the first base, and all that follows it.
    pub(super) fn verify_bases(&self, history: &History) -> Result<Verified, BackupError> {
        let info = self.info(history)?;
        let last = history
            .segments
            .iter()
            .map(|(name, _)| name.last)
            .max()
            .unwrap_or(0);
        let (mut uncompared, mut membership) = (Vec::new(), None);
        // Only one state is open at a time, because its key index is in memory.
        let mut replayed: Option<Fingerprint> = None;
        for (at, base) in history.bases.iter().enumerate() {
            let name = Name::Base(history.id, base.0);
            let mut state = self.open_base(history, &info, *base)?;
            match replayed.take() {
                None => uncompared.push(name),
                Some(replayed) => {
                    if let Some(part) = replayed.difference(&state.fingerprint()?) {
                        let base = name.to_string();
                        return Err(BackupError::Differs { base, part });
                    }
                }
            }
            // A base may be stored before the segments that lead to it.
            let next = history.bases.get(at + 1).map(|(next, _)| next.index);
            self.replay(
                history,
                &mut state,
                next.unwrap_or(last).min(last),
                i64::MAX,
            )?;
            if next == Some(state.applied().0) {
                replayed = Some(state.fingerprint()?);
            }
            membership = Some(state.reader().membership());
        }
        let membership = membership.ok_or_else(|| BackupError::NoBase(history.id.to_string()))?;
        Ok(Verified {
            uncompared,
            membership,
        })
    }

    fn open_base(
        &self,
        history: &History,
        info: &Info,
        (base, bytes): (BaseName, u64),
    ) -> Result<Rebuilt, BackupError> {
        let name = Name::Base(history.id, base);
        (self.progress)(Progress::Step(&format!("reading {name}"), bytes));
        let local = |source| BackupError::Scratch {
            dir: self.scratch.clone(),
            source,
        };
        let file = Scratch::create(&self.scratch, CancellationToken::new()).map_err(local)?;
        let mut length = 0;
        self.download(name, bytes, &mut |piece| {
            file.write(length, piece).map_err(local)?;
            length += piece.len() as u64;
            Ok(())
        })?;
        let mut checksum = Checksum::default();
        let length = length
            .checked_sub(checksum.len() as u64)
            .filter(|length| *length > 0);
        let length = length.ok_or_else(|| BackupError::damaged(name, "it is no snapshot file"))?;
        file.read(length, &mut checksum).map_err(local)?;
        file.truncate(length).map_err(local)?;
        let checked = io::copy(&mut file.checked(checksum), &mut io::sink());
        checked.map_err(|error| BackupError::damaged(name, error))?;
        let state = Rebuilt::on(file, &name.to_string(), info.rules);
        let state = state.map_err(|error| BackupError::damaged(name, error))?;
        if (state.applied().0, state.reader().revision()) != (base.index, base.revision) {
            return Err(BackupError::damaged(
                name,
                "it has another state than its name says",
            ));
        }
        Ok(state)
    }

    /// Applies the entries up to index `until`, but none that leads beyond `revision_max`.
    fn replay(
        &self,
        history: &History,
        state: &mut Rebuilt,
        until: u64,
        revision_max: i64,
    ) -> Result<(), BackupError> {
        let mut reached = state.applied().0;
        let segments = history.between(reached, until);
        let needed = segments
            .clone()
            .filter(|(name, _)| name.revision <= revision_max);
        if reached < until {
            (self.progress)(Progress::Step(
                "replaying entries",
                needed.map(|(_, bytes)| bytes).sum(),
            ));
        }
        let apply_all = || {
            for segment in segments {
                if segment.0.first > reached + 1 {
                    break;
                }
                for record in self.segment(history, segment)? {
                    let record = record?;
                    let (index, recorded) = (record.entry.index, record.outcome());
                    if index <= reached {
                        continue;
                    }
                    if index > until || recorded.revision > revision_max {
                        return Ok(());
                    }
                    let replayed = state.step(&record.entry)?;
                    if *replayed != recorded {
                        let difference = format!("{replayed:?} instead of {recorded:?}");
                        return Err(BackupError::Diverged { index, difference });
                    }
                    reached = index;
                }
                state.publish()?;
            }
            match reached < until {
                true => Err(BackupError::Gap(reached + 1)),
                false => Ok(()),
            }
        };
        let applied = apply_all();
        applied.map_err(|error| BackupError::Stopped {
            reached,
            source: Box::new(error),
        })?;
        Ok(state.publish()?)
    }
}
