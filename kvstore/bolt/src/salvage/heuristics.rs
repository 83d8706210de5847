//! Heuristics for detecting corruption in pages that have no checksum.
//!
//! Only the first page of a multi-page leaf has a header. If a later page is lost, the leaf still parses, but a value
//! contains the wrong bytes. Leaves written by bbolt have no checksum that would reveal this. Leaves written by earlier
//! versions of this crate do have one, but if their last page is lost, nothing shows that it ever existed.

use crate::{
    BRANCH_PAGE_FLAG, FREELIST_PAGE_FLAG, LEAF_PAGE_FLAG, META_PAGE_FLAG,
    node::{MARKER, TRAILER_SIZE},
    page::Page,
    u16_at, u32_at, u64_at,
};

/// The unit in which a disk loses data.
const SECTOR_BYTES: usize = 512;
/// Values often end in a few zeros, so an all-zero final sector shorter than this is only weak evidence of corruption.
const MIN_ZEROS: usize = 16;

/// How far the rows of a page can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    /// The checksum matches.
    ChecksumValid,
    /// The page has no checksum and shows no sign of corruption.
    NoChecksum,
    /// Weak evidence of corruption: an intact page written by bbolt could easily look like this.
    WeaklySuspect(&'static str),
    /// Strong evidence of corruption: an intact page only looks like this if a client stored such bytes.
    Suspect(&'static str),
}

/// Assesses a page that parsed successfully.
pub(super) fn assess(page: &Page, page_size: usize) -> Trust {
    let rows = page.used_bytes();
    let bytes = page.as_ref();
    let padding = &bytes[rows.len()..];
    let trailer = padding.len().checked_sub(TRAILER_SIZE);
    if trailer.is_some_and(|offset| u32_at(padding, offset) == Some(MARKER)) {
        return Trust::ChecksumValid;
    }
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    // bbolt zeroes its buffers, so the padding should be all zeros.
    if !is_zero(padding) {
        return Trust::Suspect("it has unexpected bytes after its last record");
    }
    if bytes.chunks(page_size).skip(1).any(starts_with_header) {
        return Trust::Suspect("it overlaps another page");
    }
    match rows.chunks(SECTOR_BYTES).find(|sector| is_zero(sector)) {
        Some(zeros) if zeros.len() >= MIN_ZEROS => Trust::Suspect("one of its sectors is zeroed"),
        Some(_) => Trust::WeaklySuspect("its end is zeroed"),
        None => Trust::NoChecksum,
    }
}

fn starts_with_header(page: &[u8]) -> bool {
    let page_id = u64_at(page, 0);
    let flags = u16_at(page, 8);
    let overflow = u32_at(page, 12);
    page_id.is_some_and(|page_id| page_id >> 32 == 0)
        && flags.is_some_and(|flags| {
            [
                BRANCH_PAGE_FLAG,
                LEAF_PAGE_FLAG,
                META_PAGE_FLAG,
                FREELIST_PAGE_FLAG,
            ]
            .contains(&flags)
        })
        && overflow.is_some_and(|pages| pages >> 20 == 0)
}
