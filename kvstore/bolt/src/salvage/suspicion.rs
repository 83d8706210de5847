//! Signs of damage in a page without a checksum.
//!
//! Only the first page of a long leaf has a header. If a later one is lost, the leaf still parses, with other bytes in a
//! value. That hits Go's leaves, and those of earlier versions of this crate, which lose their checksum with their last page.

use crate::{
    BRANCH, FREELIST, LEAF, META_PAGE,
    node::{MARKER, TRAILER},
    page::Page,
    u16_at, u32_at, u64_at,
};

/// The unit in which a disk loses data.
const SECTOR_BYTES: usize = 512;
/// Values often end in a few zeros. Fewer than these in a sector of their own are only a faint sign.
const ZEROS_MIN: usize = 16;

/// How far the rows of a page can be trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trust {
    /// The checksum matches.
    Checked,
    /// There is no checksum, and no sign of damage.
    Unchecked,
    /// A sound page of Go may well look like this.
    FaintDoubt(&'static str),
    /// A sound page looks like this only if a client has stored such bytes.
    Doubt(&'static str),
}

/// Judges a page that has parsed.
pub(super) fn judge(page: &Page, page_size: usize) -> Trust {
    let (rows, bytes) = (page.image(), page.as_ref());
    let padding = &bytes[rows.len()..];
    let trailer = padding.len().checked_sub(TRAILER);
    if trailer.is_some_and(|at| u32_at(padding, at) == Some(MARKER)) {
        return Trust::Checked;
    }
    let is_zero = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
    // Go clears its buffers.
    if !is_zero(padding) {
        return Trust::Doubt("it has foreign bytes after its rows");
    }
    if bytes.chunks(page_size).skip(1).any(begins_with_header) {
        return Trust::Doubt("another page lies within it");
    }
    match rows.chunks(SECTOR_BYTES).find(|sector| is_zero(sector)) {
        Some(zeros) if zeros.len() >= ZEROS_MIN => Trust::Doubt("a sector of it has only zeros"),
        Some(_) => Trust::FaintDoubt("its end has only zeros"),
        None => Trust::Unchecked,
    }
}

fn begins_with_header(page: &[u8]) -> bool {
    let (number, kind, overflow) = (u64_at(page, 0), u16_at(page, 8), u32_at(page, 12));
    number.is_some_and(|number| number >> 32 == 0)
        && kind.is_some_and(|kind| [BRANCH, LEAF, META_PAGE, FREELIST].contains(&kind))
        && overflow.is_some_and(|pages| pages >> 20 == 0)
}
