//! Reads what is left of a damaged file, for `etcdutl repair`.
//!
//! Opening a file ends at the first bad page. A [`Walk`] goes on, and notes which keys that page stood for.
//!
//! Invariant: nothing here writes to the file. A walk reads at most a fixed multiple of the file's length.

mod overlay;
mod suspicion;

use std::sync::Arc;

use bytes::Bytes;

pub use self::overlay::Overlay;
use self::suspicion::Trust;
use super::{
    BoltError, PAGE_HEADER, damaged,
    disk::Disk,
    file::{DEPTH_MAX, PageFile},
    meta::read_metas,
    node::Kind,
    page::{Header, Page},
    space::Space,
    state::Bucket,
    tree::Root,
    u64_at,
};
use crate::cache::Cache;

/// Pages whose headers tell the page size of a file without a meta.
const SAMPLED_PAGES: u64 = 256;
/// A walk reads at most this many overflow pages for each page of the file. Damaged headers may claim any number.
const OVERFLOW_FACTOR: u64 = 4;

/// A database file that may be damaged.
#[derive(Clone)]
pub struct Remains {
    file: Arc<PageFile>,
    /// Complete pages in the file.
    pages: u64,
    /// The bucket lists that the valid metas name, the newest first.
    lists: Vec<u64>,
}

/// Rows that a bad page hides, or that it may have changed.
#[derive(Clone, Debug)]
pub struct Gap {
    /// The bucket; `None` for the list of buckets.
    pub bucket: Option<Bytes>,
    /// The first key; `None` for the beginning.
    pub from: Option<Bytes>,
    /// The first key after the gap; `None` for the end.
    pub to: Option<Bytes>,
    /// The page.
    pub page: u64,
    /// Why the page is bad.
    pub reason: String,
}

/// Receives the bucket, the key and the value of a row.
pub type VisitRow<'a> = dyn FnMut(&[u8], &[u8], &[u8]) + 'a;

/// Receives the page, the bucket, the key and the value of a row. The bucket is known only within a bucket list.
pub type VisitStray<'a> = dyn FnMut(u64, Option<&[u8]>, &[u8], &[u8]) + 'a;

impl Remains {
    /// Reads the metas. Without any, the headers of other pages tell the page size.
    pub fn on(disk: impl Disk) -> Result<Remains, BoltError> {
        // A meta on a bad sector counts as invalid.
        let metas = read_metas(|at, buffer| {
            disk.read(at, buffer).or_else(|_| {
                buffer.fill(0);
                Ok(())
            })
        });
        let (page_size, lists) = match metas {
            Ok((newest, older)) => {
                let metas = [Some(newest), older].into_iter().flatten();
                (newest.page_size.into(), metas.map(|m| m.root).collect())
            }
            Err(error) => (page_size_by_headers(&disk).ok_or(error)?, Vec::new()),
        };
        Ok(Remains {
            pages: disk.size()? / page_size,
            lists,
            file: Arc::new(PageFile {
                disk: Box::new(disk),
                page_size: page_size as usize,
                cache: Cache::new(0),
            }),
        })
    }

    /// The first page of the state of each valid meta, the newest first.
    pub fn lists(&self) -> &[u64] {
        &self.lists
    }

    /// A walk that has reached no page yet.
    pub fn walk(&self) -> Walk {
        let mut unreached = Space::vacant(self.pages);
        unreached.occupy(0, self.pages.min(2));
        Walk {
            remains: self.clone(),
            list: 0,
            unreached,
            overflow_left: self.pages * OVERFLOW_FACTOR,
            buckets: Vec::new(),
            gaps: Vec::new(),
            doubts: Vec::new(),
            faint_doubts: Vec::new(),
            checked_pages: 0,
            unchecked_pages: 0,
        }
    }
}

/// The size with which most pages begin with their own number.
fn page_size_by_headers(disk: &impl Disk) -> Option<u64> {
    let matches = |size: u64| {
        let is_numbered = |number: &u64| {
            let mut header = [0; PAGE_HEADER];
            disk.read(number * size, &mut header).is_ok() && u64_at(&header, 0) == Some(*number)
        };
        (2..SAMPLED_PAGES).filter(is_numbered).count()
    };
    let sizes = (10..=16).map(|exponent| 1 << exponent);
    let (count, size) = sizes.map(|size| (matches(size), size)).max()?;
    (count > 0).then_some(size)
}

