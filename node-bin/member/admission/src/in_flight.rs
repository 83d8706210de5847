//! Admission control and load shedding: a single budget for everything in flight between clients and this member.
//!
//! Each connection has an [`Account`], and its requests hold permits ([`Permit`]) for several kinds of resource
//! ([`Kind`]). Four kinds represent memory. Each memory kind has a small reserve of its own, and may also use any free
//! memory in the budget. The remaining kinds limit concurrent proposals and reads. A request that cannot get a permit
//! waits in a fair queue, in which each connection's small requests form a separate flow.
//!
//! Invariants:
//! - While total usage is below a quarter of the budget, no request waits for memory or is rejected.
//! - A memory permit is only granted while the budget has some room left, but the permit may be larger than that room.
//! - An account holds at most `FREE_FACTOR` times the remaining free memory, so one client cannot take all of it.
//! - A request acquires its permits in the order of [`Kind`]. Together with the reserves, this prevents deadlock.
//! - An account's first [`QUIET_BYTES`] of each kind are not counted. Acquiring them never waits and takes no lock.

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

use node_member_error::Result;
use parking_lot::Mutex;
use tokio::time::Instant;
use transport_core::metrics::{Counter, SharedRecorder};

use self::{
    metrics::LogRateLimiter,
    semaphore::{Limits, Semaphore},
    window::Window,
};
pub use self::{
    semaphore::{Acquire, Permit},
    stall::{Stall, TransferProgress},
};

/// Bytes of each kind of memory that an account may hold without being counted against the budget.
pub const QUIET_BYTES: usize = 64 << 10;
/// The default chunk size for large responses.
pub const CHUNK_BYTES: usize = 256 << 10;
/// Maximum size of a request or response that counts as small. Small requests are not queued behind large ones.
pub const SMALL_BYTES: usize = 16 << 10;

/// The fixed cost of a proposal, which is added to its size. Processing a small put takes the cluster about as long as
/// processing 4 KiB of a large put.
const PROPOSAL_BYTES: usize = 4 << 10;
/// Total cost of the proposals that an account may have in flight without being counted against the budget. This allows
/// for three small proposals, or one of 12 KiB.
pub const UNCOUNTED_PROPOSAL_BYTES: usize = 16 << 10;
/// An account may hold at most this many times the memory that is still free. If there is only one account, it can
/// therefore use eight ninths of the total.
const FREE_FACTOR: usize = 8;
/// The budget divided by this number is reserved for urgent requests, and the same amount for small responses.
const HEADROOM_DIVISOR: usize = 32;
/// If a connection has more unsent bytes than this, its large responses are sent in smaller chunks. This reduces the
/// delay for its small responses, which queue behind one chunk from each stream.
const QUEUED_BYTES: usize = 4 << 20;
/// A queue for memory or store reads times out after making no progress for `wait_timeout` multiplied by this factor. The
/// timeout is long because a single slow upload can hold its memory for minutes.
const LONG_TIMEOUT_FACTOR: u32 = 100;

/// The resource that a permit is for. Requests acquire permits in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Requests that have arrived, and data that their clients sent ahead. These bytes are already in memory, so they
    /// cannot be made to wait.
    Arrived,
    /// Large request messages, from when their length is announced until the RPC completes.
    Request,
    /// Data that a request keeps in memory while its response is being sent, such as a sorted range.
    Retained,
    /// Proposals in flight through Raft.
    Proposal,
    /// In-flight proposals that must not be queued behind others, such as lease revocations.
    UrgentProposal,
    /// Responses and response chunks, until they are written to the socket.
    Response,
    /// Permits for long reads. Hold one while reading a chunk, but never while waiting for the client.
    Read,
    /// Permits for work on an entire range, such as counting, measuring or sorting many keys. Each such operation is
    /// charged the size of one response chunk. Reading a chunk does not require one of these permits.
    Scan,
}

const KINDS: [Kind; 8] = [
    Kind::Arrived,
    Kind::Request,
    Kind::Retained,
    Kind::Proposal,
    Kind::UrgentProposal,
    Kind::Response,
    Kind::Read,
    Kind::Scan,
];

/// The kinds that share the memory budget. A proposal's memory is accounted to its request.
const MEMORY_KINDS: [Kind; 4] = [Kind::Arrived, Kind::Request, Kind::Retained, Kind::Response];

