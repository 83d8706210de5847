//! Cancels the watchers whose user has lost permission to read their keys.
//!
//! The store publishes a change of users or roles before any later revision. Delivery and catch-up therefore choose the
//! last revision to send first, and check the watchers afterwards.
//!
//! Invariant: a watcher gets no event from after a published auth change that denies its user access.

use std::task::Waker;

use bytes::Bytes;

use super::{
    WatchStream,
    interval_index::Interval,
    notification::Content,
    registry::{Registry, Stream},
};
use crate::auth::{Access, AuthStore, Identity};

/// The reason for canceling a watcher, as etcd words it when it rejects one.
pub(super) const PERMISSION_DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

impl WatchStream {
    /// Limits the stream's watchers to the keys that this user may read. While auth is enabled, a watcher that the user
    /// is no longer permitted to have is canceled with [`Content::Refused`]. An anonymous client has an empty name.
    pub fn set_user(&self, name: &[u8]) {
        let mut registry = self.hub.registry.lock();
        let user = &mut registry.streams[self.key as usize].user;
        if user.as_deref() != Some(name) {
            *user = Some(Bytes::copy_from_slice(name));
        }
    }
}

impl Registry {
    /// Whether the watchers have yet to be checked against this auth state.
    pub(super) fn needs_access_check(&self, auth: &AuthStore) -> bool {
        auth.enabled() && self.checked_auth_revision != Some(auth.revision())
    }

    /// Cancels the watchers that this auth state does not permit, unless they were checked against it already.
    pub(super) fn cancel_denied(
        &mut self,
        auth: &AuthStore,
        revision: i64,
        wakers: &mut Vec<Waker>,
    ) {
        let needs_check = self.needs_access_check(auth);
        self.checked_auth_revision = auth.enabled().then(|| auth.revision());
        if !needs_check {
            return;
        }
        let denied = self.watchers.iter().filter(|(_, watcher)| {
            let interval = &self.groups[watcher.group as usize].interval;
            !self.streams[watcher.stream as usize].may_watch(auth, interval)
        });
        let denied: Vec<_> = denied
            .map(|(key, watcher)| (key as u32, watcher.id, watcher.stream))
            .collect();
        for (key, id, stream) in denied {
            self.remove(key);
            let content = Content::Refused(PERMISSION_DENIED.into());
            self.streams[stream as usize].notify_canceled(id, revision, content, wakers);
        }
    }
}

impl Stream {
    /// Checks by the user's name, so that neither an expired token nor an unrelated auth change ends a watch.
    pub(super) fn may_watch(&self, auth: &AuthStore, interval: &Interval) -> bool {
        let Some(name) = self.user.as_ref().filter(|_| auth.enabled()) else {
            return true;
        };
        let user = Identity {
            username: name.clone(),
            auth_revision: auth.revision(),
        };
        let (key, range_end) = interval.to_range();
        auth.check_range(&user, Access::Read, &key, &range_end)
            .is_ok()
    }
}
