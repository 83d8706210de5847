//! Admission control and load shedding: one budget for all that is in flight between clients and this member.
//!
//! Each connection has an [`Account`], and its calls hold permits ([`Share`]) of several [`Kind`]s. Four kinds are memory.
//! Each has a small reserve, and may also use free memory. The other kinds limit concurrent proposals and reads.
//! A call that finds no room waits in a fair queue, in which a connection's small calls are a flow of their own.
//!
//! Invariants:
//! - While a quarter of the budget holds everything, no call waits for memory or is refused.
//! - Memory is granted only while the budget has room; then a share may have any size.
//! - An account holds at most `FREE_FACTOR` times what is still free, so one client cannot take it all.
//! - A call takes its shares in the order of [`Kind`], so with the reserves, waits form no circle.
//! - The first [`QUIET_BYTES`] of each kind of an account are not counted. They never wait and take no lock.

mod fair_queue;
mod metrics;
mod semaphore;
mod stall;
mod window;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;
use transport_core::metrics::{Counter, SharedRecorder};

use self::{
    metrics::OnceAMinute,
    semaphore::{Limits, Semaphore},
    window::Window,
};
pub use self::{
    semaphore::{Share, Taking},
    stall::{Stall, Transfer},
};
use crate::error::Result;

/// Bytes of each kind of memory that an account holds without being counted.
pub const QUIET_BYTES: usize = 64 << 10;
/// Usual size of a piece of a large answer.
pub const PIECE_BYTES: usize = 256 << 10;
/// Largest request or answer of a small call. It does not wait behind large ones.
#[doc(hidden)]
pub const SMALL_BYTES: usize = 16 << 10;

/// Cost of a proposal beside its bytes. A small put takes the cluster as long as 4 KiB of a large one.
const PROPOSAL_BYTES: usize = 4 << 10;
/// Cost of the proposals that an account makes without being counted: three small ones, or one of 12 KiB.
#[doc(hidden)]
pub const QUIET_PROPOSAL_BYTES: usize = 16 << 10;
/// How much more than the free memory one account may hold. Alone, it gets eight ninths.
const FREE_FACTOR: usize = 8;
/// This part of the budget is kept for urgent calls, and again for small answers.
const HEADROOM_PARTS: usize = 32;
/// A connection with more unwritten bytes gets small pieces, because its small calls queue behind a piece of each stream.
const QUEUED_BYTES: usize = 4 << 20;
/// A queue for memory or for the store may stand still for this many times `patience`. One slow upload can take minutes.
const LONG_TIMEOUT_FACTOR: u32 = 100;

/// What a share is for, in the order in which a call takes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// Calls that have arrived, and what their clients have sent ahead. These bytes cannot wait: they are here.
    Arrived,
    /// Large requests, from their announcement until their call ends.
    Request,
    /// What a call keeps in memory while its answer is sent, such as a sorted range.
    Whole,
    /// Proposals that are on their way through raft.
    Proposal,
    /// The same for proposals that must not wait behind others, such as the revocation of a lease.
    UrgentProposal,
    /// Answers and their pieces, until the socket has them.
    Answer,
    /// Turns that the server no longer takes.
    #[deprecated = "long answers no longer wait for each other"]
    HeadStart,
    /// Turns at long reads. Hold one while a piece is read, never while the client is waited for.
    Read,
    /// Turns at work on a whole range: counting, measuring or sorting many keys. Each counts as one piece. Pieces do not
    /// wait for these.
    Scan,
}

#[expect(deprecated, reason = "its metrics stay")]
const KINDS: [Kind; 9] = [
    Kind::Arrived,
    Kind::Request,
    Kind::Whole,
    Kind::Proposal,
    Kind::UrgentProposal,
    Kind::Answer,
    Kind::HeadStart,
    Kind::Read,
    Kind::Scan,
];

