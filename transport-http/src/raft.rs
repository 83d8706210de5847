//! The [`Raft`] trait, through which the transport delivers messages and reports failures.

use std::{
    any::Any,
    collections::BTreeSet,
    future::Future,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use futures_util::FutureExt;
use parking_lot::RwLock;
use tokio::sync::SetOnce;
use transport_core::{MemberId, raftpb::Message};

use crate::error::CriticalError;

/// Callbacks from the transport into your Raft implementation. [`RaftEvents`](crate::RaftEvents) is a simpler
/// alternative to implementing this trait.
///
/// If one of these methods panics, the panic is logged and the message is treated as rejected. The transport keeps
/// running.
///
/// etcd: server/etcdserver/api/rafthttp/transport.go, `Raft`.
///
/// ```
/// use transport_http::{MemberId, Message, ProcessError, Raft, SnapshotStatus};
///
/// /// Prints what a raft node would be given.
/// struct Printer;
///
/// impl Raft for Printer {
///     async fn process(&self, message: Message) -> Result<(), ProcessError> {
///         println!("step {message:?}");
///         Ok(())
///     }
///
///     fn is_id_removed(&self, _: MemberId) -> bool {
///         false
///     }
///
///     fn report_unreachable(&self, id: MemberId) {
///         println!("probe {id}");
///     }
///
///     fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
///         println!("the snapshot to {id} has ended: {status:?}");
///     }
/// }
/// ```
pub trait Raft: Send + Sync + 'static {
    /// Delivers one received message. May wait in order to apply backpressure. Return `Ok` for a message that Raft
    /// accepts but ignores.
    fn process(&self, message: Message) -> impl Future<Output = Result<(), ProcessError>> + Send;

    /// Tries to deliver a received message without waiting. If this method hands the message back, the transport
    /// delivers it through [`process`](Raft::process) instead. The default implementation hands every message back.
    ///
    /// The task that reads the peer's stream calls this, so it must not block. It is called only when all earlier
    /// messages from the peer have been processed, and never for proposals.
    fn try_process(&self, message: Message) -> TryProcess {
        TryProcess::Busy(message)
    }

    /// Whether this implementation accepts [wrapped](Message::is_wrapped) messages. Called once, when the transport
    /// starts.
    ///
    /// Return true for raft-rs if you convert received messages with `try_into` or [`Message::into_raft_rs_bytes`].
    /// Otherwise peers drop and log any message that has an entry context, a priority or a snapshot request.
    fn takes_wrapped(&self) -> bool {
        false
    }

    /// Whether the member has been removed from the cluster. If so, its stream requests are rejected with 410.
    fn is_id_removed(&self, id: MemberId) -> bool;

    /// Reports that messages to the member were lost. Must not block.
    fn report_unreachable(&self, id: MemberId);

    /// Reports that a previously connected member has closed its streams and refuses connections on all its URLs. Its
    /// process has probably exited, but a firewall can have the same effect, so this is only a hint. It is repeated
    /// after each refused dial. Must not block. The default implementation does nothing.
    fn report_refused(&self, id: MemberId) {
        let _ = id;
    }

    /// Reports the outcome of a snapshot sent to the member. Must not block.
    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus);
}

/// The result of [`Raft::try_process`].
#[derive(Debug)]
pub enum TryProcess {
    /// The message was accepted or rejected.
    Done(Result<(), ProcessError>),
    /// Processing the message would have to wait.
    Busy(Message),
}

/// The outcome of sending a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotStatus {
    /// The receiver has stored the snapshot, and its Raft has accepted the message.
    Finish,
    /// The snapshot must be sent again.
    Failure,
}

/// The reason why a received message was rejected.
///
/// If the message arrived in a POST, the response has status 500. It is never 403, because an etcd member that receives
/// 403 assumes it has been removed and stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProcessError {
    /// The sender was removed from the cluster.
    #[error("sender {0} was removed from the cluster")]
    Removed(MemberId),
    /// The message is addressed to another member.
    #[error("message is addressed to member {0}")]
    NotForUs(MemberId),
    /// Raft is stopped or stopping.
    #[error("raft is stopped")]
    Stopped,
    /// Rejected for another reason.
    #[error("{0}")]
    Dropped(String),
}

