//! Defragmentation, as a series of ordinary commits that change no row. Reads and writes continue between them.
//!
//! First, leaves that waste space are packed again. Then pages near the end of the file move to free pages before them.
//! That takes two rounds, because pages freed by the first one are pending for a while. Finally the file is truncated.
//! A long-lived view keeps its pages. The store waits for such views after each phase; other callers gain less space.

use std::time::Duration;

use bytes::Bytes;

use super::{
    BoltError, Change, Database, Edit, file::PageFile, page::Page, state::State, tree::Root,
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

/// The progress of a defragmentation.
#[derive(Clone, Debug, Default)]
pub struct Defragmentation {
    phase: Phase,
    /// Whether the phase has made its first commit.
    has_begun: bool,
    /// The current bucket, and the key in it to continue at.
    bucket: usize,
    from: Bytes,
    /// How long the disk worked for the last step.
    pub disk_time: Duration,
    /// Whether each phase waits until the pages that the one before it has left are free.
    is_patient: bool,
    /// The views of states before this transaction must end first.
    awaited: Option<u64>,
    is_waiting: bool,
}

impl Defragmentation {
    /// A defragmentation whose steps do nothing while views of older states hold pages.
    pub fn patient() -> Self {
        Defragmentation {
            is_patient: true,
            ..Defragmentation::default()
        }
    }

    /// Whether the last step did nothing, because a view of an older state holds pages.
    pub fn waits_for_readers(&self) -> bool {
        self.is_waiting
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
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
}

impl Database {
    /// Does one step of a defragmentation, at most one commit. Returns true when it is complete.
    pub fn defragment(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        let is_read = |txid| {
            self.readers
                .now()
                .1
                .first()
                .is_some_and(|oldest| *oldest < txid)
        };
        progress.is_waiting = progress.awaited.is_some_and(is_read);
        if progress.is_waiting {
            return Ok(false);
        }
        let before = self.writer.lock().disk_time;
        let is_complete = self.defragment_some(progress)?;
        progress.disk_time = self.writer.lock().disk_time - before;
        Ok(is_complete)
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
                if !self.rewrite_some(progress)? {
                    progress.phase = match progress.phase {
                        Phase::Move { round, .. } if round == ROUNDS => {
                            Phase::Settle { commits: 0 }
                        }
                        Phase::Move { round, .. } => self.moving(round + 1),
                        _ => self.moving(1),
                    };
                    (progress.bucket, progress.from) = (0, Bytes::new());
                    progress.has_begun = false;
                    progress.awaited = progress.is_patient.then(|| self.readers.now().0.txid);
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
            Phase::Truncate => self.truncate(TRUNCATE_BYTES),
        }
    }

    fn moving(&self, round: u32) -> Phase {
        let pages = self.size_in_use() / self.file.page_size as u64;
        // Some spare pages are needed, because a page is copied before its old place is free.
        let above = pages + pages / 32 + 16;
        Phase::Move { round, above }
    }

    /// Rewrites some leaves that need it. Returns false after the last bucket.
    fn rewrite_some(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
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
        if keys.is_empty() {
            return Ok(true);
        }
        let changes = keys.iter().map(|key| Change {
            key,
            edit: Edit::Keep,
        });
        self.commit(&[(&bucket.name, changes.collect())])?;
        Ok(true)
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
