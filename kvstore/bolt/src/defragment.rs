//! Defragmentation, as a series of commits that change no row. Reads and writes continue between them.
//!
//! First, leaves that waste space are packed again. Then pages near the end of the file move to free places before them.
//! If the free runs are too short for that, all pages slide towards the beginning, which joins the runs (sliding
//! compaction). Then the file is truncated, and its free pages are erased. A long-lived view keeps its pages. The store
//! waits for such views; other callers gain less.
//!
//! Invariants:
//!
//! - No step raises the number of pages in use.
//! - Without writes and views, the file ends no larger than it began.
//! - After a defragmentation that waits for views, the file has no row that was deleted or replaced before it began.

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

/// Pages may stay free: one in so many that are in use, and [`SLACK_PAGES`] more. A page is copied before its old place
/// is free, so the last ones cannot be had.
const SLACK_SHARE: u64 = 64;
const SLACK_PAGES: u64 = 32;
/// Meanwhile the file may grow by this share, or by [`GROWTH_PAGES`].
const GROWTH_SHARE: u64 = 8;
const GROWTH_PAGES: u64 = 1024;
/// Most rounds in a row of each kind. A round of moves leaves a few branches behind, which the next one takes.
const LOWERINGS_MAX: u32 = 3;
const SLIDES_MAX: u32 = 2;
/// Packing pauses while it lacks room, and the other rounds make some. This limits how often.
const PACKINGS_MAX: u32 = 16;
/// Bytes that the file is truncated by per step. File systems need some time for each.
const TRUNCATE_BYTES: u64 = 32 << 20;
/// Bytes of free pages that are erased per step.
const ERASE_BYTES: usize = 1 << 20;

/// The progress of a defragmentation.
#[derive(Clone, Debug, Default)]
pub struct Defragmentation {
    phase: Phase,
    waste: Waste,
    rounds: Rounds,
    /// Pages of the file at the beginning.
    began_with: u64,
    /// The last transaction that has packed or moved pages, and whether the current round has one.
    wrote: u64,
    has_written: bool,
    /// Most leaves per commit, once a commit was too large.
    leaves_max: Option<usize>,
    /// The size of the file that the commits stay below.
    limit: Option<u64>,
    /// Whether the disk had no space for a longer file, and whether that has ended a round of moves.
    disk_is_full: bool,
    has_given_up: bool,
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

    /// Keeps the file below `limit` bytes. A file that is at the limit already may grow by a few pages, or by one leaf.
    #[must_use]
    pub fn below(self, limit: u64) -> Self {
        Defragmentation {
            limit: Some(limit),
            ..self
        }
    }

    /// Packs no leaves, and so reads only the pages that it moves.
    #[doc(hidden)]
    pub fn skip_packing(&mut self) {
        self.waste = Waste::none();
    }

    /// Whether the last step did nothing, because a view of an older state holds pages.
    pub fn waits_for_readers(&self) -> bool {
        self.is_waiting
    }

    /// Chooses the next round. `is_read` says that a view of an older state holds pages.
    fn choose(&mut self, database: &Database, is_read: bool) -> Phase {
        let Usage { end, used, free } = database.usage();
        let (rounds, slack) = (&mut self.rounds, slack(used));
        let is_worth = self.waste.gain + self.began_with.saturating_sub(used) >= slack;
        if is_read || (rounds.packings == 0 && !is_worth) {
            self.waste = Waste::none();
        }
        let dense = (used + slack / 2).min(self.began_with.max(used + SLACK_PAGES / 4));
        let has_grown = end > self.began_with && used + SLACK_PAGES / 2 < self.began_with;
        // The first packing comes before all moves, which would otherwise move its leaves twice.
        let moves = rounds.packings > 0 || self.waste.is_empty();
        if moves && rounds.lowerings < LOWERINGS_MAX && end > dense {
            rounds.lowerings += 1;
            Phase::Lower(dense..end)
        } else if moves && rounds.slides < SLIDES_MAX && !is_read && (free > slack || has_grown) {
            (rounds.slides, rounds.lowerings) = (rounds.slides + 1, 0);
            // A dense beginning stays in its place.
            let from = database.writer.lock().space.after_free_pages(slack / 4);
            Phase::Slide(from..end)
        } else if !self.waste.is_empty() && rounds.packings < PACKINGS_MAX {
            rounds.packings += 1;
            Phase::Pack
        } else {
            Phase::Close
        }
    }

    /// Most pages that the file may have meanwhile. Half of the room below the limit is left to other writers.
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

/// The rounds of each kind so far.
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
    /// Frees the pages that the last round has left, and then chooses the next.
    Settle {
        commits: u32,
    },
    Pack,
    /// Moves those of these pages for which an earlier place is free.
    Lower(Range<u64>),
    /// Moves all of these pages. Their old places join the free runs between them.
    Slide(Range<u64>),
    /// Lets both metas have the final length.
    Close,
    Truncate,
    /// Erases the free ones of these pages.
    Erase(Range<u64>),
}

/// The pages of a file. Those that are neither used nor free are pending.
struct Usage {
    end: u64,
    used: u64,
    free: u64,
}

fn slack(used: u64) -> u64 {
    used / SLACK_SHARE + SLACK_PAGES
}

impl Database {
    /// Does one step of a defragmentation, at most one commit. Returns true when it is complete.
    ///
    /// # Errors
    /// [`BoltError::Full`] at the end, if the disk had no space for a page that had to move. The rest is done then.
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
        // Beside a view that holds much, each step would only use up the free pages that other commits need.
        let rewrites = matches!(
            progress.phase,
            Phase::Pack | Phase::Lower(_) | Phase::Slide(_)
        );
        progress.awaits_views
            && (progress.awaited.is_some_and(|txid| self.is_read(txid))
                || (rewrites && writer.is_held(&self.file, newest.txid + 1, &readers)))
    }

    /// Whether a state before this transaction has a view.
    fn is_read(&self, txid: u64) -> bool {
        let (_, readers) = self.readers.now();
        readers.first().is_some_and(|oldest| *oldest < txid)
    }

    fn newest(&self) -> u64 {
        self.readers.now().0.txid
    }

    fn usage(&self) -> Usage {
        let (writer, page_size) = (self.writer.lock(), self.file.page_size);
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
                // The free run before the next page grows until the pages of the last commit have joined it.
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
                    // Pages 0 and 1 are the metas.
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

    /// Whether the next transaction can use all pages that this defragmentation has left.
    fn is_settled(&self, progress: &Defragmentation) -> bool {
        self.newest() > progress.wrote && !self.is_read(progress.wrote)
    }

    /// Does a step towards [`Self::is_settled`]. A round that cannot wait for a view ends.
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
            // The moves before this round have made no room either.
            (Phase::Pack, false) if rounds.packings > 1 => rounds.packings = PACKINGS_MAX,
            (Phase::Lower(_), false) => rounds.lowerings = LOWERINGS_MAX,
            _ => {}
        }
        (progress.phase, progress.awaited) = (Phase::Settle { commits: 0 }, Some(self.newest()));
    }

    /// Packs as many leaves as fit below the ceiling.
    fn pack_some(&self, progress: &mut Defragmentation) -> Result<(), BoltError> {
        let leaves_max = progress.leaves_max.unwrap_or(usize::MAX);
        let Some(part) = (progress.waste).next_part(&self.file, self.view().state(), leaves_max)?
        else {
            self.end_round(progress);
            return Ok(());
        };
        let (ceiling, is_settled) = (progress.ceiling(self), self.is_settled(progress));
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

    /// Moves the first of these pages.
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
            // The next try moves less.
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