/// The kinds that share the budget. A proposal's memory is that of its request.
const MEMORY: [Kind; 4] = [Kind::Arrived, Kind::Request, Kind::Whole, Kind::Answer];

/// Settings of the budget.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct InFlightOptions {
    /// `--max-in-flight-bytes`.
    pub bytes: usize,
    /// Time for which the queue of proposals may stand still before they are refused.
    #[doc(alias = "timeout")]
    pub patience: Duration,
    /// Time after which a client that takes or sends nothing loses its call, if others wait.
    pub stall: Duration,
}

impl Default for InFlightOptions {
    fn default() -> Self {
        InFlightOptions {
            bytes: node_host::memory::default_in_flight_bytes() as usize,
            patience: Duration::from_secs(7),
            stall: Duration::from_secs(3),
        }
    }
}

impl InFlightOptions {
    fn limits(&self, kind: Kind) -> Limits {
        let long = self.patience.saturating_mul(LONG_TIMEOUT_FACTOR);
        let cores = node_host::threads::cores();
        let (limit, timeout) = match kind {
            // Calls wait here for the other kinds.
            Kind::Arrived => (self.bytes / 4, long),
            Kind::Request | Kind::Whole | Kind::Answer => (self.bytes / 16, long),
            Kind::Proposal => (self.window().bytes(), self.patience),
            Kind::UrgentProposal => (window::BYTES_MIN, self.patience),
            Kind::Scan => (cores.div_ceil(2) * PIECE_BYTES, long),
            _ => (cores * PIECE_BYTES, long),
        };
        let step = match kind {
            Kind::Proposal | Kind::UrgentProposal => QUIET_PROPOSAL_BYTES,
            _ => QUIET_BYTES,
        };
        Limits {
            limit,
            shared: MEMORY.contains(&kind).then(|| self.most(kind)),
            step,
            timeout,
        }
    }

    /// The most of a kind of memory. Requests queue for raft anyway, so more of them would only take the room to wait in.
    fn most(&self, kind: Kind) -> usize {
        self.bytes / if kind == Kind::Request { 3 } else { 1 }
    }

    fn window(&self) -> Window {
        Window::new(self.bytes / 32)
    }
}

/// The budget of a member; cheap to clone.
#[derive(Clone)]
#[doc(alias("admission", "backpressure"))]
pub struct InFlight(Arc<Budget>);

struct Budget {
    options: InFlightOptions,
    semaphores: [Semaphore; KINDS.len()],
    window: Mutex<Window>,
    accounts: AtomicU64,
    stalls: Counter,
    stall_logged: OnceAMinute,
}

impl Budget {
    fn semaphore(&self, kind: Kind) -> &Semaphore {
        &self.semaphores[kind as usize]
    }

    /// What all accounts together may hold of a kind now.
    fn limit(&self, kind: Kind) -> usize {
        let own = self.semaphore(kind).limit();
        if !MEMORY.contains(&kind) {
            return own;
        }
        let others = MEMORY.iter().filter(|other| **other != kind);
        let others = others.map(|other| self.semaphore(*other));
        let taken: usize = others
            .map(|semaphore| semaphore.used().max(semaphore.limit()))
            .sum();
        let free = (self.options.bytes - 2 * self.headroom()).saturating_sub(taken);
        own.max(free).min(self.options.most(kind))
    }

    fn free(&self, kind: Kind) -> usize {
        (self.limit(kind).max(1)).saturating_sub(self.semaphore(kind).used())
    }

    fn headroom(&self) -> usize {
        self.options.bytes / HEADROOM_PARTS
    }

    fn has_headroom(&self, kind: Kind) -> bool {
        self.semaphore(kind).used() < self.limit(kind) + self.headroom()
    }
}

