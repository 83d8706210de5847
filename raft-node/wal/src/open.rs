//! Creates a WAL, or opens and replays one.
//!
//! Invariant: [`Wal::create`] is atomic, leaving either a complete log or none. [`Wal::open`] validates everything
//! before it writes, and returns only durable data. etcd: server/storage/wal/wal.go, `Create`, `Open`, `ReadAll`.

use std::{path::Path, sync::Arc};

use durable_files::with_suffix;
use transport_core::raftpb::HardState;

use super::{
    Metadata, Replay, Wal, WalError, WalOptions, WalSnapshot, frame,
    prepare::Spare,
    repair::{Unrepaired, remove_temporaries, sync_path},
    replay::{self, LogView},
    segment::{self, Segment, SegmentName},
    sync_mark::SyncMarks,
    writer::Position,
};
use crate::disk::{Access, Disk, DiskContext};

impl Wal {
    /// Creates a durable log in `dir`, which must be empty or absent. `dir` may be a mount point or a symbolic link to
    /// a directory.
    pub fn create(
        disk: Arc<dyn Disk>,
        dir: &Path,
        metadata: Metadata,
        options: WalOptions,
    ) -> Result<Wal, WalError> {
        disk.create_dir(dir).context("create", dir)?;
        let names = disk.list(dir).context("list", dir)?;
        if !names.iter().all(|name| is_ignored(name)) {
            return Err(WalError::Exists {
                dir: dir.to_path_buf(),
            });
        }
        remove_temporaries(&*disk, dir)?;
        // etcd builds a new log in a sibling directory, which an interrupted run may have left behind.
        let sibling_dir = with_suffix(dir, ".tmp");
        if disk
            .exists(&sibling_dir)
            .context("look for", &sibling_dir)?
        {
            disk.remove_dir(&sibling_dir)
                .context("remove", sibling_dir)?;
        }
        let name = SegmentName { seq: 0, index: 0 };
        let Spare { path, file, .. } = Spare::create(&*disk, dir, 0, options.segment_bytes)?;
        let mut segment = Segment { name, path, file };
        segment.lock()?;
        let raw = frame::encode_metadata(&metadata);
        let mut head = Vec::new();
        let mut crc = 0;
        let marks = SyncMarks::random();
        marks.put(&mut head, 0, 0);
        frame::put_metadata(&mut head, &mut crc, &raw);
        frame::put_snapshot(&mut head, &mut crc, &WalSnapshot::default());
        let Segment { path, file, .. } = &segment;
        file.write_at(&head, 0).context("write", path)?;
        file.sync_data().context("sync", path)?;
        let final_path = dir.join(name.to_string());
        disk.rename(path, &final_path)
            .context("rename to", &final_path)?;
        sync_path(&*disk, dir)?;
        segment.path = final_path;
        let position = Position {
            metadata: raw.into(),
            hard_state: HardState::default(),
            last_index: 0,
            crc,
            marks,
            offset: head.len() as u64,
            released: Vec::new(),
            unrepaired: None,
        };
        let mut wal = Wal::from_parts(disk, dir, options, vec![segment], position)?;
        wal.fill_ahead(0)?;
        Ok(wal)
    }

    /// Opens the log and replays it from `start`, which must be a snapshot recorded in the log. `None` replays from the
    /// beginning.
    ///
    /// A torn write at the end is moved to a `.broken` file. Everything returned is durable, including data that the
    /// previous process had not synced. If this fails for any reason other than a failed write, the log is unchanged.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        start: Option<WalSnapshot>,
        options: WalOptions,
    ) -> Result<(Wal, Replay), WalError> {
        let (mut wal, replay) = Wal::open_unrepaired(disk, dir, start, options)?;
        wal.repair()?;
        wal.fill_ahead(0)?;
        Ok((wal, replay))
    }

    /// Like [`Wal::open`], but modifies nothing. The contents may not be durable until [`Wal::repair`] is called.
    pub fn open_unrepaired(
        disk: Arc<dyn Disk>,
        dir: &Path,
        start: Option<WalSnapshot>,
        options: WalOptions,
    ) -> Result<(Wal, Replay), WalError> {
        let start = start.unwrap_or_default();
        let names = segment::list(&*disk, dir)?;
        let first = segment::select(&names, dir, start.index)?;
        let segments = segment::open(&*disk, dir, &names[first..], Access::ReadWrite)?;
        segments.iter().try_for_each(Segment::lock)?;
        let mut log = LogView::new(start);
        let tail = replay::scan(dir, &segments, &mut |kind, data| {
            log.apply_record(kind, data)
        })?;
        log.check()?;
        let position = Position {
            metadata: tail.raw_metadata,
            hard_state: log.hard_state,
            last_index: log.last_index(),
            crc: tail.crc,
            marks: tail.marks,
            offset: tail.offset,
            released: names[..first].to_vec(),
            unrepaired: Some(Unrepaired {
                maybe_unsynced: tail.synced_offset..tail.offset,
                trailing: tail.offset..tail.end,
                torn: tail.torn.clone(),
            }),
        };
        let wal = Wal::from_parts(disk, dir, options, segments, position)?;
        let replay = Replay {
            metadata: tail.metadata,
            hard_state: log.hard_state,
            entries: log.entries,
            snapshots: log.snapshots,
            repaired: tail.torn,
        };
        Ok((wal, replay))
    }
}

/// Returns whether this name is ignored when checking that a directory is empty. Some file systems create `lost+found`
/// and hidden files on their own.
fn is_ignored(name: &str) -> bool {
    name.ends_with(".tmp") || name == "lost+found" || name.starts_with('.')
}