/// Admission control settings.
#[derive(Clone, Copy, Debug)]
pub struct InFlightOptions {
    /// `--max-in-flight-bytes`.
    pub bytes: usize,
    /// How long the proposal queue may make no progress before proposals are rejected.
    pub wait_timeout: Duration,
    /// How long a client may go without reading or sending before its request is canceled. This applies only while
    /// other clients are waiting.
    pub stall: Duration,
}

impl Default for InFlightOptions {
    fn default() -> Self {
        InFlightOptions {
            bytes: node_host::memory::default_in_flight_bytes() as usize,
            wait_timeout: Duration::from_secs(7),
            stall: Duration::from_secs(3),
        }
    }
}

impl InFlightOptions {
    fn limits(&self, kind: Kind) -> Limits {
        let long_timeout = self.wait_timeout.saturating_mul(LONG_TIMEOUT_FACTOR);
        let cores = node_host::threads::cores();
        let (limit, timeout) = match kind {
            // Requests are charged to `Arrived` while they wait for permits of the other kinds.
            Kind::Arrived => (self.bytes / 4, long_timeout),
            Kind::Request | Kind::Retained | Kind::Response => (self.bytes / 16, long_timeout),
            Kind::Proposal => (self.window().bytes(), self.wait_timeout),
            Kind::UrgentProposal => (window::MIN_BYTES, self.wait_timeout),
            Kind::Scan => (cores.div_ceil(2) * CHUNK_BYTES, long_timeout),
            _ => (cores * CHUNK_BYTES, long_timeout),
        };
        let step = match kind {
            Kind::Proposal | Kind::UrgentProposal => UNCOUNTED_PROPOSAL_BYTES,
            _ => QUIET_BYTES,
        };
        Limits {
            limit,
            shared: MEMORY_KINDS.contains(&kind).then(|| self.max_bytes(kind)),
            step,
            timeout,
        }
    }

    /// Returns the upper limit for one kind of memory. Large requests are limited to a third of the budget. They have
    /// to queue for Raft anyway, so admitting more of them would only use up the memory that waiting requests need.
    fn max_bytes(&self, kind: Kind) -> usize {
        self.bytes / if kind == Kind::Request { 3 } else { 1 }
    }

    fn window(&self) -> Window {
        Window::new(self.bytes / 32)
    }
}

/// A member's admission control budget. Cheap to clone.
#[derive(Clone)]
#[doc(alias("admission", "backpressure"))]
pub struct InFlight(Arc<Budget>);

struct Budget {
    options: InFlightOptions,
    semaphores: [Semaphore; KINDS.len()],
    window: Mutex<Window>,
    next_account_id: AtomicU64,
    stalls: Counter,
    stall_log_limiter: LogRateLimiter,
}

impl Budget {
    fn semaphore(&self, kind: Kind) -> &Semaphore {
        &self.semaphores[kind as usize]
    }

    /// The current limit for `kind`, across all accounts.
    fn limit(&self, kind: Kind) -> usize {
        let reserve = self.semaphore(kind).limit();
        if !MEMORY_KINDS.contains(&kind) {
            return reserve;
        }
        let others = MEMORY_KINDS.iter().filter(|other| **other != kind);
        let others = others.map(|other| self.semaphore(*other));
        let used_by_others: usize = others
            .map(|semaphore| semaphore.used().max(semaphore.limit()))
            .sum();
        let free = (self.options.bytes - 2 * self.headroom()).saturating_sub(used_by_others);
        reserve.max(free).min(self.options.max_bytes(kind))
    }

    fn free(&self, kind: Kind) -> usize {
        (self.limit(kind).max(1)).saturating_sub(self.semaphore(kind).used())
    }

    fn headroom(&self) -> usize {
        self.options.bytes / HEADROOM_DIVISOR
    }

    fn has_headroom(&self, kind: Kind) -> bool {
        self.semaphore(kind).used() < self.limit(kind) + self.headroom()
    }
}

