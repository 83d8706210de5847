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
    pack::Waste,
    relocate::{Blocked, relocate},
};
use super::{
    BoltError, Database,
    database::{SETTLING, spare_pages},
};

/// Defragmentation may leave one free page for every `SLACK_SHARE` used pages, plus [`SLACK_PAGES`]. The last few free
/// pages cannot be reclaimed, because a page must be copied before its old location becomes free.
const SLACK_SHARE: u64 = 64;
const SLACK_PAGES: u64 = 32;
/// During defragmentation, the file may grow by `1 / GROWTH_SHARE` of its size or by [`GROWTH_PAGES`], whichever is
/// more.
const GROWTH_SHARE: u64 = 8;
const GROWTH_PAGES: u64 = 1024;
/// Maximum number of consecutive rounds of each way of moving pages (`Phase::Lower` and `Phase::Slide`). A round can
/// leave a few branch pages near the end of the file, which the next round moves.
const LOWERINGS_MAX: u32 = 3;
const SLIDES_MAX: u32 = 2;
/// Maximum number of packing rounds. Packing pauses when it runs out of space, and resumes after other rounds have
/// freed some.
const PACKINGS_MAX: u32 = 16;
/// Number of bytes truncated per step. Truncation takes time in proportion to the amount removed.
const TRUNCATE_BYTES: u64 = 32 << 20;
/// Number of bytes of free pages zeroed per step.
const ERASE_BYTES: usize = 1 << 20;

/// The progress of a defragmentation.
#[derive(Clone, Debug, Default)]
pub struct Defragmentation {
    phase: Phase,
    waste: Waste,
    rounds: Rounds,
    /// File length in pages when the defragmentation started.
    began_with: u64,
    /// The ID of the last transaction that packed or moved pages.
    wrote: u64,
    /// Whether the current round has committed a transaction that packed or moved pages.
    has_written: bool,
    /// Maximum number of leaves per commit. Set once a commit has turned out too large.
    leaves_max: Option<usize>,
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
    awaited: Option<u64>,
    is_waiting: bool,
}

impl Defragmentation {
    /// Creates a defragmentation that waits for readers. Its steps do nothing while older read views prevent the reuse
    /// of pages.
    #[doc(alias = "wait_for_readers")]
    pub fn patient() -> Self {
        Defragmentation {
            awaits_views: true,
            ..Defragmentation::default()
        }
    }

    /// Keeps the file below `limit` bytes. A file that is already at the limit may grow by a few pages or by one leaf.
    #[must_use]
    pub fn below(self, limit: u64) -> Self {
        Defragmentation {
            limit: Some(limit),
            ..self
        }
    }

    /// Disables leaf repacking, so that only the pages being moved are read.
    #[doc(hidden)]
    pub fn skip_packing(&mut self) {
        self.waste = Waste::none();
    }

    /// Returns whether the last step did nothing because an older read view prevents the reuse of pages.
    pub fn waits_for_readers(&self) -> bool {
        self.is_waiting
    }

    /// Chooses the next round. `is_read` is true if an older read view prevents the reuse of pages.
    fn choose(&mut self, database: &Database, is_read: bool) -> Phase {
        let Usage { end, used, free } = database.usage();
        let rounds = &mut self.rounds;
        let slack = slack(used);
        let is_worth = self.waste.gain + self.began_with.saturating_sub(used) >= slack;
        if is_read || (rounds.packings == 0 && !is_worth) {
            self.waste = Waste::none();
        }
        let dense = (used + slack / 2).min(self.began_with.max(used + SLACK_PAGES / 4));
        let has_grown = end > self.began_with && used + SLACK_PAGES / 2 < self.began_with;
        // Pack once before moving anything. Otherwise the repacked leaves would be moved twice.
        let moves = rounds.packings > 0 || self.waste.is_empty();
        if moves && rounds.lowerings < LOWERINGS_MAX && end > dense {
            rounds.lowerings += 1;
            Phase::Lower(dense..end)
        } else if moves && rounds.slides < SLIDES_MAX && !is_read && (free > slack || has_grown) {
            rounds.slides = rounds.slides + 1;
            rounds.lowerings = 0;
            // If the start of the file is already dense, leave it in place.
            let from = database.writer.lock().space.after_free_pages(slack / 4);
            Phase::Slide(from..end)
        } else if !self.waste.is_empty() && rounds.packings < PACKINGS_MAX {
            rounds.packings += 1;
            Phase::Pack
        } else {
            Phase::Close
        }
    }

