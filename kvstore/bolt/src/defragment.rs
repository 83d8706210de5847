//! Defragmentation, as a series of ordinary commits that change no row. Reads and writes continue between them.
//!
//! First, leaves that waste space are packed again. Then pages near the end of the file move to free pages before them.
//! That takes two rounds, because pages freed by the first one are pending for a while. Then the file is truncated, and
//! its free pages are erased. A long-lived view keeps its pages. The store waits for such views; other callers gain less.
//!
//! Invariant: after a defragmentation that waits for views, the file has no row that was deleted or replaced before it began.

use std::{ops::Range, time::Duration};

use bytes::Bytes;

use super::{
    BoltError, Change, Database, Edit, Fit, file::PageFile, page::Page, state::State, tree::Root,
};

/// Most leaves rewritten per step.
const LEAVES_MAX: usize = 100;
/// Most lowest branches inspected per step.
const BRANCHES_MAX: usize = 500;
/// The leaves of a branch are packed again if they waste more than one part in this many.
const WASTE: usize = 10;
/// How often pages move towards the beginning.
const ROUNDS: u32 = 2;
/// After so many commits, both metas point to the final state.
const SETTLING: u32 = 3;
/// Bytes that the file is truncated by per step. File systems need some time for each.
const TRUNCATE_BYTES: u64 = 32 << 20;
/// Bytes of free pages that are erased per step.
const ERASE_BYTES: usize = 1 << 20;

/// The progress of a defragmentation.
#[derive(Clone, Debug, Default)]
pub struct Defragmentation {
    phase: Phase,
    /// Whether the commit is done that frees the pages of the phase before, or those that a refused step lacked.
    has_begun: bool,
    /// The current bucket, and the key in it to continue at.
    bucket: usize,
    from: Bytes,
    /// The leaves that are found and not rewritten yet: their bucket, and a key of each.
    found: (Bytes, Vec<Bytes>),
    /// Most leaves per commit, once a commit was too large.
    leaves_max: Option<usize>,
    /// The size of the file that the commits stay below.
    limit: Option<u64>,
    /// How long the disk worked for the last step.
    pub disk_time: Duration,
    /// Whether each phase waits until the pages that the one before it has left are free.
    awaits_views: bool,
    /// The views of states before this transaction must end first.
    awaited: Option<u64>,
    is_waiting: bool,
}

impl Defragmentation {
    /// A defragmentation whose steps do nothing while views of older states hold pages.
    #[doc(alias = "wait_for_readers")]
    pub fn patient() -> Self {
        Defragmentation {
            awaits_views: true,
            ..Defragmentation::default()
        }
    }

    /// Keeps the file below `limit` bytes, as [`Database::commit_below`] does. Even the default defragmentation
    /// then waits for views, if it has no other room.
    #[must_use]
    pub fn below(self, limit: u64) -> Self {
        Defragmentation {
            limit: Some(limit),
            ..self
        }
    }

    /// Whether the last step did nothing, because a view of an older state holds pages.
    pub fn waits_for_readers(&self) -> bool {
        self.is_waiting
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Pack,
    /// Moves pages with numbers from `above` on.
    Move {
        round: u32,
        above: u64,
    },
    Settle {
        commits: u32,
    },
    Truncate,
    /// Erases the free ones of these pages.
    Erase(Range<u64>),
}

impl Database {
    /// Does one step of a defragmentation, at most one commit. Returns true when it is complete.
    pub fn defragment(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        progress.is_waiting = self.must_wait(progress);
        if progress.is_waiting {
            return Ok(false);
        }
        let before = self.writer.lock().disk_time;
        let is_complete = self.defragment_some(progress)?;
        progress.disk_time = self.writer.lock().disk_time - before;
        Ok(is_complete)
    }

    fn must_wait(&self, progress: &Defragmentation) -> bool {
        let mut writer = self.writer.lock();
        let (newest, readers) = self.readers.now();
        let is_read = |txid| readers.first().is_some_and(|oldest| *oldest < txid);
        // Beside a view that holds much, each step would only use up the free pages that other commits need.
        let rewrites = matches!(progress.phase, Phase::Pack | Phase::Move { .. });
        progress.awaited.is_some_and(is_read)
            || (progress.awaits_views
                && rewrites
                && writer.is_held(&self.file, newest.txid + 1, &readers))
    }

    fn defragment_some(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        match progress.phase {
            // The pages that the last commit has left, perhaps a whole compaction's, are free only after another one.
            _ if !progress.has_begun => {
                self.commit(&[])?;
                progress.has_begun = true;
                Ok(false)
            }
            Phase::Pack | Phase::Move { .. } => {
                if !progress.found.1.is_empty() || self.find_some(progress)? {
                    self.rewrite_some(progress)?;
                } else {
                    progress.phase = match progress.phase {
                        Phase::Move { round, .. } if round == ROUNDS => {
                            Phase::Settle { commits: 0 }
                        }
                        Phase::Move { round, .. } => self.moving(round + 1),
                        _ => self.moving(1),
                    };
                    (progress.bucket, progress.from) = (0, Bytes::new());
                    progress.has_begun = false;
                    progress.awaited = progress.awaits_views.then(|| self.readers.now().0.txid);
                }
                Ok(false)
            }
            Phase::Settle { commits } => {
                self.commit(&[])?;
                progress.phase = match commits + 1 {
                    SETTLING => Phase::Truncate,
                    commits => Phase::Settle { commits },
                };
                Ok(false)
            }
            Phase::Truncate => {
                let mut writer = self.working_writer()?;
                if writer.truncate(&self.file, TRUNCATE_BYTES)? {
                    // Pages 0 and 1 are the metas.
                    progress.phase = Phase::Erase(2..writer.reserved_pages(self.file.page_size));
                }
                Ok(false)
            }
            Phase::Erase(ref mut pages) => {
                let mut writer = self.working_writer()?;
                writer.erase(&self.file, pages, ERASE_BYTES)?;
                Ok(pages.is_empty())
            }
        }
    }