impl InFlight {
    /// Creates a budget and registers its metrics.
    pub fn new(options: InFlightOptions, recorder: &SharedRecorder) -> InFlight {
        let semaphore =
            |kind| Semaphore::new(options.limits(kind), metrics::register_kind(recorder, kind));
        InFlight(Arc::new(Budget {
            stalls: metrics::register_stalls(recorder),
            stall_log_limiter: LogRateLimiter::default(),
            semaphores: KINDS.map(semaphore),
            window: Mutex::new(options.window()),
            next_account_id: AtomicU64::new(0),
            options,
        }))
    }

    /// Opens an account for a connection. Log messages identify it by `remote`.
    pub fn account(&self, remote: SocketAddr) -> Account {
        Account(Arc::new(AccountState {
            budget: Arc::clone(&self.0),
            id: self.0.next_account_id.fetch_add(1, Relaxed),
            remote,
            held: Default::default(),
            start_tags: Default::default(),
            progress: TransferProgress::default(),
        }))
    }

    /// Opens an account for in-process requests.
    pub fn local_account(&self) -> Account {
        self.account((Ipv4Addr::UNSPECIFIED, 0).into())
    }

    /// The size of the budget.
    pub fn bytes(&self) -> usize {
        self.0.options.bytes
    }
}

/// A budget of the default size that records no metrics.
impl Default for InFlight {
    fn default() -> Self {
        let recorder = SharedRecorder::new(::metrics::NoopRecorder);
        InFlight::new(InFlightOptions::default(), &recorder)
    }
}

/// Tracks what one connection has in flight. Cheap to clone.
#[derive(Clone)]
pub struct Account(Arc<AccountState>);

struct AccountState {
    budget: Arc<Budget>,
    id: u64,
    remote: SocketAddr,
    /// Total bytes of all permits held, by kind.
    held: [AtomicUsize; KINDS.len()],
    /// The fair-queuing start tags that this account uses when it next joins each kind's queue: one for small requests
    /// and one for large requests.
    start_tags: [[AtomicU64; 2]; KINDS.len()],
    progress: TransferProgress,
}

impl Account {
    /// The address of the client.
    pub fn remote(&self) -> SocketAddr {
        self.0.remote
    }

    /// Acquires a permit, waiting if necessary. Dropping the future removes the request from the queue. Fails with
    /// `TooManyRequests` if the queue makes no progress for too long.
    pub fn acquire(&self, kind: Kind, bytes: usize) -> Acquire {
        Acquire::new(self, kind, bytes)
    }

    /// Acquires a permit if one is available immediately.
    pub fn try_acquire(&self, kind: Kind, bytes: usize) -> Option<Permit> {
        self.semaphore(kind).try_acquire(self, kind, bytes)
    }

    /// Accounts for bytes that are already in memory, even if this exceeds the limit. Other requests then wait longer.
    pub fn charge(&self, kind: Kind, bytes: usize) -> Permit {
        let mut permit = Permit::counted(self, kind, 0);
        permit.resize(bytes);
        permit
    }

    /// Whether the account's usage of `kind` is small enough not to be counted against the budget.
    pub fn is_quiet(&self, kind: Kind) -> bool {
        self.held(kind).load(Relaxed) < self.semaphore(kind).step()
    }

    /// Whether the account would immediately be granted a permit of any size.
    pub fn has_capacity(&self, kind: Kind) -> bool {
        let free = self.0.budget.free(kind);
        if MEMORY_KINDS.contains(&kind) {
            self.held(kind).load(Relaxed) / FREE_FACTOR < free
        } else {
            free > 0
        }
    }

    /// Whether the account has used up its free allowance of `kind`, and the budget has no room to grant it more.
    pub fn is_full(&self, kind: Kind) -> bool {
        !self.is_quiet(kind) && !self.has_capacity(kind)
    }

    /// Whether more than a quarter of the budget is in use, in which case smaller buffers are used.
    pub fn is_under_pressure(&self) -> bool {
        self.memory_used() > self.0.budget.options.bytes / 4
    }

    /// Whether an optional buffer of this size keeps total usage within an eighth of the budget, which is well below
    /// the point at which other requests are affected.
    pub fn can_spare(&self, bytes: usize) -> bool {
        self.memory_used().saturating_add(bytes) <= self.0.budget.options.bytes / 8
    }

    fn memory_used(&self) -> usize {
        MEMORY_KINDS
            .iter()
            .map(|kind| self.semaphore(*kind).used())
            .sum()
    }

