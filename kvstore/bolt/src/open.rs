//! Opens a database file by reading and validating all of it once. Pages that neither meta page leads to are free.
//!
//! Invariant: both this crate and bbolt can safely write to any file that opens successfully. Opening never modifies or
//! repairs the file.

use std::time::{Duration, Instant};

use super::{
    BoltError, NO_FREELIST,
    commit::Writer,
    corrupt_page,
    file::{MAX_DEPTH, PageFile},
    freelist::Freelist,
    meta::{Meta, read_metas},
    node::Kind,
    page::Page,
    read_ahead::ReadAhead,
    state::{Bucket, State},
    tree::Root,
};

/// Interval between log messages while a file is being opened.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The clock is read once per this many branches and leaves.
const PAGES_PER_CLOCK_READ: u64 = 64;
/// Maximum number of buckets in a file. etcd uses ten.
const MAX_BUCKETS: usize = 1024;

/// Receives a bucket's name and one of its leaves.
type VisitLeaf<'a> = dyn FnMut(&[u8], &Page) + 'a;

/// Loads the database as of its last commit, and rebuilds the writer's lists of free and pending pages. Each bucket's
/// leaves are passed to `visit` in key order, as soon as they have been validated.
pub(super) fn open(
    file: &PageFile,
    visit: &mut VisitLeaf<'_>,
) -> Result<(State, Writer), BoltError> {
    let (newest, older) = read_metas(|offset, buffer| file.disk.read(offset, buffer))?;
    let file_len = file.disk.size()?;
    let mut walk = Walk::new(file, &newest, file_len)?;
    let state = walk.check_bucket_list(&newest)?;
    for bucket in &state.buckets {
        if let Root::Tree(root) = bucket.root {
            walk.pages.plan(root);
        }
    }
    for bucket in &state.buckets {
        let mut visit = |leaf: &Page| visit(&bucket.name, leaf);
        match &bucket.root {
            Root::Inline(leaf) => visit(leaf),
            Root::Tree(root) => {
                let mut tree = Tree {
                    visit: Some(&mut visit),
                    ..Tree::default()
                };
                walk.check_tree(&mut tree, *root)?;
            }
        }
    }
    let meta_high_waters = (older.map_or(0, |older| older.high_water), newest.high_water);
    let mut writer = Writer::new(walk.bucket_list, file_len, meta_high_waters);
    // If bbolt stored a freelist, its pages must not be reused yet. After a crash, the meta page that points to them
    // may become the current one again.
    let mut freelist = walk.freelist;
    let mut pending = Vec::new();
    if newest.freelist != NO_FREELIST {
        let pages = freelist_pages(file, &newest)?;
        if !freelist.mark_used(newest.freelist, pages) {
            return Err(corrupt_page(
                newest.freelist,
                "the page is referenced twice",
            ));
        }
        pending.push((newest.txid, (newest.freelist, pages)));
    }
    if let Some(older) = older {
        let mut older_pages = PreviousCommitPages {
            file,
            high_water: newest.high_water,
            freelist,
            runs: Vec::new(),
        };
        if let Err(error) = older_pages.collect_pages(&older) {
            // Corruption in the previous commit only matters if the newest meta page is lost. In that case, the next
            // open validates the previous commit and rejects the file.
            tracing::debug!(%error, "the state before the last commit is damaged");
        }
        freelist = older_pages.freelist;
        for pages in older_pages.runs {
            pending.push((newest.txid.saturating_sub(1), pages));
        }
    }
    writer.freelist = freelist;
    for (txid, pages) in pending {
        writer.add_pending(txid, pages, 0);
    }
    Ok((state, writer))
}

/// Loads the database as of its last commit, but validates only the bucket list.
pub(super) fn peek(file: &PageFile) -> Result<State, BoltError> {
    let (newest, _) = read_metas(|offset, buffer| file.disk.read(offset, buffer))?;
    Walk::new(file, &newest, file.disk.size()?)?.check_bucket_list(&newest)
}

