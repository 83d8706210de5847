//! Pagination and list-and-watch: lists that are read in pages, and the watch that follows a list.
//!
//! Invariant: all pages of a list are from one revision, and its watch begins with the next one.

use kvstore_pb::{
    etcdserverpb::{RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
};

use crate::{Client, Result, Watch, range};

/// Keys in a page of [`Client::list_and_watch`].
const PAGE_KEYS: u32 = 1000;

/// The keys with a prefix, as they were when the first page was read. [`Client::pages`] creates it.
#[derive(Debug)]
#[must_use = "only `next` reads keys"]
pub struct Pages {
    client: Client,
    /// The request for the next page.
    request: RangeRequest,
    has_more: bool,
}

impl Client {
    /// Lists the keys with a prefix in their order, `page_keys` at a time. 0 means all at once.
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

    /// Reads all keys with a prefix, in pages, and watches them from the next revision. No change is missed or seen twice.
    ///
    /// An idle watch gets a response without events at the server's `--watch-progress-notify-interval`, 10 minutes by
    /// default. It resumes from there, so only a compaction of a later revision can make it fail.
    ///
    /// # Errors
    /// As [`Pages::next`] and [`watch_prefix`](Self::watch_prefix).
    pub async fn list_and_watch(&self, prefix: impl AsRef<[u8]>) -> Result<(Vec<KeyValue>, Watch)> {
        let (key, range_end) = range::prefix(prefix.as_ref());
        let (mut pages, mut all) = (self.pages(prefix, PAGE_KEYS), Vec::new());
        while let Some(page) = pages.next().await? {
            all.extend(page);
        }
        let request = WatchCreateRequest {
            key,
            range_end,
            start_revision: pages.request.revision + 1,
            progress_notify: true,
            ..Default::default()
        };
        Ok((all, Watch::start(self, request).await?))
    }
}

impl Pages {
    /// The next page, which is never empty; `None` after the last one. Cancel-safe.
    ///
    /// # Errors
    /// As [`Client::call`]; the next call asks for the same page. If the list's revision
    /// [is compacted](crate::Error::is_compacted), begin a new list.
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