impl InFlight {
    /// Creates a budget and registers its metrics.
    pub fn new(options: InFlightOptions, recorder: &SharedRecorder) -> InFlight {
        let semaphore =
            |kind| Semaphore::new(options.limits(kind), metrics::of_kind(recorder, kind));
        InFlight(Arc::new(Budget {
            stalls: metrics::register(recorder),
            stall_logged: OnceAMinute::default(),
            semaphores: KINDS.map(semaphore),
            window: Mutex::new(options.window()),
            accounts: AtomicU64::new(0),
            options,
        }))
    }

    /// Opens the account of a connection. The log names it by `remote`.
    pub fn account(&self, remote: SocketAddr) -> Account {
        Account(Arc::new(AccountState {
            budget: Arc::clone(&self.0),
            id: self.0.accounts.fetch_add(1, Relaxed),
            remote,
            held: Default::default(),
            start_tags: Default::default(),
            transfer: Transfer::default(),
        }))
    }

    /// Opens an account for calls within the process.
    pub fn local_account(&self) -> Account {
        self.account((Ipv4Addr::UNSPECIFIED, 0).into())
    }

    /// The size of the budget.
    pub fn bytes(&self) -> usize {
        self.0.options.bytes
    }
}

/// A budget of the default size that reports to no metrics.
impl Default for InFlight {
    fn default() -> Self {
        let recorder = SharedRecorder::new(::metrics::NoopRecorder);
        InFlight::new(InFlightOptions::default(), &recorder)
    }
}

/// What one connection has in flight; cheap to clone.
#[derive(Clone)]
pub struct Account(Arc<AccountState>);

struct AccountState {
    budget: Arc<Budget>,
    id: u64,
    remote: SocketAddr,
    /// Bytes of all shares, by kind.
    held: [AtomicUsize; KINDS.len()],
    /// The start tags with which its small and its large calls join each queue again.
    start_tags: [[AtomicU64; 2]; KINDS.len()],
    transfer: Transfer,
}

impl Account {
    /// The address of the client.
    #[doc(hidden)]
    pub fn remote(&self) -> SocketAddr {
        self.0.remote
    }

    /// Waits for a share. Dropping the future gives up its place. It fails with `TooManyRequests` if the queue stands still.
    #[doc(alias = "acquire")]
    pub fn take(&self, kind: Kind, bytes: usize) -> Taking {
        Taking::new(self, kind, bytes)
    }

    /// A share, if that needs no wait.
    #[doc(alias = "try_acquire")]
    pub fn try_take(&self, kind: Kind, bytes: usize) -> Option<Share> {
        self.semaphore(kind).try_take(self, kind, bytes)
    }

    /// Counts bytes that are in memory already, even beyond the limit. Others then wait for longer.
    pub fn charge(&self, kind: Kind, bytes: usize) -> Share {
        let mut share = Share::counted(self, kind, 0);
        share.resize(bytes);
        share
    }

    /// Whether the account holds so little of a kind that it is not counted.
    pub fn is_quiet(&self, kind: Kind) -> bool {
        self.held(kind).load(Relaxed) < self.semaphore(kind).step()
    }

    /// Whether the account would get a share of any size at once.
    #[doc(hidden)]
    pub fn has_room(&self, kind: Kind) -> bool {
        let free = self.0.budget.free(kind);
        match MEMORY.contains(&kind) {
            true => self.held(kind).load(Relaxed) / FREE_FACTOR < free,
            false => free > 0,
        }
    }

    /// Whether the account is counted, and has no room.
    pub fn is_full(&self, kind: Kind) -> bool {
        !self.is_quiet(kind) && !self.has_room(kind)
    }

    /// Whether more than a quarter of the budget is in use. Then buffers shrink.
    #[doc(hidden)]
    pub fn is_under_pressure(&self) -> bool {
        let used = MEMORY.iter().map(|kind| self.semaphore(*kind).used());
        used.sum::<usize>() > self.0.budget.options.bytes / 4
    }

    /// How much of a long answer to encode now. That is what a stream holds if its client freezes.
    #[doc(hidden)]
    pub fn piece_bytes(&self) -> usize {
        match self.held(Kind::Answer).load(Relaxed) > QUEUED_BYTES || self.is_under_pressure() {
            true => 2 * SMALL_BYTES,
            false => PIECE_BYTES,
        }
    }

