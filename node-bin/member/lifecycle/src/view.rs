//! The cluster as its members describe it on their client ports.

use kvstore::membership::Member;
use transport_core::MemberId;

/// Why a request to another member failed. Authentication failures sort last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RpcError {
    pub is_auth_failure: bool,
    pub message: String,
}

/// The status of another member.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberStatus {
    pub id: MemberId,
    /// The client URL at which it responded.
    pub url: String,
    /// Its current leader, or 0 if it has none.
    pub leader: MemberId,
    pub is_learner: bool,
    pub database_bytes: u64,
    /// Whether it reports a local fault.
    pub has_fault: bool,
}

/// The state of the cluster according to the other members.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterView {
    pub members: Vec<Member>,
    /// Whether the member list was confirmed by a linearizable read.
    pub is_current: bool,
    pub statuses: Vec<MemberStatus>,
    /// The error from a failed request, if there was one.
    pub error: Option<RpcError>,
}

/// Whether a member has ever started. This checks for client URLs rather than for a name, because initial members have
/// a name before they start.
pub(super) fn has_started(member: &Member) -> bool {
    !member.client_urls.is_empty()
}
