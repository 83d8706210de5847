//! Online defragmentation. It runs as a series of commits that change no rows, so reads and writes can continue between
//! them.
//!
//! First, leaves that waste space are repacked. Then pages near the end of the file are moved to free space earlier in
//! the file. If the runs of free pages are too short to hold them, all used pages slide towards the start of the file,
//! which merges those runs (sliding compaction). Finally, the file is truncated and its free pages are zeroed.
//!
//! The pages that an open read view uses cannot be reclaimed. `kvstore` therefore waits for such views to close. A
//! caller that does not wait reclaims less space.
//!
//! Invariants:
//!
//! - No step increases the number of pages in use.
//! - Without concurrent writes or views, the file is no larger afterwards than it was before.
//! - After a defragmentation that waits for views, the file contains no row that was deleted or replaced before the
//!   defragmentation started.

mod pack;
mod relocate;

use std::{ops::Range, time::Duration};

use self::{
    pack::PackPlan,
    relocate::{OnBlocked, relocate},
};
use super::{
    BoltError, Database,
    database::{COMMITS_UNTIL_FREE, spare_pages},
};

/// Defragmentation may leave one free page for every `SLACK_DIVISOR` used pages, plus [`SLACK_PAGES`]. The last few
/// free pages cannot be reclaimed, because a page must be copied before its old location becomes free.
const SLACK_DIVISOR: u64 = 64;
const SLACK_PAGES: u64 = 32;
/// During defragmentation, the file may grow by `1 / GROWTH_DIVISOR` of its size or by [`GROWTH_PAGES`], whichever is
/// more.
const GROWTH_DIVISOR: u64 = 8;
const GROWTH_PAGES: u64 = 1024;
/// Maximum number of consecutive rounds of each way of moving pages (`Phase::MoveDown` and `Phase::Slide`). A round can
/// leave a few branch pages near the end of the file, which the next round moves.
const MAX_MOVE_DOWN_ROUNDS: u32 = 3;
const MAX_SLIDE_ROUNDS: u32 = 2;
/// Maximum number of packing rounds. Packing pauses when it runs out of space, and resumes after other rounds have
/// freed some.
const MAX_PACK_ROUNDS: u32 = 16;
/// Number of bytes truncated per step. Truncation takes time in proportion to the amount removed.
const TRUNCATE_BYTES: u64 = 32 << 20;
/// Number of bytes of free pages zeroed per step.
const ERASE_BYTES: usize = 1 << 20;

/// The progress of a defragmentation.
#[derive(Clone, Debug, Default)]
pub struct Defragmentation {
    phase: Phase,
    pack_plan: PackPlan,
    rounds: Rounds,
    /// File length in pages when the defragmentation started.
    initial_pages: u64,
    /// The ID of the last transaction that packed or moved pages.
    last_write_txid: u64,
    /// Whether the current round has committed a transaction that packed or moved pages.
    has_written: bool,
    /// Maximum number of leaves per commit. Set once a commit has turned out too large.
    max_leaves: Option<usize>,
    /// File size in bytes that the commits must stay below.
    limit: Option<u64>,
    /// Whether an attempt to grow the file has failed because the disk was full.
    disk_is_full: bool,
    /// Whether a round of page moves was abandoned because the disk was full.
    has_given_up: bool,
    /// Time that the last step spent syncing and truncating the file.
    pub disk_time: Duration,
    /// Whether each phase waits until the pages released by the previous phase are free.
    awaits_views: bool,
    /// The next step waits until all views older than this transaction are closed.
    awaited_txid: Option<u64>,
    is_waiting: bool,
}

impl Defragmentation {
    /// Creates a defragmentation that waits for readers. Its steps do nothing while older read views prevent the reuse
    /// of pages.
    pub fn waiting_for_readers() -> Self {
        Defragmentation {
            awaits_views: true,
            ..Defragmentation::default()
        }
    }

    /// Keeps the file below `limit` bytes. A file that is already at the limit may grow by a few pages or by one leaf.
    #[must_use]
    pub fn with_limit(self, limit: u64) -> Self {
        Defragmentation {
            limit: Some(limit),
            ..self
        }
    }

