//! Recovers the readable parts of a corrupt file, for `etcdutl repair`.
//!
//! Opening a file normally fails at the first bad page. A [`Walk`] instead records the key range that the page covered,
//! and continues.
//!
//! Invariant: this module never writes to the file. The amount of data that a walk reads is bounded by a fixed multiple
//! of the file's length.

mod heuristics;
mod overlay;

use std::sync::Arc;

use bytes::Bytes;

use self::heuristics::Trust;
pub use self::overlay::Overlay;
use super::{
    BoltError, PAGE_HEADER_SIZE, corrupt_page,
    disk::Disk,
    file::{MAX_DEPTH, PageFile},
    freelist::Freelist,
    meta::read_metas,
    node::Kind,
    page::{Header, Page},
    state::Bucket,
    tree::Root,
    u64_at,
};
use crate::cache::Cache;

/// Number of page headers sampled to infer the page size when neither meta page is valid.
const SAMPLED_PAGES: u64 = 256;
/// Limits the total number of overflow pages that a walk reads, as a multiple of the number of pages in the file. The
/// limit is needed because a corrupt header can claim any number of overflow pages.
const OVERFLOW_FACTOR: u64 = 4;

/// A database file that may be corrupt.
#[derive(Clone)]
pub struct SalvageFile {
    file: Arc<PageFile>,
    /// Number of complete pages in the file.
    pages: u64,
    /// The bucket list roots from the valid meta pages, newest first.
    bucket_list_roots: Vec<u64>,
}

/// A key range whose rows are unreadable, or may have been altered, because of a bad page.
#[derive(Clone, Debug)]
pub struct Gap {
    /// The bucket, or `None` for the bucket list.
    pub bucket: Option<Bytes>,
    /// The first key in the range, or `None` if the range has no lower bound.
    pub from: Option<Bytes>,
    /// The first key after the range, or `None` if the range has no upper bound.
    pub to: Option<Bytes>,
    /// The ID of the bad page.
    pub page: u64,
    /// Why the page is bad.
    pub reason: String,
}

/// Receives the bucket, the key and the value of a row.
pub type VisitRow<'a> = dyn FnMut(&[u8], &[u8], &[u8]) + 'a;

/// Receives the page ID, bucket, key and value of an unreachable row. The bucket is only known for inline buckets.
pub type VisitOrphan<'a> = dyn FnMut(u64, Option<&[u8]>, &[u8], &[u8]) + 'a;

impl SalvageFile {
    /// Reads the meta pages. If neither is valid, infers the page size from the headers of other pages.
    pub fn with_disk(disk: impl Disk) -> Result<SalvageFile, BoltError> {
        // Treat a meta page on an unreadable sector as invalid.
        let metas = read_metas(|offset, buffer| {
            disk.read(offset, buffer).or_else(|_| {
                buffer.fill(0);
                Ok(())
            })
        });
        let (page_size, bucket_list_roots) = match metas {
            Ok((newest, older)) => {
                let metas = [Some(newest), older].into_iter().flatten();
                (newest.page_size.into(), metas.map(|m| m.root).collect())
            }
            Err(error) => (infer_page_size(&disk).ok_or(error)?, Vec::new()),
        };
        Ok(SalvageFile {
            pages: disk.size()? / page_size,
            bucket_list_roots,
            file: Arc::new(PageFile {
                disk: Box::new(disk),
                page_size: page_size as usize,
                cache: Cache::new(0),
                leaves: Default::default(),
            }),
        })
    }

    /// Returns the root page of the bucket list for each valid meta page, newest first.
    pub fn bucket_list_roots(&self) -> &[u64] {
        &self.bucket_list_roots
    }

    /// Starts a new walk, with no pages visited yet.
    pub fn walk(&self) -> Walk {
        let mut unreached = Freelist::all_free(self.pages);
        unreached.mark_used(0, self.pages.min(2));
        Walk {
            source: self.clone(),
            bucket_list: 0,
            unreached,
            overflow_left: self.pages * OVERFLOW_FACTOR,
            buckets: Vec::new(),
            gaps: Vec::new(),
            doubts: Vec::new(),
            weakly_suspect_ranges: Vec::new(),
            pages_with_checksum: 0,
            unchecked_pages: 0,
        }
    }
}

/// Infers the page size by finding the size at which the most pages start with their own page ID.
fn infer_page_size(disk: &impl Disk) -> Option<u64> {
    let count_matches = |size: u64| {
        let has_own_page_id = |page_id: &u64| {
            let mut header = [0; PAGE_HEADER_SIZE];
            disk.read(page_id * size, &mut header).is_ok() && u64_at(&header, 0) == Some(*page_id)
        };
        (2..SAMPLED_PAGES).filter(has_own_page_id).count()
    };
    let sizes = (10..=16).map(|exponent| 1 << exponent);
    let (count, size) = sizes.map(|size| (count_matches(size), size)).max()?;
    (count > 0).then_some(size)
}