    /// The size of the next chunk of a large response. This is how much memory a stream holds if its client stops
    /// reading.
    pub fn chunk_bytes(&self) -> usize {
        if self.held(Kind::Response).load(Relaxed) > QUEUED_BYTES || self.is_under_pressure() {
            2 * SMALL_BYTES
        } else {
            CHUNK_BYTES
        }
    }

    /// The connection's progress counters.
    pub fn progress(&self) -> &TransferProgress {
        &self.0.progress
    }

    /// Whether a newly arrived request may be queued rather than shed. Requests from the connections that hold the most
    /// memory are shed first, and urgent requests are shed last.
    pub fn may_wait(&self, is_urgent: bool) -> bool {
        !self.is_full(Kind::Arrived) || is_urgent && self.0.budget.has_headroom(Kind::Arrived)
    }

    /// Whether the account may be sent a small response, or a response to a write, without a permit.
    pub fn may_respond(&self) -> bool {
        self.is_quiet(Kind::Response) || self.0.budget.has_headroom(Kind::Response)
    }

    /// Waits until there is room for a response, unless [`may_respond`](Self::may_respond) is true. Call this before
    /// starting work whose response cannot be delayed.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if the queue makes no progress for too long.
    pub async fn wait_for_capacity(&self) -> Result<()> {
        if self.may_respond() {
            Ok(())
        } else {
            Acquire::for_capacity(self, Kind::Response).await.map(drop)
        }
    }

    /// Records a request that was rejected immediately, because there was no room to queue it.
    pub fn record_rejection(&self, kind: Kind) {
        self.semaphore(kind).record_rejection(self, Duration::ZERO);
    }

    /// Waits until a proposal of `bytes` may be submitted to Raft. Hold the returned permit until the proposal
    /// completes.
    ///
    /// # Errors
    /// Returns `TooManyRequests` if Raft makes no progress for too long.
    pub async fn acquire_proposal_permit(
        &self,
        bytes: usize,
        is_urgent: bool,
    ) -> Result<ProposalPermit> {
        let kind = if is_urgent {
            Kind::UrgentProposal
        } else {
            Kind::Proposal
        };
        loop {
            let is_alone = self.semaphore(kind).used() == 0;
            let permit = self.acquire(kind, bytes + PROPOSAL_BYTES).await?;
            // Check for room for the response while holding the permit. Write responses can then exceed the budget by
            // no more than the responses to one full proposal window.
            if is_urgent || self.may_respond() {
                return Ok(ProposalPermit {
                    admitted_at: (!self.is_quiet(kind)).then(Instant::now),
                    is_alone,
                    permit,
                });
            }
            drop(permit);
            self.wait_for_capacity().await?;
        }
    }

    fn semaphore(&self, kind: Kind) -> &Semaphore {
        self.0.budget.semaphore(kind)
    }

    fn held(&self, kind: Kind) -> &AtomicUsize {
        &self.0.held[kind as usize]
    }
}

/// A permit for one in-flight Raft proposal.
pub struct ProposalPermit {
    permit: Permit,
    /// When the proposal was admitted, or `None` if it is not counted against the budget.
    admitted_at: Option<Instant>,
    /// Whether no other counted proposal was in flight when this one was admitted.
    is_alone: bool,
}

impl ProposalPermit {
    /// Whether the proposal fits within its client's free allowance. Such a proposal is not counted against the budget,
    /// and so does not make others wait.
    pub fn is_quiet(&self) -> bool {
        self.admitted_at.is_none()
    }

    /// Releases the permit once the proposal is applied. The proposal's latency is used to adjust the window size.
    pub fn applied(self) {
        let (Some(admitted_at), Kind::Proposal) = (self.admitted_at, self.permit.kind) else {
            return;
        };
        let account = &self.permit.account;
        // Skip this latency sample if another thread is currently recording one.
        let Some(mut window) = account.0.budget.window.try_lock() else {
            return;
        };
        let semaphore = account.semaphore(Kind::Proposal);
        window.record_sample(window::Sample {
            bytes: self.permit.bytes(),
            latency: admitted_at.elapsed(),
            was_alone: self.is_alone,
            has_waiters: semaphore.has_waiters(),
        });
        semaphore.set_limit(window.bytes());
    }
}

#[cfg(test)]
mod tests;
