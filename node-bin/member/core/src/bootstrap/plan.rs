//! The outcome of the startup decision, which tells startup where a member's first WAL comes from.

use kvstore::membership::Member;
use raft_node::wal::Metadata;

/// How a member gets its identity and its WAL. An existing WAL with entries is used under every plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BootPlan {
    /// Bootstrap or join a cluster according to the flags, as etcd does.
    FromFlags,
    /// Only use an existing WAL. Without one, startup fails with `BootError::Unlisted`.
    Restart,
    /// Like `Restart`, after a peer has confirmed that this member has moved to the advertised peer URLs.
    RestartMoved(Metadata),
    /// Bootstrap a cluster.
    Bootstrap {
        /// The initial members, in the syntax of `--initial-cluster`.
        members: String,
        /// The token from which the IDs are derived.
        token: String,
    },
    /// Join a cluster under these IDs, without initial entries. The members are the peers to connect to.
    Join(Metadata, Vec<Member>),
}
