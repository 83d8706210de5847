//! Lists the open watchers with their clients, so that reporting on them needs no state per watcher.

use std::net::IpAddr;

use parking_lot::MutexGuard;

use super::{WatchHub, WatchStream, interval_index::Interval};

/// Number of watchers that are visited before other threads get the registry's lock.
const WATCHERS_PER_LOCK: usize = 256;

impl WatchStream {
    /// Names the stream's client for [`WatchHub::for_each_watcher`].
    #[doc(hidden)]
    pub fn set_client(&self, address: IpAddr, user: &[u8]) {
        let mut registry = self.hub.registry.lock();
        let client = &mut registry.streams[self.key as usize].client;
        if client
            .as_ref()
            .is_none_or(|current| (current.0, &*current.1) != (address, user))
        {
            *client = Some((address, user.into()));
        }
    }
}

impl WatchHub {
    /// Calls `visit` with the client address, user and first key of each watcher whose stream has a named client.
    /// Watchers that are created or canceled in the meantime may be missed. `visit` must return quickly, because it
    /// delays events.
    #[doc(hidden)]
    pub fn for_each_watcher(&self, mut visit: impl FnMut(IpAddr, &[u8], &[u8])) {
        let mut registry = self.inner.registry.lock();
        for key in 0..registry.watchers.capacity() {
            if key.is_multiple_of(WATCHERS_PER_LOCK) {
                MutexGuard::bump(&mut registry);
            }
            if let Some(watcher) = registry.watchers.get(key)
                && let Some((address, user)) = &registry.streams[watcher.stream as usize].client
            {
                let (Interval::One(first) | Interval::Range(first, _)) =
                    &registry.groups[watcher.group as usize].interval;
                visit(*address, user, first);
            }
        }
    }
}