    /// Disables leaf repacking, so that only the pages being moved are read.
    #[doc(hidden)]
    pub fn skip_packing(&mut self) {
        self.pack_plan = PackPlan::none();
    }

    /// Returns whether the last step did nothing because an older read view prevents the reuse of pages.
    pub fn waits_for_readers(&self) -> bool {
        self.is_waiting
    }

    /// Chooses the next round. `has_old_readers` is true if an older read view prevents the reuse of pages.
    fn next_round(&mut self, database: &Database, has_old_readers: bool) -> Phase {
        let Usage { end, used, free } = database.usage();
        let rounds = &mut self.rounds;
        let slack = slack(used);
        let is_worth_packing =
            self.pack_plan.reclaimable_pages + self.initial_pages.saturating_sub(used) >= slack;
        if has_old_readers || (rounds.pack == 0 && !is_worth_packing) {
            self.pack_plan = PackPlan::none();
        }
        let dense_end = (used + slack / 2).min(self.initial_pages.max(used + SLACK_PAGES / 4));
        let has_grown = end > self.initial_pages && used + SLACK_PAGES / 2 < self.initial_pages;
        // Pack once before moving anything. Otherwise the repacked leaves would be moved twice.
        let may_move = rounds.pack > 0 || self.pack_plan.is_empty();
        if may_move && rounds.move_down < MAX_MOVE_DOWN_ROUNDS && end > dense_end {
            rounds.move_down += 1;
            Phase::MoveDown(dense_end..end)
        } else if may_move
            && rounds.slide < MAX_SLIDE_ROUNDS
            && !has_old_readers
            && (free > slack || has_grown)
        {
            rounds.slide += 1;
            rounds.move_down = 0;
            // If the start of the file is already dense, leave it in place.
            let start = database.writer.lock().freelist.after_free_pages(slack / 4);
            Phase::Slide(start..end)
        } else if !self.pack_plan.is_empty() && rounds.pack < MAX_PACK_ROUNDS {
            rounds.pack += 1;
            Phase::Pack
        } else {
            Phase::FinalCommit
        }
    }

    /// Returns the maximum file length in pages during defragmentation. Half of the space below the limit is left for
    /// other writers.
    fn max_pages(&self, database: &Database) -> u64 {
        let Usage { end, used, .. } = database.usage();
        let base = self.initial_pages.max(used);
        let growth = GROWTH_PAGES.max(base / GROWTH_DIVISOR);
        let limit = self
            .limit
            .map(|bytes| bytes / database.file.page_size as u64);
        let headroom = limit.map_or(growth, |limit| {
            (limit.saturating_sub(base) / 2).max(spare_pages(limit))
        });
        if self.disk_is_full {
            end
        } else {
            end.max(base + growth.min(headroom))
        }
    }
}

/// Counts the rounds of packing and moving pages that a defragmentation has run, by type.
#[derive(Clone, Debug, Default)]
struct Rounds {
    pack: u32,
    move_down: u32,
    slide: u32,
}

#[derive(Clone, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Start,
    Scan,
    /// Frees the pages released by the last round, and then chooses the next round.
    ReleasePending {
        commits: u32,
    },
    Pack,
    /// Moves each page in this range to an earlier free location, if there is one.
    MoveDown(Range<u64>),
    /// Moves all used pages in this range, so that the space they vacate merges with the free pages between them.
    Slide(Range<u64>),
    /// Commits once more, so that both meta pages record the final length.
    FinalCommit,
    Truncate,
    /// Zeroes the free pages in this range.
    Erase(Range<u64>),
}

/// Page counts of a file. Pages that are neither used nor free are pending.
struct Usage {
    end: u64,
    used: u64,
    free: u64,
}

fn slack(used: u64) -> u64 {
    used / SLACK_DIVISOR + SLACK_PAGES
}

