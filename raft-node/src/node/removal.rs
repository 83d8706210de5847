//! The last steps of a member that learns of its removal from a peer.
//!
//! A peer can reject this member before it has applied its own removal. Tools look for the removal in the stored state,
//! and add the member again if it is missing there.

use std::time::Duration;

use tokio::time::timeout;

use super::Node;
use crate::messages::Event;

/// How long to wait for the leader's commit index. The leader sends it to a removed member only after its own fsync, so
/// another follower can know first.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the state machine to apply what is committed.
const APPLY_TIMEOUT: Duration = Duration::from_secs(5);

impl<R: Send + 'static> Node<R> {
    /// Applies the committed entries, which normally include this member's removal. Call this when a peer reports the
    /// removal, before stopping the node.
    #[doc(hidden)]
    pub async fn finish_removal(&self) {
        self.send_event(Event::Removed);
        let shared = &self.inner.shared;
        let is_applied = || (shared.is_removed)(shared.id);
        let until_applied = async {
            loop {
                let next = self.status().applied + 1;
                if is_applied() || self.wait_applied_in_background(next).await.is_err() {
                    break;
                }
            }
        };
        // A member that was down or partitioned during its removal never receives the entry.
        if self.status().leader.is_some() {
            let _ = timeout(COMMIT_TIMEOUT, until_applied).await;
        }
        if is_applied() {
            return;
        }
        let committed = self.status().committed;
        let applied = timeout(APPLY_TIMEOUT, self.wait_applied_in_background(committed)).await;
        if applied != Ok(Ok(())) {
            tracing::warn!(
                local_member_id = %shared.id,
                commit_index = committed,
                applied_index = self.status().applied,
                "this member was removed, and is stopping before it has applied all committed entries"
            );
        }
    }
}