/// A traversal of the database as of one commit, which visits every page that is still readable.
pub struct Walk {
    source: SalvageFile,
    bucket_list: u64,
    unreached: Freelist,
    overflow_left: u64,
    /// The names of the buckets that were found.
    pub buckets: Vec<Bytes>,
    /// The unreadable key ranges, in ascending order within each bucket.
    pub gaps: Vec<Gap>,
    /// Key ranges whose page has no checksum and looks corrupt. Their rows were still passed to the visitor.
    pub doubts: Vec<Gap>,
    /// Key ranges with only weak signs of corruption. They are reported only if the file appears to contain no intact
    /// page written by bbolt, because such pages can show the same signs.
    weakly_suspect_ranges: Vec<Gap>,
    pages_with_checksum: u64,
    /// Number of leaves and branches without a checksum. bbolt does not write checksums.
    pub unchecked_pages: u64,
}

/// The tree that is being walked.
struct Tree<'t> {
    /// `None` for the list of buckets.
    bucket: Option<Bytes>,
    /// Number of branches above a leaf, once the first leaf was reached.
    height: Option<usize>,
    visit: &'t mut dyn FnMut(&Page),
}

/// A page's first key and the first key after the page, according to its parent branch.
type Bounds = (Option<Bytes>, Option<Bytes>);

impl Tree<'_> {
    fn gap(&self, (from, to): Bounds, page: u64, reason: impl Into<String>) -> Gap {
        Gap {
            bucket: self.bucket.clone(),
            from,
            to,
            page,
            reason: reason.into(),
        }
    }
}

impl Walk {
    /// Visits all rows that are reachable from the bucket list at page `bucket_list`, bucket by bucket and in ascending key
    /// order.
    pub fn visit_rows(&mut self, bucket_list: u64, visit: &mut VisitRow<'_>) {
        self.bucket_list = bucket_list;
        let mut buckets = Vec::new();
        self.walk_tree(None, bucket_list, &mut |page| {
            buckets.extend(parse_buckets(page))
        });
        // `check` has already rejected any leaf with a bucket that fails to parse.
        for Bucket { name, root, .. } in buckets.into_iter().flatten() {
            let mut visit_leaf = |page: &Page| {
                for row in page.elements() {
                    visit(&name, row.key, row.value);
                }
            };
            match root {
                Root::Inline(page) => visit_leaf(&page),
                Root::Tree(root) => self.walk_tree(Some(name.clone()), root, &mut visit_leaf),
            }
            self.buckets.push(name);
        }
        let suspect_count = self.doubts.len() + self.weakly_suspect_ranges.len();
        if self.pages_with_checksum > 0 && self.unchecked_pages == suspect_count as u64 {
            self.doubts.append(&mut self.weakly_suspect_ranges);
        }
    }

    /// Visits the rows of leaves that the walk did not reach. Such leaves are either free or children of a lost branch.
    pub fn visit_orphans(mut self, visit: &mut VisitOrphan<'_>) {
        self.overflow_left = self.source.pages * OVERFLOW_FACTOR;
        let page_size = self.source.file.page_size;
        for page_id in 2..self.source.pages {
            let Some(page) = self.load(page_id).ok().filter(|page| page.is_leaf) else {
                continue;
            };
            if matches!(heuristics::assess(&page, page_size), Trust::Suspect(_))
                || !self.unreached.mark_used(page_id, page.pages(page_size))
            {
                continue;
            }
            if !holds_only(&page, Kind::Bucket) {
                page.elements()
                    .for_each(|row| visit(page_id, None, row.key, row.value));
                continue;
            }
            for bucket in parse_buckets(&page).flatten() {
                if let Root::Inline(rows) = &bucket.root {
                    rows.elements()
                        .for_each(|row| visit(page_id, Some(&bucket.name), row.key, row.value));
                }
            }
        }
    }

    /// Returns a virtual database file that contains only the pages that this walk visited. The walk must have found no
    /// gaps. Writes to the virtual file are redirected to `scratch`.
    pub fn overlay(&self, scratch: Box<dyn Disk>) -> Result<Overlay, BoltError> {
        let file = self.source.file.clone();
        let unreached = self.unreached.clone();
        Ok(Overlay::with_source(
            file,
            unreached,
            self.bucket_list,
            scratch,
        )?)
    }

    fn walk_tree(&mut self, bucket: Option<Bytes>, root: u64, visit: &mut dyn FnMut(&Page)) {
        let mut tree = Tree {
            bucket,
            height: None,
            visit,
        };
        self.walk_node(&mut tree, root, (None, None), 0);
    }

