//! Handling of data after the last valid record, which is either a torn write or records that follow a hole.
//!
//! A power loss may persist any subset of the sectors written since the last sync, so intact records after a hole do
//! not prove that durable data was lost. A sync mark after the hole does prove it (see `sync_mark`). Upstream etcd writes no
//! marks, so a hole in one of its logs can only be detected by comparing the log with the state machine.
//!
//! Invariant: everything before a sync mark was durable before the mark was written.

use std::{ops::Range, path::PathBuf};

use super::{
    WalError, frame,
    segment::{SECTOR_BYTES, Segment},
    sync_mark::{MARK_BYTES, SyncMarks},
};
use crate::disk::{
    Disk, DiskContext, DiskError, ZERO_STEP_BYTES, is_full, parent, read_full, zero_fill,
};

/// Returns an offset after which the segment contains only zeros. `offset` is the end of the valid records, and is
/// returned unchanged if only zeros follow it.
///
/// # Errors
/// Returns `Corrupt` if there is a sync mark after `offset`. The mark shows that the missing records were durable, so
/// they may have been acknowledged.
pub(super) fn find_data_end(
    segment: &Segment,
    marks: SyncMarks,
    offset: u64,
) -> Result<u64, WalError> {
    // Chunks overlap, so that every mark lies entirely within one of them.
    let mut chunk = vec![0; ZERO_STEP_BYTES + MARK_BYTES];
    let zeros = chunk.clone();
    let mut chunk_offset = offset;
    let mut end = offset;
    let mut search_from = offset;
    loop {
        let bytes_read =
            read_full(&*segment.file, &mut chunk, chunk_offset).context("read", &segment.path)?;
        let bytes = &chunk[..bytes_read];
        if chunk_offset == offset {
            // If the torn frame's header is intact, skip its payload.
            search_from += frame::frame_len(bytes).unwrap_or(0);
        }
        if bytes != &zeros[..bytes_read] {
            let mut positions =
                (search_from.max(chunk_offset)..chunk_offset + bytes_read as u64).step_by(8);
            // The offset lies within the chunk, so the cast cannot truncate.
            let is_mark = |position: &u64| {
                marks.is_mark_at(&bytes[(position - chunk_offset) as usize..], *position)
            };
            if let Some(mark) = positions.find(is_mark) {
                return Err(WalError::Corrupt {
                    file: segment.path.clone(),
                    offset,
                    reason: format!(
                        "the log has a hole: data is missing, although the file had been synced up to offset {mark}"
                    ),
                });
            }
            let mut sectors = bytes.chunks(SECTOR_BYTES);
            let last = sectors.rposition(|sector| sector != &zeros[..sector.len()]);
            end = chunk_offset
                + bytes_read.min(last.map_or(0, |last| (last + 1) * SECTOR_BYTES)) as u64;
        }
        if bytes_read < chunk.len() {
            return Ok(end);
        }
        chunk_offset += ZERO_STEP_BYTES as u64;
    }
}

/// Moves a torn write to `<segment>.<offset>.broken` and overwrites it with zeros, so that it cannot mix with new
/// records. The caller must sync the segment.
pub(super) fn move_to_broken_file(
    disk: &dyn Disk,
    segment: &Segment,
    range: Range<u64>,
) -> Result<(), DiskError> {
    let mut name = segment.path.clone().into_os_string();
    name.push(format!(".{}.broken", range.start));
    let broken_path = PathBuf::from(name);
    let temp_path = segment.path.with_extension("tmp");
    let copy = || {
        let file = disk.create(&temp_path).context("create", &temp_path)?;
        segment.for_each_block(range.clone(), |block, offset| {
            let result = file.write_at(block, offset - range.start);
            result.context("write", &temp_path)
        })?;
        file.sync_data().context("sync", &temp_path)?;
        disk.rename(&temp_path, &broken_path)
            .context("rename to", &broken_path)?;
        let dir = parent(&broken_path);
        disk.sync_dir(&dir).context("sync", dir)
    };
    match copy() {
        Ok(()) => {
            tracing::info!(path = %broken_path.display(), "saved a copy of the partially written end of the WAL")
        }
        // Losing the copy is acceptable: the data was never acknowledged, and a member must be able to start on a full
        // disk.
        Err(error) if is_full(&error.source) => {
            // Ignore errors: the file may not exist, and any leftover is removed at the next startup.
            let _ = disk.remove(&temp_path);
            tracing::warn!(path = %broken_path.display(), "no space to save a copy of the partially written end of the WAL");
        }
        Err(error) => return Err(error),
    }
    zero_fill(&*segment.file, range.start, range.end).context("zero", &segment.path)
}