fn freelist_pages(file: &PageFile, meta: &Meta) -> Result<u64, BoltError> {
    let page_id = meta.freelist;
    if page_id < 2 || page_id >= meta.high_water {
        return Err(corrupt_page(page_id, "the page does not exist"));
    }
    let mut header = [0; super::PAGE_HEADER_SIZE];
    let offset = page_id * file.page_size as u64;
    file.disk.read(offset, &mut header)?;
    let pages = 1 + u64::from(super::u32_at(&header, 12).unwrap_or_default());
    let is_freelist = super::u64_at(&header, 0) == Some(page_id)
        && super::u16_at(&header, 8) == Some(super::FREELIST_PAGE_FLAG)
        && pages <= meta.high_water - page_id;
    is_freelist
        .then_some(pages)
        .ok_or(corrupt_page(page_id, "expected a freelist page"))
}

/// Validates all B+ trees that are reachable from one meta page.
struct Walk<'f> {
    file: &'f PageFile,
    high_water: u64,
    /// The pages that the walk has not reached.
    freelist: Freelist,
    /// Pages of the bucket list, as (first page, length).
    bucket_list: Vec<(u64, u64)>,
    pages: ReadAhead<'f>,
    /// Number of branches and leaves loaded so far.
    loaded_count: u64,
    /// When the progress was last logged.
    last_logged_at: Instant,
}

/// The tree that is being walked.
#[derive(Default)]
struct Tree<'v> {
    /// Number of branches above a leaf, once the first leaf was reached.
    height: Option<usize>,
    /// The buckets read so far, if this tree is the bucket list.
    buckets: Option<Vec<Bucket>>,
    /// Receives each valid leaf.
    visit: Option<&'v mut dyn FnMut(&Page)>,
}

impl<'f> Walk<'f> {
    fn new(file: &'f PageFile, meta: &Meta, length: u64) -> Result<Self, BoltError> {
        meta.check_length(length)?;
        let mut freelist = Freelist::all_free(meta.high_water);
        // The meta pages.
        freelist.mark_used(0, meta.high_water.min(2));
        Ok(Walk {
            file,
            high_water: meta.high_water,
            freelist,
            bucket_list: Vec::new(),
            pages: ReadAhead::new(file, meta.high_water),
            loaded_count: 0,
            last_logged_at: Instant::now(),
        })
    }

    /// Validates the bucket list, including its inline buckets.
    fn check_bucket_list(&mut self, meta: &Meta) -> Result<State, BoltError> {
        let mut list = Tree {
            buckets: Some(Vec::new()),
            ..Tree::default()
        };
        self.check_tree(&mut list, meta.root)?;
        let buckets = list.buckets.unwrap_or_default();
        for bucket in &buckets {
            if let Root::Inline(page) = &bucket.root {
                check_leaf_rows(page, &mut Tree::default())?;
            }
        }
        Ok(State {
            txid: meta.txid,
            bucket_list: meta.root,
            high_water: meta.high_water,
            buckets,
        })
    }

    fn check_tree(&mut self, tree: &mut Tree<'_>, root: u64) -> Result<(), BoltError> {
        let page = self.load(root)?;
        self.check_node(tree, &page, None, 0)
    }

    fn load(&mut self, page_id: u64) -> Result<Page, BoltError> {
        // Check for overlap before reading the page. Otherwise, a corrupt file could have many overlapping pages that
        // each span the entire file.
        if page_id < self.high_water && !self.freelist.is_free(page_id) {
            return Err(corrupt_page(page_id, "the page is referenced twice"));
        }
        self.loaded_count += 1;
        if self.loaded_count.is_multiple_of(PAGES_PER_CLOCK_READ)
            && self.last_logged_at.elapsed() >= PROGRESS_INTERVAL
        {
            self.last_logged_at = Instant::now();
            tracing::info!(
                percent = self.pages.percent(),
                size_bytes = self.high_water * self.file.page_size as u64,
                "reading the database file"
            );
        }
        self.pages.load(page_id)
    }

