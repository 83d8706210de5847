//! Fatal errors, which make a node shut itself down.

use std::sync::Arc;

use crate::{Corruption, DurableLogError, SnapshotError, snap::SnapError};

/// The reason why a node cannot continue; see [`Node::failure`](crate::Node::failure).
///
/// ```
/// use raft_node::{FatalError, Node};
///
/// async fn advice(node: &Node<()>) -> &'static str {
///     match node.failure().await {
///         FatalError::LogLost(_) => "remove this member, and add a new one",
///         FatalError::Log(_) | FatalError::SnapshotFile(_) => "check the disk",
///         _ => "read the log",
///     }
/// }
/// ```
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FatalError {
    /// The WAL cannot be written, or one of its files has disappeared.
    #[error("raft-wal thread: {0}")]
    Log(#[source] Arc<DurableLogError>),
    /// Several `.snap` files in a row could not be written.
    #[error(transparent)]
    SnapshotFile(Arc<SnapError>),
    /// The state machine cannot install a snapshot.
    #[error("raft-apply thread: installing the snapshot at index {index}: {source}")]
    #[non_exhaustive]
    Install {
        /// The index of the snapshot.
        index: u64,
        /// The error returned by the state machine.
        source: Arc<SnapshotError>,
        /// The result of the state machine's [`install_damage`](crate::StateMachine::install_damage).
        damage: Option<Corruption>,
    },
    /// A message from another member proved that this member has lost entries or votes. Do not restart it.
    #[error("{0}")]
    LogLost(String),
    /// An entry or a snapshot violates an invariant of raft or of this crate.
    #[error("{0}")]
    Invalid(String),
    /// The node, the state machine or the transport has panicked.
    #[error("{place} panicked: {message}")]
    #[non_exhaustive]
    Panic {
        /// The thread or task that panicked.
        place: String,
        /// The panic message.
        message: String,
    },
    /// The application called [`Node::fail`](crate::Node::fail) with this kind of corruption and this reason.
    #[error("{1}")]
    Reported(Corruption, String),
}

impl From<DurableLogError> for FatalError {
    fn from(error: DurableLogError) -> Self {
        FatalError::Log(Arc::new(error))
    }
}
