//! Progress notifications (etcd's `progress_notify` and `RequestProgress`), which tell a client the current revision
//! even if its keys do not change.
//!
//! Invariant: a progress notification for revision R is queued after all events up to R for the watchers that it
//! covers.

use std::task::Waker;

use super::{
    notification::{Content, NO_WATCHER, Notification},
    registry::Registry,
};

impl Registry {
    /// Handles a progress request for all watchers on `stream`. The response is sent once revision `published` has been
    /// delivered, so that it is at least as recent as the request. As in etcd, there is no response if any watcher is
    /// unsynced or starts at a later revision.
    pub(super) fn request_progress(
        &mut self,
        stream: u32,
        published: i64,
        wakers: &mut Vec<Waker>,
    ) {
        let entry = &mut self.streams[stream as usize];
        if !entry.watchers.is_empty() && !entry.progress_requested {
            entry.progress_requested = true;
            self.progress_requests.push((published, stream));
            self.respond_to_progress_requests(wakers);
        }
    }

    /// Responds to the progress requests whose revision has been delivered.
    pub(super) fn respond_to_progress_requests(&mut self, wakers: &mut Vec<Waker>) {
        let delivered = self.head.as_ref().map_or(0, |head| head.delivered);
        let mut requests = std::mem::take(&mut self.progress_requests);
        requests.retain(|(published, stream)| {
            if *published > delivered {
                return true;
            }
            let entry = &self.streams[*stream as usize];
            let mut watchers = entry.watchers.values();
            if watchers.len() > 0
                && watchers.all(|key| self.watchers[*key as usize].is_synced_to(delivered))
            {
                entry.queue.push(progress(NO_WATCHER, delivered), wakers);
                for key in entry.watchers.values() {
                    self.watchers[*key as usize].resumes_from = delivered + 1;
                }
            }
            self.streams[*stream as usize].progress_requested = false;
            false
        });
        self.progress_requests = requests;
    }

    /// Queues a progress notification for each watcher on `stream` that enabled `progress_notify` and has received no
    /// events since the last call.
    pub(super) fn report_progress(&mut self, stream: u32, wakers: &mut Vec<Waker>) {
        let delivered = self.head.as_ref().map_or(0, |head| head.delivered);
        let entry = &self.streams[stream as usize];
        for (id, key) in &entry.watchers {
            let watcher = &mut self.watchers[*key as usize];
            if watcher.options.progress_notify
                && watcher.is_quiet
                && watcher.is_synced_to(delivered)
            {
                entry.queue.push(progress(*id, delivered), wakers);
                watcher.resumes_from = delivered + 1;
            }
            watcher.is_quiet = true;
        }
    }

    /// Queues a last progress notification for the synced watchers on `stream`. An application may not expect a response
    /// without events, so a watcher gets one only if it enabled `progress_notify` or could not resume otherwise.
    pub(super) fn report_final_progress(
        &self,
        stream: u32,
        compacted: i64,
        wakers: &mut Vec<Waker>,
    ) {
        let delivered = self.head.as_ref().map_or(0, |head| head.delivered);
        let entry = &self.streams[stream as usize];
        for (id, key) in &entry.watchers {
            let watcher = &self.watchers[*key as usize];
            let is_wanted = watcher.options.progress_notify || watcher.resumes_from < compacted;
            if is_wanted && watcher.is_synced_to(delivered) {
                entry.queue.push(progress(*id, delivered), wakers);
            }
        }
    }
}

fn progress(watch_id: i64, revision: i64) -> Notification {
    Notification::new(watch_id, revision, Content::Progress)
}