    /// Returns the maximum file length in pages during defragmentation. Half of the space below the limit is left for
    /// other writers.
    fn ceiling(&self, database: &Database) -> u64 {
        let Usage { end, used, .. } = database.usage();
        let base = self.began_with.max(used);
        let growth = GROWTH_PAGES.max(base / GROWTH_SHARE);
        let limit = self
            .limit
            .map(|bytes| bytes / database.file.page_size as u64);
        let room = limit.map_or(growth, |limit| {
            (limit.saturating_sub(base) / 2).max(spare_pages(limit))
        });
        match self.disk_is_full {
            true => end,
            false => end.max(base + growth.min(room)),
        }
    }
}

/// Counts the rounds of packing and moving pages that a defragmentation has run, by type.
#[derive(Clone, Debug, Default)]
struct Rounds {
    packings: u32,
    lowerings: u32,
    slides: u32,
}

#[derive(Clone, Debug, Default, PartialEq)]
enum Phase {
    #[default]
    Begin,
    Survey,
    /// Frees the pages released by the last round, and then chooses the next round.
    Settle {
        commits: u32,
    },
    Pack,
    /// Moves each page in this range to an earlier free location, if there is one.
    Lower(Range<u64>),
    /// Moves all used pages in this range, so that the space they vacate merges with the free pages between them.
    Slide(Range<u64>),
    /// Commits once more, so that both meta pages record the final length.
    Close,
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
    used / SLACK_SHARE + SLACK_PAGES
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
        let before = self.writer.lock().disk_time;
        let is_complete = self.defragment_some(progress)?;
        progress.disk_time = self.writer.lock().disk_time - before;
        match is_complete && progress.has_given_up {
            true => Err(BoltError::Full),
            false => Ok(is_complete),
        }
    }

    fn must_wait(&self, progress: &Defragmentation) -> bool {
        let mut writer = self.writer.lock();
        let (newest, readers) = self.readers.now();
        // While a view pins many pages, each step would only use up free pages that other commits need.
        let rewrites = matches!(
            progress.phase,
            Phase::Pack | Phase::Lower(_) | Phase::Slide(_)
        );
        progress.awaits_views
            && (progress.awaited.is_some_and(|txid| self.is_read(txid))
                || (rewrites && writer.is_held(&self.file, newest.txid + 1, &readers)))
    }

    /// Returns whether any open read view predates transaction `txid`.
    fn is_read(&self, txid: u64) -> bool {
        let (_, readers) = self.readers.now();
        readers.first().is_some_and(|oldest| *oldest < txid)
    }

    fn newest(&self) -> u64 {
        self.readers.now().0.txid
    }

    fn usage(&self) -> Usage {
        let writer = self.writer.lock();
        let page_size = self.file.page_size;
        Usage {
            end: writer.space.high_water(),
            used: writer.sizes(page_size).1 / page_size as u64,
            free: writer.space.free_pages(),
        }
    }

    fn defragment_some(&self, progress: &mut Defragmentation) -> Result<bool, BoltError> {
        match progress.phase.clone() {
            Phase::Begin => {
                (progress.began_with, progress.phase) = (self.usage().end, Phase::Survey)
            }
            Phase::Survey => {
                if progress.waste.survey(&self.file, self.view().state())? {
                    self.end_round(progress);
                }
            }
            Phase::Settle { commits } => {
                self.advance()?;
                progress.phase = match commits + 1 {
                    SETTLING => {
                        let is_read = !progress.awaits_views && self.is_read(self.newest());
                        progress.choose(self, is_read)
                    }
                    commits => Phase::Settle { commits },
                };
            }
            Phase::Pack => self.pack_some(progress)?,
            Phase::Lower(pages) => self.move_some(progress, pages, Blocked::Skip)?,
            Phase::Slide(pages) => {
                // Do not move a page towards the end of the file until the pages released by the last commit are free.
                // They may enlarge the free space in front of that page enough to hold it.
                let blocked = match self.is_settled(progress) {
                    true => Blocked::Evacuate(progress.ceiling(self)),
                    false => Blocked::Stop,
                };
                self.move_some(progress, pages, blocked)?;
            }
            Phase::Close => {
                self.advance()?;
                progress.phase = Phase::Truncate;
            }
            Phase::Truncate => {
                let mut writer = self.working_writer()?;
                if writer.truncate(&self.file, TRUNCATE_BYTES)? {
                    // Pages 0 and 1 are the meta pages.
                    progress.phase = Phase::Erase(2..writer.reserved_pages(self.file.page_size));
                }
            }
            Phase::Erase(mut pages) => {
                let mut writer = self.working_writer()?;
                writer.erase(&self.file, &mut pages, ERASE_BYTES)?;
                progress.phase = Phase::Erase(pages.clone());
                return Ok(pages.is_empty());
            }
        }
        Ok(false)
    }

    /// Returns whether the next transaction can reuse all pages that this defragmentation has released.
    fn is_settled(&self, progress: &Defragmentation) -> bool {
        self.newest() > progress.wrote && !self.is_read(progress.wrote)
    }

    /// Makes progress towards [`Self::is_settled`]. Ends the current round if a read view pins the released pages and
    /// this defragmentation does not wait for views.
    fn settle(&self, progress: &mut Defragmentation) -> Result<(), BoltError> {
        if self.newest() == progress.wrote {
            return self.advance();
        }
        match progress.awaits_views {
            true => progress.awaited = Some(progress.wrote),
            false => self.end_round(progress),
        }
        Ok(())
    }

    fn end_round(&self, progress: &mut Defragmentation) {
        let rounds = &mut progress.rounds;
        match (&progress.phase, std::mem::take(&mut progress.has_written)) {
            (Phase::Pack, true) => (rounds.lowerings, rounds.slides) = (0, 0),
            // Nothing could be packed even after moving pages to make room, so stop packing.
            (Phase::Pack, false) if rounds.packings > 1 => rounds.packings = PACKINGS_MAX,
            (Phase::Lower(_), false) => rounds.lowerings = LOWERINGS_MAX,
            _ => {}
        }
        progress.phase = Phase::Settle { commits: 0 };
        progress.awaited = Some(self.newest());
    }

    /// Repacks the next batch of leaves, as far as the limit on the file's growth allows.
    fn pack_some(&self, progress: &mut Defragmentation) -> Result<(), BoltError> {
        let leaves_max = progress.leaves_max.unwrap_or(usize::MAX);
        let Some(part) = (progress.waste).next_part(&self.file, self.view().state(), leaves_max)?
        else {
            self.end_round(progress);
            return Ok(());
        };
        let ceiling = progress.ceiling(self);
        let is_settled = self.is_settled(progress);
        let mut is_too_large = false;
        let packed = self.transact(|txn, before| {
            txn.ceiling = ceiling;
            let packed = part.pack(txn, before);
            is_too_large = txn.is_too_large();
            packed
        });
        match packed {
            Ok(txid) => {
                progress.wrote = txid.unwrap_or(progress.wrote);
                progress.has_written |= txid.is_some();
                progress.leaves_max = progress.leaves_max.map(|most| most.saturating_mul(2));
                progress.waste.pass(part);
            }
            Err(BoltError::Full) => {
                progress.disk_is_full |= !is_too_large;
                let Usage { used, free, .. } = self.usage();
                if !is_settled {
                    self.settle(progress)?;
                } else if free > slack(used) || part.keys.len() <= 2 {
                    self.end_round(progress);
                } else {
                    progress.leaves_max = Some(part.keys.len().div_ceil(2));
                }
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Moves the next batch of pages from the start of `pages`.
    fn move_some(
        &self,
        progress: &mut Defragmentation,
        pages: Range<u64>,
        blocked: Blocked,
    ) -> Result<(), BoltError> {
        let mut rest = pages.clone();
        match self.transact(|txn, before| relocate(txn, before, &mut rest, blocked)) {
            Ok(Some(txid)) => (progress.wrote, progress.has_written) = (txid, true),
            Ok(None) => {}
            // The next attempt moves fewer pages.
            Err(BoltError::Full) if !std::mem::replace(&mut progress.disk_is_full, true) => {
                return Ok(());
            }
            Err(BoltError::Full) if !self.is_settled(progress) => return self.settle(progress),
            Err(BoltError::Full) => (progress.has_given_up, rest.start) = (true, rest.end),
            Err(error) => return Err(error),
        }
        if let Phase::Lower(left) | Phase::Slide(left) = &mut progress.phase {
            left.clone_from(&rest);
        }
        if rest.is_empty() {
            self.end_round(progress);
        } else if rest == pages {
            self.settle(progress)?;
        }
        Ok(())
    }
}
