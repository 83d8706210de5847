//! Handling of data after the last valid record, which is either a torn write or records that follow a hole.
//!
//! A power loss may persist any subset of the sectors written since the last sync, so intact records after a hole do
//! not prove that durable data was lost. A sync mark after the hole does prove it (see `mark`). Upstream etcd writes no
//! marks, so a hole in one of its logs can only be detected by comparing the log with the state machine.
//!
//! Invariant: everything before a sync mark was durable before the mark was written.

use std::{ops::Range, path::PathBuf};

use super::{
    WalError, frame,
    mark::{MARK_BYTES, Marks},
    segment::{SECTOR_BYTES, Segment},
};
use crate::disk::{
    Disk, DiskError, During, ZERO_STEP_BYTES, is_full, parent, read_full, zero_fill,
};

/// Returns an offset after which the segment contains only zeros. `offset` is the end of the valid records, and is
/// returned unchanged if only zeros follow it.
///
/// # Errors
/// Returns `Corrupt` if there is a sync mark after `offset`. The mark shows that the missing records were durable, so
/// they may have been acknowledged.
pub(super) fn measure(segment: &Segment, marks: Marks, offset: u64) -> Result<u64, WalError> {
    // Chunks overlap, so that every mark lies entirely within one of them.
    let mut chunk = vec![0; ZERO_STEP_BYTES + MARK_BYTES];
    let zeros = chunk.clone();
    let mut at = offset;
    let mut end = offset;
    let mut from = offset;
    loop {
        let read = read_full(&*segment.file, &mut chunk, at).during("read", &segment.path)?;
        let bytes = &chunk[..read];
        if at == offset {
            // If the torn frame's header is intact, skip its payload.
            from += frame::frame_len(bytes).unwrap_or(0);
        }
        if bytes != &zeros[..read] {
            let mut places = (from.max(at)..at + read as u64).step_by(8);
            // The offset lies within the chunk, so the cast cannot truncate.
            let is_mark = |place: &u64| marks.is_at(&bytes[(place - at) as usize..], *place);
            if let Some(mark) = places.find(is_mark) {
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
            end = at + read.min(last.map_or(0, |last| (last + 1) * SECTOR_BYTES)) as u64;
        }
        if read < chunk.len() {
            return Ok(end);
        }
        at += ZERO_STEP_BYTES as u64;
    }
}

/// Moves a torn write to `<segment>.<offset>.broken` and overwrites it with zeros, so that it cannot mix with new
/// records. The caller must sync the segment.
pub(super) fn set_aside(
    disk: &dyn Disk,
    segment: &Segment,
    remains: Range<u64>,
) -> Result<(), DiskError> {
    let mut name = segment.path.clone().into_os_string();
    name.push(format!(".{}.broken", remains.start));
    let aside = PathBuf::from(name);
    let temporary = segment.path.with_extension("tmp");
    let copy = || {
        let file = disk.create(&temporary).during("create", &temporary)?;
        segment.each_block(remains.clone(), |block, at| {
            let written = file.write_at(block, at - remains.start);
            written.during("write", &temporary)
        })?;
        file.sync_data().during("sync", &temporary)?;
        disk.rename(&temporary, &aside)
            .during("rename to", &aside)?;
        let dir = parent(&aside);
        disk.sync_dir(&dir).during("sync", dir)
    };
    match copy() {
        Ok(()) => {
            tracing::info!(path = %aside.display(), "saved a copy of the partially written end of the WAL")
        }
        // Losing the copy is acceptable: the data was never acknowledged, and a member must be able to start on a full
        // disk.
        Err(error) if is_full(&error.source) => {
            // Ignore errors: the file may not exist, and any leftover is removed at the next startup.
            let _ = disk.remove(&temporary);
            tracing::warn!(path = %aside.display(), "no space to save a copy of the partially written end of the WAL");
        }
        Err(error) => return Err(error),
    }
    zero_fill(&*segment.file, remains.start, remains.end).during("zero", &segment.path)
}
