//! Error classification: maps each error to the [`Damage`] that it proves, if any. Both the server and `Replica` use
//! it.
//!
//! Invariants: classification depends only on an error's type, never on its message. Operating system errors, invalid
//! settings and version incompatibilities are not damage. Matches on this crate's errors have no wildcard arm, so every
//! new variant has to be classified.

use crate::{Damage, DurableLogError, FatalError, StartError, snap::SnapError, wal::WalError};

impl DurableLogError {
    /// Returns the damage that this error indicates, if any.
    pub fn damage(&self) -> Option<Damage> {
        use DurableLogError::*;
        match self {
            Wal(error) => of_wal(error),
            Snap(SnapError::Broken { .. }) => Some(Damage::Corrupt),
            SnapshotLost { .. } | Rescued(_) => Some(Damage::Missing),
            Unrelated { .. } | Lost(_) => Some(Damage::Mismatch),
            Snap(_) | NotEmpty(_) => None,
        }
    }
}

fn of_wal(error: &WalError) -> Option<Damage> {
    use WalError::*;
    match error {
        SegmentNotFound { .. } | SegmentMissing { .. } | SegmentGone { .. } => {
            Some(Damage::Missing)
        }
        Corrupt { .. } => Some(Damage::Corrupt),
        SnapshotNotFound { .. } | SnapshotMismatch { .. } | Replaced { .. } => {
            Some(Damage::Mismatch)
        }
        _ => None,
    }
}

impl FatalError {
    /// Returns the damage that this error indicates, if any.
    pub fn damage(&self) -> Option<Damage> {
        use FatalError::*;
        match self {
            Log(error) => error.damage(),
            Install { damage, .. } => *damage,
            LogLost(_) => Some(Damage::Mismatch),
            Reported(damage, _) => Some(*damage),
            SnapshotFile(_) | Invalid(_) | Panic { .. } => None,
        }
    }
}

impl StartError {
    /// Returns the damage that this error indicates, if any.
    pub fn damage(&self) -> Option<Damage> {
        use StartError::*;
        match self {
            Damaged(_) => Some(Damage::Corrupt),
            // A stale log paired with a newer state machine is indistinguishable from a log that has lost its tail.
            LogLost { .. } | Mismatch { .. } => Some(Damage::Mismatch),
            SnapshotDamaged { damage, .. } => Some(*damage),
            Storage(error) => error.damage(),
            NoRuntime | Config(_) | WrongMember { .. } | Snapshot(_) | Thread(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{io, path::Path, sync::Arc};

    use transport_core::{ClusterId, MemberId, raftpb::Entry};

    use super::*;
    use crate::{
        DurableLog, DurableLogOptions,
        disk::{Access, Disk, fault::FaultDisk},
        wal::{Metadata, Prepare},
    };

    /// An empty log with small segments.
    fn log(disk: &FaultDisk) -> (DurableLog, DurableLogOptions) {
        let options = DurableLogOptions {
            segment_bytes: 16 << 10,
            prepare: Prepare::Inline,
            ..DurableLogOptions::new(Arc::new(disk.clone()), "wal", "snap")
        };
        let metadata = Metadata {
            node_id: MemberId(1),
            cluster_id: ClusterId(1),
        };
        (
            DurableLog::open_or_create(&options, metadata).unwrap(),
            options,
        )
    }

    #[test]
    fn an_open_segment_that_loses_its_name_is_missing_and_a_released_one_is_not() {
        let disk = FaultDisk::new(1);
        let mut wal = log(&disk).0.store.wal;
        for index in 1..=20 {
            let data = vec![1; 10 << 10].into();
            wal.append(
                None,
                &[Entry {
                    index,
                    data,
                    ..Entry::default()
                }],
            )
            .unwrap();
            wal.release_to(index).unwrap();
            wal.check_files().unwrap();
        }
        let damage = || DurableLogError::from(wal.check_files().err()?).damage();
        let mut names = disk.list(Path::new("wal")).unwrap();
        names.retain(|name| name.ends_with(".wal"));
        let last = Path::new("wal").join(names.last().unwrap());
        let aside = Path::new("wal/aside");
        disk.rename(&last, aside).unwrap();
        assert_eq!(damage(), Some(Damage::Missing));
        disk.create(&last).unwrap();
        assert_eq!(damage(), Some(Damage::Missing));
        disk.rename(aside, &last).unwrap();
        assert_eq!(damage(), None);
        let file = disk.open(&last, crate::disk::Access::ReadWrite).unwrap();
        file.truncate(0).unwrap();
        assert_eq!(damage(), Some(Damage::Missing));
    }

    #[test]
    fn a_log_that_fails_its_checks_is_damage_and_a_locked_one_is_none() {
        let disk = FaultDisk::new(1);
        let (log, options) = log(&disk);
        let damage = || DurableLog::open(&options).unwrap_err().damage();
        assert_eq!(damage(), None);
        drop(log);

        let first = Path::new("wal/0000000000000000-0000000000000000.wal");
        let file = disk.open(first, Access::ReadWrite).unwrap();
        file.truncate(20).unwrap();
        assert_eq!(damage(), Some(Damage::Corrupt));
        disk.remove(first).unwrap();
        assert_eq!(damage(), Some(Damage::Missing));
    }

    #[test]
    fn the_text_of_an_error_does_not_count() {
        let text = "the file is damaged, or doesn't exist";
        let lost = DurableLogError::Lost(text.into());
        assert_eq!(lost.damage(), Some(Damage::Mismatch));
        let failed = StartError::from(crate::SnapshotError::new(text, text));
        assert_eq!(failed.damage(), None);
        assert_eq!(Damage::of_read(&io::Error::other(text)), None);
    }
}
