//! The two meta pages at the start of a file, which point to the bucket list.
//!
//! Transaction T writes meta page T mod 2. The valid meta page with the higher transaction ID is the current one.

use std::io;

use super::{
    BoltError, MAGIC, META_CHECKSUM_OFFSET, META_PAGE_FLAG, META_SIZE, NO_FREELIST,
    PAGE_HEADER_SIZE, VERSION, fnv1a64, node::write_page_header, u32_at, u64_at,
};

/// Valid page sizes as exponents of 2: 1 KiB to 64 KiB.
const PAGE_SIZE_EXPONENTS: std::ops::RangeInclusive<u32> = 10..=16;

/// The contents of a valid meta page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Meta {
    pub page_size: u32,
    /// Root page of the bucket list.
    pub root: u64,
    /// First page of the freelist; [`NO_FREELIST`] if it is not stored.
    pub freelist: u64,
    /// Length of the file in pages.
    pub high_water: u64,
    pub txid: u64,
}

impl Meta {
    /// Parses the bytes after the page header. Returns `None` if they are invalid.
    fn parse(meta: &[u8]) -> Option<Meta> {
        let page_size = u32_at(meta, 8)?;
        let mut sizes = PAGE_SIZE_EXPONENTS.map(|exponent| 1u32 << exponent);
        let valid = u32_at(meta, 0)? == MAGIC
            && u32_at(meta, 4)? == VERSION
            && u64_at(meta, META_CHECKSUM_OFFSET)? == fnv1a64(&meta[..META_CHECKSUM_OFFSET])
            && sizes.any(|size| size == page_size);
        valid.then_some(Meta {
            page_size,
            root: u64_at(meta, 16)?,
            freelist: u64_at(meta, 32)?,
            high_water: u64_at(meta, 40)?,
            txid: u64_at(meta, 48)?,
        })
    }

    /// Serializes this record as meta page `page_id`, without padding.
    pub(crate) fn encode(&self, page_id: u64) -> Vec<u8> {
        let mut page = Vec::with_capacity(PAGE_HEADER_SIZE + META_SIZE);
        write_page_header(&mut page, page_id, META_PAGE_FLAG, 0, 0);
        for field in [MAGIC, VERSION, self.page_size, 0] {
            page.extend(field.to_le_bytes());
        }
        for field in [self.root, 0, self.freelist, self.high_water, self.txid] {
            page.extend(field.to_le_bytes());
        }
        page.extend(fnv1a64(&page[PAGE_HEADER_SIZE..]).to_le_bytes());
        page
    }

    /// Serializes both meta pages, with padding, so that both point to the same bucket list. The file's next
    /// transaction will be `txid + 1`.
    pub(crate) fn encode_both(&self) -> Vec<u8> {
        let mut pages = Vec::new();
        for (page_id, txid) in [(0, self.txid), (1, self.txid.saturating_sub(1))] {
            let meta = Meta { txid, ..*self };
            pages.extend(meta.encode(page_id));
            pages.resize((page_id as usize + 1) * self.page_size as usize, 0);
        }
        pages
    }

    /// Checks that a file of `len` bytes contains all pages.
    pub(crate) fn check_length(&self, len: u64) -> Result<(), BoltError> {
        let expected = self.high_water.saturating_mul(u64::from(self.page_size));
        if len < expected {
            return Err(BoltError::Short { len, expected });
        }
        Ok(())
    }
}

/// Reads the valid meta pages, newest first. `read` fills a buffer from the given file offset.
pub(super) fn read_metas(
    read: impl Fn(u64, &mut [u8]) -> io::Result<()>,
) -> Result<(Meta, Option<Meta>), BoltError> {
    let read_meta_at = |offset: u64| -> Result<Option<Meta>, BoltError> {
        let mut page = [0; PAGE_HEADER_SIZE + META_SIZE];
        match read(offset, &mut page) {
            Ok(()) => Ok(Meta::parse(&page[PAGE_HEADER_SIZE..])),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error.into()),
        }
    };
    let first = read_meta_at(0)?;
    // The offset of the second meta page is the page size. If the first one is invalid, try every page size.
    let mut second = None;
    for exponent in PAGE_SIZE_EXPONENTS {
        let size = 1u32 << exponent;
        if second.is_none() && first.is_none_or(|first| first.page_size == size) {
            second = read_meta_at(u64::from(size))?.filter(|meta| meta.page_size == size);
        }
    }
    match (first, second) {
        (Some(a), Some(b)) if a.txid >= b.txid => Ok((a, Some(b))),
        (Some(a), Some(b)) => Ok((b, Some(a))),
        (Some(only), None) | (None, Some(only)) => Ok((only, None)),
        (None, None) => Err(BoltError::NoMeta),
    }
}

/// Creates a meta record without a stored freelist.
pub(super) fn new_meta(page_size: usize, root: u64, high_water: u64, txid: u64) -> Meta {
    Meta {
        page_size: page_size as u32,
        root,
        freelist: NO_FREELIST,
        high_water,
        txid,
    }
}