/// The non-blocking [`Raft`] callbacks as a trait object, so that only the tasks that deliver messages are generic.
///
/// Invariant: none of these methods blocks or panics.
pub(crate) trait RaftCallbacks: Send + Sync {
    /// Calls [`Raft::try_process`] for each message in turn. Stops at the first message that Raft hands back, and
    /// returns it. The errors for rejected messages are passed to `on_rejected`.
    fn try_process_all(
        &self,
        messages: &mut dyn Iterator<Item = Message>,
        on_rejected: &dyn Fn(&ProcessError),
    ) -> Option<Message>;
    fn takes_wrapped(&self) -> bool;
    fn report_unreachable(&self, id: MemberId);
    fn report_refused(&self, id: MemberId);
    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus);
    fn report_critical(&self, error: CriticalError);
}

/// Holds the application's [`Raft`] and the first critical error. All calls into Raft go through this type.
///
/// It catches panics, which would otherwise kill the calling task and stop a peer's traffic.
pub(crate) struct RaftHandle<R> {
    raft: Arc<R>,
    pub(crate) critical_error: Arc<SetOnce<CriticalError>>,
    /// The IDs that have been passed to [`remove_member`](crate::Transport::remove_member).
    pub(crate) removed: RwLock<BTreeSet<MemberId>>,
}

impl<R: Raft> RaftHandle<R> {
    pub(crate) fn new(raft: Arc<R>) -> Self {
        RaftHandle {
            raft,
            critical_error: Arc::default(),
            removed: RwLock::default(),
        }
    }

    /// Calls [`Raft::process`], converting a panic into an error.
    pub(crate) async fn process(&self, message: Message) -> Result<(), ProcessError> {
        let from = MemberId(message.from);
        if self.removed.read().contains(&from) {
            return Err(ProcessError::Removed(from));
        }
        let processing = AssertUnwindSafe(async { self.raft.process(message).await });
        processing.catch_unwind().await.map_err(panic_to_error)?
    }

    /// Calls [`Raft::is_id_removed`]. Returns false on panic, because a wrong `true` would permanently stop an etcd
    /// member.
    pub(crate) fn is_id_removed(&self, id: MemberId) -> bool {
        let is_listed = self.removed.read().contains(&id);
        is_listed || catch_panic(|| self.raft.is_id_removed(id)).unwrap_or(false)
    }
}

impl<R: Raft> RaftCallbacks for RaftHandle<R> {
    fn try_process_all(
        &self,
        messages: &mut dyn Iterator<Item = Message>,
        on_rejected: &dyn Fn(&ProcessError),
    ) -> Option<Message> {
        loop {
            // Use one panic guard for the whole batch, because moving each message through a guard would copy it.
            let result = catch_panic(|| {
                for message in &mut *messages {
                    match self.raft.try_process(message) {
                        TryProcess::Done(Ok(())) => {}
                        TryProcess::Done(Err(error)) => on_rejected(&error),
                        TryProcess::Busy(unprocessed) => return Some(unprocessed),
                    }
                }
                None
            });
            match result {
                Ok(unprocessed) => return unprocessed,
                // A panic loses only the current message. The loop continues with the remaining ones.
                Err(error) => on_rejected(&error),
            }
        }
    }

    fn takes_wrapped(&self) -> bool {
        catch_panic(|| self.raft.takes_wrapped()).unwrap_or(false)
    }

    fn report_unreachable(&self, id: MemberId) {
        // `catch_panic` logs the panic, and no caller needs the error.
        let _ = catch_panic(|| self.raft.report_unreachable(id));
    }

    fn report_refused(&self, id: MemberId) {
        let _ = catch_panic(|| self.raft.report_refused(id));
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        let _ = catch_panic(|| self.raft.report_snapshot(id, status));
    }

    fn report_critical(&self, error: CriticalError) {
        if self.critical_error.set(error.clone()).is_ok() {
            tracing::error!(error = %error, "the local member must stop");
        }
    }
}

/// Turns a panic in `call` into an error. This is safe because Raft and the transport share no mutable state.
fn catch_panic<T>(call: impl FnOnce() -> T) -> Result<T, ProcessError> {
    catch_unwind(AssertUnwindSafe(call)).map_err(panic_to_error)
}

#[cold]
fn panic_to_error(panic: Box<dyn Any + Send>) -> ProcessError {
    let text = match panic.downcast_ref::<String>() {
        Some(text) => text,
        None => panic
            .downcast_ref::<&str>()
            .copied()
            .unwrap_or("unknown panic value"),
    };
    tracing::error!(
        panic = text,
        "the Raft implementation panicked when the transport called it"
    );
    ProcessError::Dropped(format!("raft panicked: {text}"))
}