impl Database {
    /// Runs one step of a defragmentation, which makes at most one commit. Returns `true` when the defragmentation is
    /// complete.
    ///
    /// # Errors
    /// The last step returns [`BoltError::Full`] if a page could not be moved because the disk was full. All other work
    /// has been completed at that point.
    pub fn defragment(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        progress.is_waiting = self.must_wait(progress);
        if progress.is_waiting {
            return Ok(false);
        }
        let disk_time_before = self.writer.lock().disk_time;
        let is_complete = self.defragment_step(progress)?;
        progress.disk_time = self.writer.lock().disk_time - disk_time_before;
        if is_complete && progress.has_given_up {
            Err(BoltError::Full)
        } else {
            Ok(is_complete)
        }
    }

    fn must_wait(&self, progress: &Defragmentation) -> bool {
        let mut writer = self.writer.lock();
        let (newest, readers) = self.readers.current();
        // While a view pins many pages, each step would only use up free pages that other commits need.
        let is_rewriting = matches!(
            progress.phase,
            Phase::Pack | Phase::MoveDown(_) | Phase::Slide(_)
        );
        progress.awaits_views
            && (progress
                .awaited_txid
                .is_some_and(|txid| self.has_reader_before(txid))
                || (is_rewriting
                    && writer.is_blocked_by_readers(&self.file, newest.txid + 1, &readers)))
    }

    /// Returns whether any open read view predates transaction `txid`.
    fn has_reader_before(&self, txid: u64) -> bool {
        let (_, readers) = self.readers.current();
        readers.first().is_some_and(|oldest| *oldest < txid)
    }

    fn newest_txid(&self) -> u64 {
        self.readers.current().0.txid
    }

    fn usage(&self) -> Usage {
        let writer = self.writer.lock();
        let page_size = self.file.page_size;
        Usage {
            end: writer.freelist.high_water(),
            used: writer.sizes(page_size).1 / page_size as u64,
            free: writer.freelist.free_pages(),
        }
    }

    fn defragment_step(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        match progress.phase.clone() {
            Phase::Start => {
                (progress.initial_pages, progress.phase) = (self.usage().end, Phase::Scan)
            }
            Phase::Scan => {
                if progress.pack_plan.scan(&self.file, self.view().state())? {
                    self.end_round(progress);
                }
            }
            Phase::ReleasePending { commits } => {
                self.commit_empty()?;
                progress.phase = match commits + 1 {
                    COMMITS_UNTIL_FREE => {
                        let has_old_readers =
                            !progress.awaits_views && self.has_reader_before(self.newest_txid());
                        progress.next_round(self, has_old_readers)
                    }
                    commits => Phase::ReleasePending { commits },
                };
            }
            Phase::Pack => self.pack_batch(progress)?,
            Phase::MoveDown(pages) => self.move_batch(progress, pages, OnBlocked::Skip)?,
            Phase::Slide(pages) => {
                // Do not move a page towards the end of the file until the pages released by the last commit are free.
                // They may enlarge the free space in front of that page enough to hold it.
                let on_blocked = if self.can_reuse_released_pages(progress) {
                    OnBlocked::Evacuate(progress.max_pages(self))
                } else {
                    OnBlocked::Stop
                };
                self.move_batch(progress, pages, on_blocked)?;
            }
            Phase::FinalCommit => {
                self.commit_empty()?;
                progress.phase = Phase::Truncate;
            }
            Phase::Truncate => {
                let mut writer = self.lock_writer()?;
                if writer.truncate(&self.file, TRUNCATE_BYTES)? {
                    // Pages 0 and 1 are the meta pages.
                    progress.phase = Phase::Erase(2..writer.reserved_pages(self.file.page_size));
                }
            }
            Phase::Erase(mut pages) => {
                let mut writer = self.lock_writer()?;
                writer.erase(&self.file, &mut pages, ERASE_BYTES)?;
                progress.phase = Phase::Erase(pages.clone());
                return Ok(pages.is_empty());
            }
        }
        Ok(false)
    }

    /// Returns whether the next transaction can reuse all pages that this defragmentation has released.
    fn can_reuse_released_pages(&self, progress: &Defragmentation) -> bool {
        self.newest_txid() > progress.last_write_txid
            && !self.has_reader_before(progress.last_write_txid)
    }