    fn moving(&self, round: u32) -> Phase {
        let pages = self.size_in_use() / self.file.page_size as u64;
        // Some spare pages are needed, because a page is copied before its old place is free.
        let above = pages + pages / 32 + 16;
        Phase::Move { round, above }
    }

    /// Finds some leaves that need to be rewritten. Returns false after the last bucket.
    fn find_some(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        let view = self.view();
        let state = view.state();
        let mut keys: Vec<Bytes> = Vec::new();
        let Some(bucket) = state.buckets.get(progress.bucket) else {
            return Ok(false);
        };
        if let Root::Tree(root) = bucket.root {
            for _ in 0..BRANCHES_MAX {
                let found = LowestBranch::find(&self.file, state, root, &progress.from)?;
                match progress.phase {
                    Phase::Move { above, .. } => found.above(above, &mut keys),
                    _ => found.wasteful(&self.file, state, &mut keys)?,
                }
                progress.from = found.next.unwrap_or_default();
                if progress.from.is_empty() || keys.len() >= LEAVES_MAX {
                    break;
                }
            }
        }
        if progress.from.is_empty() {
            progress.bucket += 1;
        }
        progress.found = (bucket.name.clone(), keys);
        Ok(true)
    }

    /// Rewrites as many of the found leaves as fit below the limit.
    fn rewrite_some(&self, progress: &mut Defragmentation) -> Result<(), BoltError> {
        let (bucket, keys) = &mut progress.found;
        let leaves = keys.len().min(progress.leaves_max.unwrap_or(usize::MAX));
        if leaves == 0 {
            return Ok(());
        }
        let changes = keys[..leaves].iter().map(|key| Change {
            key,
            edit: Edit::Keep,
        });
        match self.commit_if(&[(&bucket[..], changes.collect())], progress.limit)? {
            Fit::Committed => {
                keys.drain(..leaves);
                progress.leaves_max = progress.leaves_max.map(|most| most.saturating_mul(2));
            }
            Fit::TooLarge => {
                progress.leaves_max = Some(leaves.div_ceil(2));
                progress.has_begun = false;
            }
            Fit::Held => progress.is_waiting = true,
        }
        Ok(())
    }
}

/// A branch whose children are leaves, or a leaf that is a whole tree.
struct LowestBranch {
    page: Page,
    /// The greatest page number on the path from the root.
    highest: u64,
    /// The first key of the next lowest branch.
    next: Option<Bytes>,
}

impl LowestBranch {
    /// Finds the lowest branch that may hold `key`.
    fn find(
        file: &PageFile,
        state: &State,
        root: u64,
        key: &[u8],
    ) -> Result<LowestBranch, BoltError> {
        let mut found = LowestBranch {
            page: file.page(root, state.high_water)?,
            highest: root,
            next: None,
        };
        while !found.page.is_leaf {
            let place = found.page.child_of(key);
            let child = file.page(found.page.child(place), state.high_water)?;
            if child.is_leaf {
                break;
            }
            if place + 1 < found.page.len() {
                found.next = Some(found.page.shared_key(place + 1));
            }
            found.highest = found.highest.max(child.number);
            found.page = child;
        }
        Ok(found)
    }

    /// Collects the first keys of the leaves whose page number is at least `above`. If only a branch on the path is
    /// that high, collects one key, which is enough to rewrite the path.
    fn above(&self, above: u64, keys: &mut Vec<Bytes>) {
        let page = &self.page;
        let before = keys.len();
        if !page.is_leaf {
            let high = (0..page.len()).filter(|place| page.child(*place) >= above);
            keys.extend(high.map(|place| page.shared_key(place)));
        }
        if keys.len() == before && self.highest >= above && page.len() > 0 {
            keys.push(page.shared_key(0));
        }
    }

    /// Collects the first keys of all leaves if they waste too much space together.
    fn wasteful(
        &self,
        file: &PageFile,
        state: &State,
        keys: &mut Vec<Bytes>,
    ) -> Result<(), BoltError> {
        if self.page.is_leaf {
            return Ok(());
        }
        let (mut place, mut used, mut all) = (0, 0, 0);
        while place < self.page.len() {
            let leaves =
                file.load_children(&self.page, place..self.page.len(), 64, state.high_water)?;
            place += leaves.len();
            for leaf in leaves {
                used += leaf.image().len();
                all += leaf.as_ref().len();
            }
        }
        if (all - used) * WASTE > all {
            keys.extend((0..self.page.len()).map(|place| self.page.shared_key(place)));
        }
        Ok(())
    }
}
