//! Error classification: maps each error to the [`Corruption`] that it proves, if any. Both the server and `Replica`
//! use it.
//!
//! Invariants: classification depends only on an error's type, never on its message. Operating system errors, invalid
//! settings and version incompatibilities are not corruption. Matches on this crate's errors have no wildcard arm, so
//! every new variant has to be classified.

use crate::{Corruption, DurableLogError, FatalError, StartError, snap::SnapError, wal::WalError};

impl DurableLogError {
    /// Returns the corruption that this error indicates, if any.
    pub fn corruption(&self) -> Option<Corruption> {
        use DurableLogError::*;
        match self {
            Wal(error) => classify_wal_error(error),
            Snap(SnapError::Broken { .. }) => Some(Corruption::Corrupt),
            SnapshotLost { .. } | Rescued(_) => Some(Corruption::Missing),
            Unrelated { .. } | Lost(_) => Some(Corruption::Mismatch),
            Snap(_) | NotEmpty(_) => None,
        }
    }
}

fn classify_wal_error(error: &WalError) -> Option<Corruption> {
    use WalError::*;
    match error {
        SegmentNotFound { .. } | SegmentMissing { .. } | SegmentGone { .. } => {
            Some(Corruption::Missing)
        }
        Corrupt { .. } => Some(Corruption::Corrupt),
        SnapshotNotFound { .. } | SnapshotMismatch { .. } | Replaced { .. } => {
            Some(Corruption::Mismatch)
        }
        _ => None,
    }
}

impl FatalError {
    /// Returns the corruption that this error indicates, if any.
    pub fn corruption(&self) -> Option<Corruption> {
        use FatalError::*;
        match self {
            Log(error) => error.corruption(),
            Install {
                damage: corruption, ..
            } => *corruption,
            LogLost(_) => Some(Corruption::Mismatch),
            Reported(corruption, _) => Some(*corruption),
            SnapshotFile(_) | Invalid(_) | Panic { .. } => None,
        }
    }
}

impl StartError {
    /// Returns the corruption that this error indicates, if any.
    pub fn corruption(&self) -> Option<Corruption> {
        use StartError::*;
        match self {
            Damaged(_) => Some(Corruption::Corrupt),
            // A stale log paired with a newer state machine is indistinguishable from a log that has lost its tail.
            LogLost { .. } | Mismatch { .. } => Some(Corruption::Mismatch),
            SnapshotDamaged {
                damage: corruption, ..
            } => Some(*corruption),
            Storage(error) => error.corruption(),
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

    /// Creates an empty log with small segments.
    fn empty_log(disk: &FaultDisk) -> (DurableLog, DurableLogOptions) {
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
    fn moving_the_active_segment_is_corruption_but_releasing_old_ones_is_not() {
        let disk = FaultDisk::new(1);
        let mut wal = empty_log(&disk).0.store.wal;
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
        let corruption = || DurableLogError::from(wal.check_files().err()?).corruption();
        let mut names = disk.list(Path::new("wal")).unwrap();
        names.retain(|name| name.ends_with(".wal"));
        let last_segment = Path::new("wal").join(names.last().unwrap());
        let moved_path = Path::new("wal/aside");
        disk.rename(&last_segment, moved_path).unwrap();
        assert_eq!(corruption(), Some(Corruption::Missing));
        disk.create(&last_segment).unwrap();
        assert_eq!(corruption(), Some(Corruption::Missing));
        disk.rename(moved_path, &last_segment).unwrap();
        assert_eq!(corruption(), None);
        let file = disk
            .open(&last_segment, crate::disk::Access::ReadWrite)
            .unwrap();
        file.truncate(0).unwrap();
        assert_eq!(corruption(), Some(Corruption::Missing));
    }

    #[test]
    fn a_log_that_fails_its_checks_is_corruption_but_a_locked_one_is_not() {
        let disk = FaultDisk::new(1);
        let (log, options) = empty_log(&disk);
        let corruption = || DurableLog::open(&options).unwrap_err().corruption();
        assert_eq!(corruption(), None);
        drop(log);

        let first_segment = Path::new("wal/0000000000000000-0000000000000000.wal");
        let file = disk.open(first_segment, Access::ReadWrite).unwrap();
        file.truncate(20).unwrap();
        assert_eq!(corruption(), Some(Corruption::Corrupt));
        disk.remove(first_segment).unwrap();
        assert_eq!(corruption(), Some(Corruption::Missing));
    }

    #[test]
    fn classification_ignores_the_error_message() {
        let text = "the file is damaged, or doesn't exist";
        let lost_error = DurableLogError::Lost(text.into());
        assert_eq!(lost_error.corruption(), Some(Corruption::Mismatch));
        let start_error = StartError::from(crate::SnapshotError::new(text, text));
        assert_eq!(start_error.corruption(), None);
        assert_eq!(Corruption::from_read_error(&io::Error::other(text)), None);
    }
}