/// The pages of one state, as far as they can be read.
pub struct Walk {
    remains: Remains,
    list: u64,
    unreached: Space,
    overflow_left: u64,
    /// The names of the buckets that were found.
    pub buckets: Vec<Bytes>,
    /// Rows that cannot be read. Those of one bucket ascend.
    pub gaps: Vec<Gap>,
    /// Rows that were visited although their page, which has no checksum, looks damaged.
    pub doubts: Vec<Gap>,
    /// They count only in a file that has no sound page of Go.
    faint_doubts: Vec<Gap>,
    checked_pages: u64,
    /// Leaves and branches without a checksum. Go writes none.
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

/// The first key of a page and the first key after it, as its branch names them.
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
    /// Visits the rows of the state whose bucket list is at page `list`, bucket by bucket and in ascending order.
    pub fn state(&mut self, list: u64, visit: &mut VisitRow<'_>) {
        self.list = list;
        let mut buckets = Vec::new();
        self.tree(None, list, &mut |page| buckets.extend(buckets_of(page)));
        // `check` has refused the leaves with other results.
        for Bucket { name, root, .. } in buckets.into_iter().flatten() {
            let mut rows = |page: &Page| {
                for row in page.elements() {
                    visit(&name, row.key, row.value);
                }
            };
            match root {
                Root::Inline(page) => rows(&page),
                Root::Tree(root) => self.tree(Some(name.clone()), root, &mut rows),
            }
            self.buckets.push(name);
        }
        let suspected = self.doubts.len() + self.faint_doubts.len();
        if self.checked_pages > 0 && self.unchecked_pages == suspected as u64 {
            self.doubts.append(&mut self.faint_doubts);
        }
    }

    /// Visits the rows of the leaves that the walk has not reached. A lost branch may have named them, or they are free.
    pub fn strays(mut self, visit: &mut VisitStray<'_>) {
        self.overflow_left = self.remains.pages * OVERFLOW_FACTOR;
        let page_size = self.remains.file.page_size;
        for number in 2..self.remains.pages {
            let Some(page) = self.load(number).ok().filter(|page| page.is_leaf) else {
                continue;
            };
            if matches!(suspicion::judge(&page, page_size), Trust::Doubt(_))
                || !self.unreached.occupy(number, page.pages(page_size))
            {
                continue;
            }
            if !holds_only(&page, Kind::Bucket) {
                page.elements()
                    .for_each(|row| visit(number, None, row.key, row.value));
                continue;
            }
            for bucket in buckets_of(&page).flatten() {
                if let Root::Inline(rows) = &bucket.root {
                    rows.elements()
                        .for_each(|row| visit(number, Some(&bucket.name), row.key, row.value));
                }
            }
        }
    }

    /// A file with only the state that was walked, which must have no gap. Changes to it go to `scratch`.
    pub fn overlay(&self, scratch: Box<dyn Disk>) -> Result<Overlay, BoltError> {
        let (file, unreached) = (self.remains.file.clone(), self.unreached.clone());
        Ok(Overlay::over(file, unreached, self.list, scratch)?)
    }

    fn tree(&mut self, bucket: Option<Bytes>, root: u64, visit: &mut dyn FnMut(&Page)) {
        let mut tree = Tree {
            bucket,
            height: None,
            visit,
        };
        self.node(&mut tree, root, (None, None), 0);
    }

