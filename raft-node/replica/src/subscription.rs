//! Subscriptions, which deliver applied commands to the application's own tasks.
//!
//! Invariants: a subscription receives every command after its start, in order, until it ends with a [`Gap`]. The apply
//! thread never waits for a subscriber.

use std::{
    fmt,
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use metrics::Gauge;
use parking_lot::Mutex;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::codec::{Codec, decode_all};

/// Maximum number of bytes queued for one subscription.
const MAX_BACKLOG_BYTES: usize = 16 << 20;
/// Per-command overhead that is counted in addition to the payload.
const COMMAND_OVERHEAD_BYTES: usize = 64;

/// A stream of the commands that a member applies. Create one with [`Replica::subscribe`](crate::Replica::subscribe).
#[must_use = "commands wait here until they are taken"]
pub struct Subscription<C> {
    items: UnboundedReceiver<Result<QueuedCommand, Gap>>,
    gap: Gap,
    command: PhantomData<fn() -> C>,
}

/// The reason why a [`Subscription`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Gap {
    /// The subscriber fell more than 16 MiB of commands behind.
    #[error("the subscription has fallen behind; read the state, and subscribe again")]
    FellBehind,
    /// The member received a snapshot instead of the next commands.
    #[error("a snapshot has replaced the state; read the state, and subscribe again")]
    Snapshot,
    /// The member has [shut down](crate::Replica::wait_for_shutdown).
    #[error("the replica has shut down")]
    Ended,
}

impl<C: Codec> Subscription<C> {
    /// Returns the next command and its log index. Once this has returned a `Gap` error, every later call returns the
    /// same error. This method is cancel safe.
    pub async fn next(&mut self) -> Result<(u64, C), Gap> {
        match self.items.recv().await {
            // Decoding should not fail, because the member has already decoded the same bytes.
            Some(Ok(queued)) => {
                return decode_all(&queued.command)
                    .map(|command| (queued.index, command))
                    .map_err(|_| Gap::FellBehind);
            }
            Some(Err(gap)) => self.gap = gap,
            None => {}
        }
        Err(self.gap)
    }
}

impl<C> fmt::Debug for Subscription<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("waiting", &self.items.len())
            .finish()
    }
}

/// A queued command, which counts against the subscription's limit until it is dropped.
struct QueuedCommand {
    index: u64,
    command: Bytes,
    backlog: Arc<Backlog>,
}

struct Backlog {
    bytes: AtomicUsize,
    total_bytes_gauge: Gauge,
}

impl Drop for QueuedCommand {
    fn drop(&mut self) {
        let bytes = self.command.len() + COMMAND_OVERHEAD_BYTES;
        self.backlog.bytes.fetch_sub(bytes, Relaxed);
        self.backlog.total_bytes_gauge.decrement(bytes as f64);
    }
}

struct Subscriber {
    items: UnboundedSender<Result<QueuedCommand, Gap>>,
    backlog: Arc<Backlog>,
}

/// A member's subscriptions, or `None` after shutdown.
pub(crate) struct Subscribers(Mutex<Option<Vec<Subscriber>>>);

impl Subscribers {
    pub(crate) fn new() -> Subscribers {
        Subscribers(Mutex::new(Some(Vec::new())))
    }

    pub(crate) fn subscribe<C>(&self, total_bytes_gauge: Gauge) -> Subscription<C> {
        // The channel is not really unbounded, because `publish` limits its size in bytes.
        let (sender, items) = unbounded_channel();
        if let Some(subscribers) = &mut *self.0.lock() {
            subscribers.retain(|subscriber| !subscriber.items.is_closed());
            let backlog = Arc::new(Backlog {
                bytes: 0.into(),
                total_bytes_gauge,
            });
            subscribers.push(Subscriber {
                items: sender,
                backlog,
            });
        }
        Subscription {
            items,
            gap: Gap::Ended,
            command: PhantomData,
        }
    }

    pub(crate) fn publish(&self, index: u64, command: &[u8]) {
        let mut subscribers = self.0.lock();
        let Some(subscribers) = subscribers
            .as_mut()
            .filter(|subscribers| !subscribers.is_empty())
        else {
            return;
        };
        // Copy the command, because a slice would keep its entire message buffer alive.
        let bytes = command.len() + COMMAND_OVERHEAD_BYTES;
        let command = Bytes::copy_from_slice(command);
        subscribers.retain(|Subscriber { items, backlog }| {
            if backlog.bytes.load(Relaxed) + bytes > MAX_BACKLOG_BYTES {
                let _ = items.send(Err(Gap::FellBehind));
                return false;
            }
            backlog.bytes.fetch_add(bytes, Relaxed);
            backlog.total_bytes_gauge.increment(bytes as f64);
            let command = command.clone();
            let backlog = backlog.clone();
            items
                .send(Ok(QueuedCommand {
                    index,
                    command,
                    backlog,
                }))
                .is_ok()
        });
    }

    /// Ends all current subscriptions because a snapshot has replaced the state.
    pub(crate) fn interrupt(&self) {
        for subscriber in self.0.lock().iter_mut().flat_map(std::mem::take) {
            let _ = subscriber.items.send(Err(Gap::Snapshot));
        }
    }

    pub(crate) fn close(&self) {
        self.0.lock().take();
    }
}
