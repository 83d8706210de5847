//! A member of the cluster.

use transport_core::MemberId;

/// A member of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member's ID.
    pub id: MemberId,
    /// The URLs at which other members can reach this member.
    pub peer_urls: Vec<String>,
    /// Whether the member is a learner (a non-voting member).
    pub is_learner: bool,
    /// The member's name; empty until it has published its attributes.
    pub name: String,
    /// The member's client URLs; empty until it has published its attributes.
    pub client_urls: Vec<String>,
}

impl Member {
    /// Returns whether the member has published its name or client URLs.
    pub(crate) fn has_published(&self) -> bool {
        !self.name.is_empty() || !self.client_urls.is_empty()
    }
}
