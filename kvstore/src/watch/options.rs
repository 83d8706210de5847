//! The options of a watcher.

use crate::{
    mvcc::EventKind,
    pb::etcdserverpb::{WatchCreateRequest, watch_create_request::FilterType},
};

/// The options that the client requested for a watcher.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    pub fragment: bool,
    pub progress_notify: bool,
}

impl Options {
    /// Returns whether both filter out the same kinds of events.
    pub(super) fn has_same_filters(self, other: Options) -> bool {
        self.no_put == other.no_put && self.no_delete == other.no_delete
    }

    pub(super) fn new(request: &WatchCreateRequest) -> Self {
        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        Options {
            no_put: has_filter(FilterType::Noput),
            no_delete: has_filter(FilterType::Nodelete),
            prev_kv: request.prev_kv,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
        }
    }

    /// Returns whether events of this kind are sent.
    pub(super) fn wants(self, kind: EventKind) -> bool {
        match kind {
            EventKind::Put => !self.no_put,
            EventKind::Delete => !self.no_delete,
        }
    }
}