    fn walk_node(&mut self, tree: &mut Tree<'_>, page_id: u64, bounds: Bounds, depth: usize) {
        let page_size = self.source.file.page_size;
        let page = self.load(page_id).and_then(|page| {
            check(tree, &page, &bounds, depth).map_err(|reason| corrupt_page(page_id, reason))?;
            if self.unreached.mark_used(page_id, page.pages(page_size)) {
                Ok(page)
            } else {
                Err(corrupt_page(page_id, "the page is referenced twice"))
            }
        });
        let page = match page {
            Ok(page) => page,
            Err(BoltError::Damaged { reason, .. }) => {
                return self.gaps.push(tree.gap(bounds, page_id, reason));
            }
            Err(error) => return self.gaps.push(tree.gap(bounds, page_id, error.to_string())),
        };
        let trust = heuristics::assess(&page, page_size);
        match trust {
            Trust::ChecksumValid => self.pages_with_checksum += 1,
            _ => self.unchecked_pages += 1,
        }
        match trust {
            Trust::Suspect(reason) => self.doubts.push(tree.gap(bounds.clone(), page_id, reason)),
            Trust::WeaklySuspect(reason) => {
                let suspect_range = tree.gap(bounds.clone(), page_id, reason);
                self.weakly_suspect_ranges.push(suspect_range);
            }
            Trust::ChecksumValid | Trust::NoChecksum => {}
        }
        if page.is_leaf {
            tree.height = Some(depth);
            return (tree.visit)(&page);
        }
        let key = |index| (index < page.len()).then(|| Bytes::copy_from_slice(page.key(index)));
        for index in 0..page.len() {
            let bounds = (key(index), key(index + 1).or_else(|| bounds.1.clone()));
            self.walk_node(tree, page.child(index), bounds, depth + 1);
        }
    }

    fn load(&mut self, page_id: u64) -> Result<Page, BoltError> {
        let SalvageFile { file, pages, .. } = &self.source;
        if page_id >= *pages {
            return Err(corrupt_page(
                page_id,
                "the page is past the end of the file",
            ));
        }
        if !self.unreached.is_free(page_id) {
            return Err(corrupt_page(page_id, "the page is referenced twice"));
        }
        let offset = page_id * file.page_size as u64;
        let mut bytes = vec![0; file.page_size];
        file.disk.read(offset, &mut bytes)?;
        if bytes[..PAGE_HEADER_SIZE] == [0; PAGE_HEADER_SIZE] {
            return Err(corrupt_page(page_id, "the page header is zeroed"));
        }
        let header = Header::parse(page_id, &bytes, file.page_size, *pages)?;
        let remaining = self.overflow_left.checked_sub(header.pages - 1);
        self.overflow_left = remaining.ok_or(corrupt_page(page_id, "too many pages overlap"))?;
        // `Header::parse` has already bounded the length.
        bytes.resize(header.pages as usize * file.page_size, 0);
        let overflow_offset = offset + file.page_size as u64;
        let rest = &mut bytes[file.page_size..];
        file.disk.read(overflow_offset, rest)?;
        Page::parse(page_id, header, bytes.into())
    }
}

/// Checks that the page fits its position in the tree, using the same rules as opening a file.
fn check(tree: &Tree, page: &Page, (from, to): &Bounds, depth: usize) -> Result<(), &'static str> {
    let Some(last) = page.len().checked_sub(1) else {
        let is_root = page.is_leaf && depth == 0;
        return is_root.ok_or("the page is empty");
    };
    if from.as_ref().is_some_and(|from| page.key(0) != from) {
        return Err("the page's first key does not match its parent page");
    }
    if to.as_ref().is_some_and(|to| page.key(last) >= &to[..]) {
        return Err("the page has keys outside the range that its parent page allows");
    }
    if !page.is_leaf {
        let fits = depth < tree.height.unwrap_or(MAX_DEPTH);
        return fits.ok_or("the tree is too deep");
    }
    if tree.height.is_some_and(|height| height != depth) {
        return Err("the leaves have different depths");
    }
    let is_valid = |bucket: Result<Bucket, _>| match bucket.map(|bucket| bucket.root) {
        Ok(Root::Inline(rows)) => holds_only(&rows, Kind::Row),
        root => root.is_ok(),
    };
    let fits = match tree.bucket {
        Some(_) => holds_only(page, Kind::Row),
        None => holds_only(page, Kind::Bucket) && parse_buckets(page).all(is_valid),
    };
    fits.ok_or("the page belongs to a different B+tree")
}

fn holds_only(page: &Page, kind: Kind) -> bool {
    page.elements().all(|element| element.kind == kind)
}

fn parse_buckets(page: &Page) -> impl Iterator<Item = Result<Bucket, BoltError>> {
    (0..page.len())
        .map(|index| Bucket::parse(page.id, page.shared_key(index), page.shared_value(index)))
}
