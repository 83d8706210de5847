//! The budget for all that is in flight between clients and this member, and the turns that clients take at it.
//!
//! Each connection has an [`Account`]. Its calls hold [`Share`]s of several [`Kind`]s, and each kind has a limit of its
//! own. Beyond that limit calls wait, and connections take turns by bytes.
//!
//! Invariants:
//! - A kind admits a call of any size while the kind is below its limit.
//! - Bytes above an account's limit delay only that account. So one client cannot hold the whole budget.
//! - A call takes its shares in the order of [`Kind`], so waits form no circle. Every wait has a deadline as well.
//! - The first few KiB of each kind of an account are not counted. They never wait and take no lock.

mod gate;
mod line;
mod metrics;
mod stall;
mod window;

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    thread::available_parallelism,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use transport_core::metrics::{Counter, SharedRecorder};

use self::{
    gate::{Gate, Rules},
    metrics::OnceAMinute,
    window::Window,
};
pub use self::{
    gate::{Share, Taking},
    stall::Stall,
};
use crate::error::{MemberError, Result};

/// Bytes of each kind of memory that an account holds without being counted.
pub const QUIET_BYTES: usize = 64 << 10;
/// Usual size of a piece of a large answer.
pub const PIECE_BYTES: usize = 256 << 10;

/// Cost of a proposal beside its bytes. A small put takes the cluster as long as 4 KiB of a large one.
const PROPOSAL_BYTES: usize = 4 << 10;
/// Cost of the proposals that an account makes without being counted: three small ones, or one of 12 KiB.
const QUIET_PROPOSAL_BYTES: usize = 16 << 10;
/// An account may hold this part of [`Kind::Arrived`] although others have filled it.
const MODEST_SHARES: usize = 64;
/// Interval at which a waiting call checks whether its client has read its answers.
const HOARDING_CHECK: Duration = Duration::from_secs(1);

/// What a share is for, in the order in which a call takes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// Calls that have arrived, and what their clients have sent ahead. These bytes cannot wait: they are here.
    Arrived,
    /// Large requests, from their announcement until their call ends.
    Request,
    /// What a call keeps in memory while its answer is sent, such as a sorted range. Take it before the call returns its
    /// body, because the port holds an [`Answer`](Kind::Answer) while it polls that.
    Whole,
    /// Proposals that are on their way through raft.
    Proposal,
    /// The same for proposals that must not wait behind others, such as the revocation of a lease.
    UrgentProposal,
    /// Answers and their pieces, until the socket has them.
    Answer,
    /// Turns at sending a very long answer. Each counts as one piece.
    HeadStart,
    /// Turns at long reads. Hold one while a piece is read, never while the client is waited for.
    Read,
    /// Turns at work on a whole range: counting, measuring or sorting many keys. Each counts as one piece. Pieces do not
    /// wait for these.
    Scan,
}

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

/// The kinds that divide the budget between them. A proposal's memory is that of its request.
const MEMORY: [Kind; 4] = [Kind::Arrived, Kind::Request, Kind::Whole, Kind::Answer];

/// Settings of the budget.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct InFlightOptions {
    /// `--max-in-flight-bytes`.
    pub bytes: usize,
    /// Longest wait of a request for memory, and again for its turn at raft.
    pub patience: Duration,
    /// Time after which a client that takes nothing loses its call, if others wait. One that sends nothing of a large
    /// request has at most half of `patience`, so that the requests behind it are not refused.
    pub stall: Duration,
}

impl Default for InFlightOptions {
    fn default() -> Self {
        InFlightOptions {
            bytes: node_host::memory::IN_FLIGHT_BYTES as usize,
            patience: Duration::from_secs(7),
            stall: Duration::from_secs(60),
        }
    }
}