    /// Makes progress towards [`Self::can_reuse_released_pages`]. Ends the current round if a read view pins the released pages and
    /// this defragmentation does not wait for views.
    fn release_pending(&self, progress: &mut Defragmentation) -> Result<(), BoltError> {
        if self.newest_txid() == progress.last_write_txid {
            return self.commit_empty();
        }
        if progress.awaits_views {
            progress.awaited_txid = Some(progress.last_write_txid)
        } else {
            self.end_round(progress)
        }
        Ok(())
    }

    fn end_round(&self, progress: &mut Defragmentation) {
        let rounds = &mut progress.rounds;
        match (&progress.phase, std::mem::take(&mut progress.has_written)) {
            (Phase::Pack, true) => (rounds.move_down, rounds.slide) = (0, 0),
            // Nothing could be packed even after moving pages to make room, so stop packing.
            (Phase::Pack, false) if rounds.pack > 1 => rounds.pack = MAX_PACK_ROUNDS,
            (Phase::MoveDown(_), false) => rounds.move_down = MAX_MOVE_DOWN_ROUNDS,
            _ => {}
        }
        progress.phase = Phase::ReleasePending { commits: 0 };
        progress.awaited_txid = Some(self.newest_txid());
    }

    /// Repacks the next batch of leaves, as far as the limit on the file's growth allows.
    fn pack_batch(&self, progress: &mut Defragmentation) -> Result<(), BoltError> {
        let max_leaves = progress.max_leaves.unwrap_or(usize::MAX);
        let Some(batch) =
            (progress.pack_plan).next_batch(&self.file, self.view().state(), max_leaves)?
        else {
            self.end_round(progress);
            return Ok(());
        };
        let max_pages = progress.max_pages(self);
        let can_reuse_pages = self.can_reuse_released_pages(progress);
        let mut is_too_large = false;
        let result = self.transact(|txn, before| {
            txn.max_pages = max_pages;
            let result = batch.pack(txn, before);
            is_too_large = txn.is_too_large();
            result
        });
        match result {
            Ok(txid) => {
                progress.last_write_txid = txid.unwrap_or(progress.last_write_txid);
                progress.has_written |= txid.is_some();
                progress.max_leaves = progress.max_leaves.map(|max| max.saturating_mul(2));
                progress.pack_plan.advance_past(batch);
            }
            Err(BoltError::Full) => {
                progress.disk_is_full |= !is_too_large;
                let Usage { used, free, .. } = self.usage();
                if !can_reuse_pages {
                    self.release_pending(progress)?;
                } else if free > slack(used) || batch.keys.len() <= 2 {
                    self.end_round(progress);
                } else {
                    progress.max_leaves = Some(batch.keys.len().div_ceil(2));
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Moves the next batch of pages from the start of `pages`.
    fn move_batch(
        &self,
        progress: &mut Defragmentation,
        pages: Range<u64>,
        on_blocked: OnBlocked,
    ) -> Result<(), BoltError> {
        let mut rest = pages.clone();
        match self.transact(|txn, before| relocate(txn, before, &mut rest, on_blocked)) {
            Ok(Some(txid)) => (progress.last_write_txid, progress.has_written) = (txid, true),
            Ok(None) => {}
            // The next attempt moves fewer pages.
            Err(BoltError::Full) if !std::mem::replace(&mut progress.disk_is_full, true) => {
                return Ok(());
            }
            Err(BoltError::Full) if !self.can_reuse_released_pages(progress) => {
                return self.release_pending(progress);
            }
            Err(BoltError::Full) => (progress.has_given_up, rest.start) = (true, rest.end),
            Err(error) => return Err(error),
        }
        if let Phase::MoveDown(remaining) | Phase::Slide(remaining) = &mut progress.phase {
            remaining.clone_from(&rest);
        }
        if rest.is_empty() {
            self.end_round(progress);
        } else if rest == pages {
            self.release_pending(progress)?;
        }
        Ok(())
    }
}