    fn node(&mut self, tree: &mut Tree<'_>, number: u64, bounds: Bounds, depth: usize) {
        let page_size = self.remains.file.page_size;
        let page = self.load(number).and_then(|page| {
            check(tree, &page, &bounds, depth).map_err(|reason| damaged(number, reason))?;
            match self.unreached.occupy(number, page.pages(page_size)) {
                true => Ok(page),
                false => Err(damaged(number, "it is used twice")),
            }
        });
        let page = match page {
            Ok(page) => page,
            Err(BoltError::Damaged { reason, .. }) => {
                return self.gaps.push(tree.gap(bounds, number, reason));
            }
            Err(error) => return self.gaps.push(tree.gap(bounds, number, error.to_string())),
        };
        let trust = suspicion::judge(&page, page_size);
        match trust {
            Trust::Checked => self.checked_pages += 1,
            _ => self.unchecked_pages += 1,
        }
        match trust {
            Trust::Doubt(reason) => self.doubts.push(tree.gap(bounds.clone(), number, reason)),
            Trust::FaintDoubt(reason) => {
                let doubt = tree.gap(bounds.clone(), number, reason);
                self.faint_doubts.push(doubt);
            }
            Trust::Checked | Trust::Unchecked => {}
        }
        if page.is_leaf {
            tree.height = Some(depth);
            return (tree.visit)(&page);
        }
        let key = |place| (place < page.len()).then(|| Bytes::copy_from_slice(page.key(place)));
        for place in 0..page.len() {
            let bounds = (key(place), key(place + 1).or_else(|| bounds.1.clone()));
            self.node(tree, page.child(place), bounds, depth + 1);
        }
    }

    fn load(&mut self, number: u64) -> Result<Page, BoltError> {
        let Remains { file, pages, .. } = &self.remains;
        if number >= *pages {
            return Err(damaged(number, "the file ends before it"));
        }
        if !self.unreached.is_free(number) {
            return Err(damaged(number, "it is used twice"));
        }
        let (at, mut bytes) = (number * file.page_size as u64, vec![0; file.page_size]);
        file.disk.read(at, &mut bytes)?;
        if bytes[..PAGE_HEADER] == [0; PAGE_HEADER] {
            return Err(damaged(number, "it begins with zeros"));
        }
        let header = Header::parse(number, &bytes, file.page_size, *pages)?;
        let left = self.overflow_left.checked_sub(header.pages - 1);
        self.overflow_left = left.ok_or(damaged(number, "too many pages overlap"))?;
        // `Header::parse` has limited the length.
        bytes.resize(header.pages as usize * file.page_size, 0);
        let (second, rest) = (at + file.page_size as u64, &mut bytes[file.page_size..]);
        file.disk.read(second, rest)?;
        Page::parse(number, header, bytes.into())
    }
}

/// Checks that the page belongs at its place in the tree, by the rules of opening a file.
fn check(tree: &Tree, page: &Page, (from, to): &Bounds, depth: usize) -> Result<(), &'static str> {
    let Some(last) = page.len().checked_sub(1) else {
        let is_root = page.is_leaf && depth == 0;
        return is_root.then_some(()).ok_or("it is empty");
    };
    if from.as_ref().is_some_and(|from| page.key(0) != from) {
        return Err("its first key differs from the one in its branch");
    }
    if to.as_ref().is_some_and(|to| page.key(last) >= &to[..]) {
        return Err("its keys exceed the range of its branch");
    }
    if !page.is_leaf {
        let fits = depth < tree.height.unwrap_or(DEPTH_MAX);
        return fits.then_some(()).ok_or("the tree is too deep");
    }
    if tree.height.is_some_and(|height| height != depth) {
        return Err("the leaves have different depths");
    }
    let is_sound = |bucket: Result<Bucket, _>| match bucket.map(|bucket| bucket.root) {
        Ok(Root::Inline(rows)) => holds_only(&rows, Kind::Row),
        root => root.is_ok(),
    };
    let fits = match tree.bucket {
        Some(_) => holds_only(page, Kind::Row),
        None => holds_only(page, Kind::Bucket) && buckets_of(page).all(is_sound),
    };
    fits.then_some(()).ok_or("it belongs to another tree")
}

fn holds_only(page: &Page, kind: Kind) -> bool {
    page.elements().all(|element| element.kind == kind)
}

fn buckets_of(page: &Page) -> impl Iterator<Item = Result<Bucket, BoltError>> {
    (0..page.len()).map(|at| Bucket::parse(page.number, page.shared_key(at), page.shared_value(at)))
}