    /// What the connection has moved.
    #[doc(hidden)]
    pub fn transfer(&self) -> &Transfer {
        &self.0.transfer
    }

    /// Whether a call that has arrived may stay. Load shedding begins with the largest accounts, and ends with urgent calls.
    pub fn may_wait(&self, is_urgent: bool) -> bool {
        !self.is_full(Kind::Arrived) || is_urgent && self.0.budget.has_headroom(Kind::Arrived)
    }

    /// Whether the account may have a small answer, or one to a write, without a share.
    #[doc(hidden)]
    pub fn may_answer(&self) -> bool {
        self.is_quiet(Kind::Answer) || self.0.budget.has_headroom(Kind::Answer)
    }

    /// Waits for room, unless the account [may answer](Self::may_answer). Call it before work whose answer cannot wait.
    ///
    /// # Errors
    /// `TooManyRequests` if the queue stands still.
    #[doc(alias = "wait_for_room")]
    pub async fn has_read_answers(&self) -> Result<()> {
        match self.may_answer() {
            true => Ok(()),
            false => Taking::of_room(self, Kind::Answer).await.map(drop),
        }
    }

    /// Counts a call that is refused without a wait, because it has no room to wait in.
    pub fn refused(&self, kind: Kind) {
        self.semaphore(kind).refused(self, Duration::ZERO);
    }

    /// Waits until a proposal of `bytes` may go to raft. Keep the turn until raft is done with the proposal.
    ///
    /// # Errors
    /// `TooManyRequests` if raft stands still.
    pub async fn proposal_turn(&self, bytes: usize, is_urgent: bool) -> Result<ProposalTurn> {
        let kind = if is_urgent {
            Kind::UrgentProposal
        } else {
            Kind::Proposal
        };
        loop {
            let is_alone = self.semaphore(kind).used() == 0;
            let share = self.take(kind, bytes + PROPOSAL_BYTES).await?;
            // Checked with the turn, so that only the answers to one window of writes go beyond the budget.
            if is_urgent || self.may_answer() {
                return Ok(ProposalTurn {
                    begun: (!self.is_quiet(kind)).then(Instant::now),
                    is_alone,
                    share,
                });
            }
            drop(share);
            self.has_read_answers().await?;
        }
    }

    fn semaphore(&self, kind: Kind) -> &Semaphore {
        self.0.budget.semaphore(kind)
    }

    fn held(&self, kind: Kind) -> &AtomicUsize {
        &self.0.held[kind as usize]
    }
}

/// The right to have one proposal on its way through raft.
#[doc(alias = "ProposalPermit")]
pub struct ProposalTurn {
    share: Share,
    /// `None` for a proposal that is not counted.
    begun: Option<Instant>,
    /// Whether no counted proposal was ahead.
    is_alone: bool,
}

impl ProposalTurn {
    /// Whether the proposal is one of the few of a quiet client, which keep no others waiting.
    pub fn is_quiet(&self) -> bool {
        self.begun.is_none()
    }

    /// Ends the turn of a proposal that was applied. Its time decides how many proposals may be on their way.
    pub fn applied(self) {
        let (Some(begun), Kind::Proposal) = (self.begun, self.share.kind) else {
            return;
        };
        let account = &self.share.account;
        // If another thread adds its sample, this one is not needed.
        let Some(mut window) = account.0.budget.window.try_lock() else {
            return;
        };
        let semaphore = account.semaphore(Kind::Proposal);
        window.applied(window::Sample {
            bytes: self.share.bytes(),
            took: begun.elapsed(),
            was_alone: self.is_alone,
            others_wait: semaphore.has_waiters(),
        });
        semaphore.set_limit(window.bytes());
    }
}

#[cfg(test)]
mod tests;