    /// Checks the page and all pages below it. Their keys must be less than `end`.
    fn check_node(
        &mut self,
        tree: &mut Tree<'_>,
        page: &Page,
        end: Option<&[u8]>,
        depth: usize,
    ) -> Result<(), BoltError> {
        let corrupt = |reason| Err(corrupt_page(page.id, reason));
        let pages = page.pages(self.file.page_size);
        if !self.freelist.mark_used(page.id, pages) {
            return corrupt("the page is referenced twice");
        }
        if tree.buckets.is_some() {
            self.bucket_list.push((page.id, pages));
        }
        let Some(last) = page.len().checked_sub(1) else {
            // Only the root of a bucket without rows may be empty.
            return match (page.is_leaf, depth) {
                (true, 0) => Ok(()),
                _ => corrupt("the page is empty"),
            };
        };
        if end.is_some_and(|end| page.key(last) >= end) {
            return corrupt("the page has keys outside the range that its parent page allows");
        }
        if page.is_leaf {
            if *tree.height.get_or_insert(depth) != depth {
                return corrupt("the leaves have different depths");
            }
            self.file.cache_leaf_index(page);
            check_leaf_rows(page, tree)?;
            if let Some(visit) = &mut tree.visit {
                visit(page);
            }
            return Ok(());
        }
        if depth == MAX_DEPTH {
            return corrupt("the tree is too deep");
        }
        for index in 0..=last {
            let child = self.load(page.child(index))?;
            if child.len() == 0 || child.key(0) != page.key(index) {
                return Err(corrupt_page(
                    child.id,
                    "the page's first key does not match its parent page",
                ));
            }
            let end = if index < last {
                Some(page.key(index + 1))
            } else {
                end
            };
            self.check_node(tree, &child, end, depth + 1)?;
        }
        Ok(())
    }
}

/// Checks that a leaf's elements have the right type for its tree, and collects any buckets.
fn check_leaf_rows(page: &Page, tree: &mut Tree<'_>) -> Result<(), BoltError> {
    let corrupt = |reason| Err(corrupt_page(page.id, reason));
    for (index, row) in page.elements().enumerate() {
        match (row.kind, &mut tree.buckets) {
            (Kind::Child(_), _) => return corrupt("expected a leaf page"),
            (Kind::Row, None) => {}
            (Kind::Row, Some(_)) => return corrupt("a record is not inside any bucket"),
            (Kind::Bucket, None) => return corrupt("nested buckets are not supported"),
            (Kind::Bucket, Some(list)) if list.len() == MAX_BUCKETS => {
                return corrupt("too many buckets");
            }
            (Kind::Bucket, Some(list)) => {
                let name = page.shared_key(index);
                let value = page.shared_value(index);
                list.push(Bucket::parse(page.id, name, value)?);
            }
        }
    }
    Ok(())
}

/// Finds the pages that the previous commit uses but the last commit does not.
struct PreviousCommitPages<'f> {
    file: &'f PageFile,
    high_water: u64,
    freelist: Freelist,
    runs: Vec<(u64, u64)>,
}

impl PreviousCommitPages<'_> {
    fn collect_pages(&mut self, meta: &Meta) -> Result<(), BoltError> {
        let mut roots = Vec::new();
        self.collect_tree(meta.root, 0, &mut |page| {
            for index in 0..page.len() {
                let name = page.shared_key(index);
                let value = page.shared_value(index);
                if let Root::Tree(root) = Bucket::parse(page.id, name, value)?.root {
                    roots.push(root);
                }
            }
            Ok(())
        })?;
        for root in roots {
            self.collect_tree(root, 0, &mut |_| Ok(()))?;
        }
        Ok(())
    }

    fn collect_tree(
        &mut self,
        page_id: u64,
        depth: usize,
        visit: &mut dyn FnMut(&Page) -> Result<(), BoltError>,
    ) -> Result<(), BoltError> {
        // If both commits share a page, they also share all pages below it.
        if page_id < self.high_water && !self.freelist.is_free(page_id) {
            return Ok(());
        }
        let page = self.file.load(page_id, self.high_water)?;
        let pages = page.pages(self.file.page_size);
        if depth > MAX_DEPTH || !self.freelist.mark_used(page_id, pages) {
            return Err(corrupt_page(page_id, "the page is referenced twice"));
        }
        self.runs.push((page_id, pages));
        if page.is_leaf {
            return visit(&page);
        }
        (0..page.len()).try_for_each(|index| self.collect_tree(page.child(index), depth + 1, visit))
    }
}