impl InFlightOptions {
    fn rules(&self, kind: Kind) -> Rules {
        let sixteenth = self.bytes / 16;
        // An answer outwaits the clients that stall.
        let long = 2 * self.stall + self.patience;
        let cores = available_parallelism().map_or(1, usize::from);
        let (limit, account_max, patience) = match kind {
            Kind::Arrived => (7 * sixteenth, 7 * sixteenth / 4 * 3, self.patience),
            Kind::Request => (2 * sixteenth, sixteenth, self.patience),
            Kind::Whole => (3 * sixteenth, 3 * sixteenth / 2, long),
            Kind::Answer => (4 * sixteenth, 2 * sixteenth, long),
            Kind::Proposal => (self.window().bytes(), usize::MAX, self.patience),
            Kind::UrgentProposal => (window::BYTES_MIN, usize::MAX, self.patience),
            Kind::Read | Kind::HeadStart => (cores * PIECE_BYTES, usize::MAX, long),
            Kind::Scan => (cores.div_ceil(2) * PIECE_BYTES, usize::MAX, long),
        };
        let step = match kind {
            Kind::Proposal | Kind::UrgentProposal => QUIET_PROPOSAL_BYTES,
            _ => QUIET_BYTES,
        };
        Rules {
            limit,
            account_max,
            step,
            patience,
        }
    }

    fn window(&self) -> Window {
        Window::new(self.bytes / 32)
    }
}

/// The budget of a member; cheap to clone.
#[derive(Clone)]
pub struct InFlight(Arc<Budget>);

struct Budget {
    options: InFlightOptions,
    gates: [Gate; KINDS.len()],
    window: Mutex<Window>,
    accounts: AtomicU64,
    stalls: Counter,
    stall_logged: OnceAMinute,
}

impl InFlight {
    /// Creates a budget and registers its metrics.
    pub fn new(options: InFlightOptions, recorder: &SharedRecorder) -> InFlight {
        let gate = |kind| Gate::new(options.rules(kind), metrics::of_kind(recorder, kind));
        InFlight(Arc::new(Budget {
            stalls: metrics::register(recorder),
            stall_logged: OnceAMinute::default(),
            gates: KINDS.map(gate),
            window: Mutex::new(options.window()),
            accounts: AtomicU64::new(0),
            options,
        }))
    }

