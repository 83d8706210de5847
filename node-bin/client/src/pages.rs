//! Paginated listing, and the list-and-watch pattern built on it.
//!
//! Invariant: all pages of a list are read at the same revision, and the watch starts at the revision after that.

use kvstore_pb::{
    etcdserverpb::{RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
};

use crate::{Client, Result, Watch, range};

/// Page size that [`Client::list_and_watch`] uses, in keys.
const PAGE_SIZE: u32 = 1000;

/// A paginated list of the keys with a prefix, as of the revision of the first page. Created by [`Client::pages`].
#[derive(Debug)]
#[must_use = "only `next` reads keys"]
pub struct Pages {
    client: Client,
    /// The request for the next page.
    request: RangeRequest,
    has_more: bool,
}

impl Client {
    /// Lists the keys with a prefix in sorted order, `page_keys` at a time. A page size of 0 returns all keys in one
    /// page.
    pub fn pages(&self, prefix: impl AsRef<[u8]>, page_keys: u32) -> Pages {
        let (key, range_end) = range::prefix(prefix.as_ref());
        Pages {
            client: self.clone(),
            request: RangeRequest {
                key,
                range_end,
                limit: page_keys.into(),
                ..Default::default()
            },
            has_more: true,
        }
    }

    /// Lists all keys with a prefix, using pagination, and then watches them from the next revision. No change is
    /// missed or seen twice.
    ///
    /// An idle watch receives a progress notification (a response without events) at the server's
    /// `--watch-progress-notify-interval`, which defaults to 10 minutes. After a reconnect, the watch resumes from the
    /// last event or notification that it received, so compacting older revisions does not affect it.
    ///
    /// # Errors
    /// Same as [`Pages::next`] and [`watch_prefix`](Self::watch_prefix).
    pub async fn list_and_watch(&self, prefix: impl AsRef<[u8]>) -> Result<(Vec<KeyValue>, Watch)> {
        let (key, range_end) = range::prefix(prefix.as_ref());
        let mut pages = self.pages(prefix, PAGE_SIZE);
        let mut kvs = Vec::new();
        while let Some(page) = pages.next().await? {
            kvs.extend(page);
        }
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: pages.request.revision + 1,
            progress_notify: true,
            ..Default::default()
        };
        Ok((kvs, Watch::start(self, request).await?))
    }
}

impl Pages {
    /// Returns the next page, or `None` after the last one. Pages are never empty. This method is cancel-safe.
    ///
    /// # Errors
    /// Same as [`Client::call`]. After an error, the next call requests the same page again. If the list's revision
    /// [has been compacted](crate::Error::is_compacted), start a new list.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>> {
        if !self.has_more {
            return Ok(None);
        }
        let page = self.client.call(self.request.clone()).await?;
        if self.request.revision == 0 {
            self.request.revision = page.header.unwrap_or_default().revision;
        }
        self.has_more = page.more;
        let Some(last) = page.kvs.last() else {
            return Ok(None);
        };
        self.request.key = [&last.key[..], b"\0"].concat().into();
        Ok(Some(page.kvs))
    }
}
