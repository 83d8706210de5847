//! The outcome of the startup decision, which tells startup where a member's first WAL comes from.

use kvstore::membership::Member;
use node_config::{Config, healing::FirstStart};
use raft_node::wal::Metadata;
use transport_core::MemberId;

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

impl BootPlan {
    /// Returns the plan that a configuration implies by itself.
    pub fn from_config(config: &Config) -> BootPlan {
        match config
            .healing
            .as_ref()
            .map(|healing| (&healing.first_start, healing.joins_as))
        {
            None | Some((FirstStart::FromFlags, _)) => BootPlan::FromFlags,
            Some((FirstStart::Join(cluster_id, members), Some(id))) => {
                let ids = Metadata {
                    node_id: MemberId(id),
                    cluster_id: *cluster_id,
                };
                BootPlan::Join(ids, members.clone())
            }
            Some(_) => BootPlan::Restart,
        }
    }
}