    /// Opens the account of a connection. The log names it by `remote`.
    pub fn account(&self, remote: SocketAddr) -> Account {
        Account(Arc::new(Holder {
            budget: Arc::clone(&self.0),
            id: self.0.accounts.fetch_add(1, Relaxed),
            remote,
            held: Default::default(),
            next_turns: Default::default(),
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
pub struct Account(Arc<Holder>);

struct Holder {
    budget: Arc<Budget>,
    id: u64,
    remote: SocketAddr,
    /// Bytes of all shares, by kind.
    held: [AtomicUsize; KINDS.len()],
    /// The place at which the account joins each line again.
    next_turns: [AtomicU64; KINDS.len()],
}

impl Account {
    /// Waits for a share. Dropping the future gives up its place. It fails with `TooManyRequests` when the wait is over.
    pub fn take(&self, kind: Kind, bytes: usize) -> Taking {
        Taking::new(self, kind, bytes)
    }

    /// A share, if that needs no wait.
    pub fn try_take(&self, kind: Kind, bytes: usize) -> Option<Share> {
        self.gate(kind).try_take(self, kind, bytes)
    }

    /// Counts bytes that are in memory already, even beyond the limit. Others then wait for longer.
    pub fn charge(&self, kind: Kind, bytes: usize) -> Share {
        let mut share = Share::counted(self, kind, 0);
        share.resize(bytes);
        share
    }

    /// Whether the account holds so little of a kind that it is not counted.
    pub fn is_quiet(&self, kind: Kind) -> bool {
        self.held(kind).load(Relaxed) < self.gate(kind).step()
    }

    /// Whether the account is counted, and it or the whole kind is at the limit.
    pub fn is_full(&self, kind: Kind) -> bool {
        !self.is_quiet(kind) && !self.gate(kind).has_room_for(self, kind)
    }

    /// Whether a call that has arrived may stay. The clients that have filled the room for that are refused first, and
    /// urgent calls last.
    pub fn may_wait(&self, is_urgent: bool) -> bool {
        if !self.is_full(Kind::Arrived) {
            return true;
        }
        let gate = self.gate(Kind::Arrived);
        let (used, limit) = (gate.used(), gate.limit());
        let is_modest = self.held(Kind::Arrived).load(Relaxed) < limit / MODEST_SHARES;
        (is_modest && used < limit + limit / 4) || (is_urgent && used < self.0.budget.options.bytes)
    }

    /// Waits while the client leaves too many answers unread. Call it before work whose answer cannot wait for memory.
    ///
    /// # Errors
    /// `TooManyRequests` when the wait is over.
    pub async fn has_read_answers(&self) -> Result<()> {
        let mut room = None;
        while self.is_hoarding() {
            // Nobody leaves the line while other clients fill the kind, so this call also checks for itself.
            let room = room.get_or_insert_with(|| Taking::of_room(self, Kind::Answer));
            // Boxed, because the space for it would be part of every call.
            if let Ok(granted) = Box::pin(timeout(HOARDING_CHECK, room)).await {
                return granted.map(drop);
            }
        }
        Ok(())
    }

    /// A kind that is merely full does not count: slow readers must not hold up the writes of other clients.
    fn is_hoarding(&self) -> bool {
        let gate = self.gate(Kind::Answer);
        !self.is_quiet(Kind::Answer)
            && (!gate.may_go(self, Kind::Answer) || gate.used_within_limits() >= 2 * gate.limit())
    }

    /// Counts a call that is refused without a wait, because it has no room to wait in.
    pub fn refused(&self, kind: Kind) {
        self.gate(kind).refused(self, Duration::ZERO);
    }

    /// Waits until a proposal of `bytes` may go to raft. Keep the turn until raft is done with the proposal.
    ///
    /// # Errors
    /// `TooManyRequests` when the wait is over.
    pub async fn proposal_turn(&self, bytes: usize, is_urgent: bool) -> Result<ProposalTurn> {
        let kind = if is_urgent {
            Kind::UrgentProposal
        } else {
            Kind::Proposal
        };
        let is_alone = self.gate(kind).used() == 0;
        let mut share = self.take(kind, bytes + PROPOSAL_BYTES).await?;
        // Checked with the turn, so that at most one window of answers is made beyond the limit.
        if !is_urgent && self.is_hoarding() {
            drop(share);
            // Boxed, because the space for it would be part of every call.
            share = Box::pin(self.turn_after_reading(bytes)).await?;
        }
        Ok(ProposalTurn {
            begun: (!self.is_quiet(kind)).then(Instant::now),
            is_alone,
            share,
        })
    }

    /// Waits for a turn at raft at which the client has read its answers.
    async fn turn_after_reading(&self, bytes: usize) -> Result<Share> {
        let turn = async {
            loop {
                self.has_read_answers().await?;
                let share = self.take(Kind::Proposal, bytes + PROPOSAL_BYTES).await?;
                if !self.is_hoarding() {
                    return Ok(share);
                }
            }
        };
        let (requests, answers) = (self.gate(Kind::Request), self.gate(Kind::Answer));
        // A large write gives up its memory before the requests that wait for it are refused.
        let is_in_the_way =
            || bytes > PROPOSAL_BYTES && !self.is_quiet(Kind::Request) && requests.has_waiters();
        let gives_way = async {
            sleep(requests.patience() / 2).await;
            while !is_in_the_way() {
                sleep(requests.patience() / 4).await;
            }
        };
        let begun = Instant::now();
        tokio::select! {
            biased;
            () = gives_way => {}
            () = sleep(answers.patience()) => {}
            turn = turn => return turn,
        }
        answers.refused(self, begun.elapsed());
        Err(MemberError::TooManyRequests)
    }

    fn gate(&self, kind: Kind) -> &Gate {
        &self.0.budget.gates[kind as usize]
    }

    fn held(&self, kind: Kind) -> &AtomicUsize {
        &self.0.held[kind as usize]
    }
}

/// The right to have one proposal on its way through raft.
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
        let gate = account.gate(Kind::Proposal);
        window.applied(window::Sample {
            bytes: self.share.bytes(),
            took: begun.elapsed(),
            was_alone: self.is_alone,
            others_wait: gate.has_waiters(),
        });
        gate.set_limit(window.bytes());
    }
}

#[cfg(test)]
mod tests;
