//! Tracks the committed states of a database and their readers. A *state* is the version of the database that one
//! commit produced.
//!
//! Invariant: a reader is registered before the writer begins its next transaction, so no page that it reads is reused.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    BUCKET_HEADER_SIZE, BoltError, corrupt_page,
    node::{Element, Kind},
    page::Page,
    tree::Root,
    u64_at,
};

/// The version of the database that one transaction committed.
#[derive(Debug)]
pub(super) struct State {
    pub txid: u64,
    /// Root page of the bucket list.
    pub bucket_list: u64,
    /// Length of the file in pages when the state was committed. Unused pages at the end may have been truncated since.
    pub high_water: u64,
    /// The buckets, sorted by name.
    pub buckets: Vec<Bucket>,
}

/// A bucket's entry in the bucket list.
#[derive(Clone, Debug)]
pub(super) struct Bucket {
    pub name: Bytes,
    /// bbolt's per-bucket sequence counter. etcd does not use it.
    pub sequence: u64,
    pub root: Root,
}

impl State {
    /// Returns the root of a bucket.
    pub(crate) fn root(&self, name: &[u8]) -> Option<&Root> {
        let search_result = self.buckets.binary_search_by(|b| b.name[..].cmp(name));
        search_result.ok().map(|index| &self.buckets[index].root)
    }
}

impl Bucket {
    /// Parses a row of the bucket list. `page_id` is the page containing the row, and is used in error messages.
    pub(crate) fn parse(page_id: u64, name: Bytes, value: Bytes) -> Result<Bucket, BoltError> {
        let (Some(root), Some(sequence)) = (u64_at(&value, 0), u64_at(&value, 8)) else {
            return Err(corrupt_page(page_id, "a bucket has no root page"));
        };
        let root = match root {
            0 => Root::Inline(Page::inline(page_id, value.slice(BUCKET_HEADER_SIZE..))?),
            page => Root::Tree(page),
        };
        Ok(Bucket {
            name,
            sequence,
            root,
        })
    }

    /// Returns the value of the bucket's row in the list.
    pub(crate) fn value(&self) -> Vec<u8> {
        let (root, inline_page) = match &self.root {
            Root::Inline(page) => (0, page.used_bytes()),
            Root::Tree(page) => (*page, &[][..]),
        };
        let mut value = Vec::with_capacity(BUCKET_HEADER_SIZE + inline_page.len());
        value.extend(root.to_le_bytes());
        value.extend(self.sequence.to_le_bytes());
        value.extend(inline_page);
        value
    }

    /// Returns the bucket's row in the list. `value` is [`Self::value`].
    pub(crate) fn element<'a>(&'a self, value: &'a [u8]) -> Element<'a> {
        Element {
            key: &self.name,
            value,
            kind: Kind::Bucket,
        }
    }
}

/// Tracks the most recently committed `State`, and how many readers each `State` has.
#[derive(Debug)]
pub(super) struct Readers(Mutex<ReadersInner>);

#[derive(Debug)]
struct ReadersInner {
    newest: Arc<State>,
    /// Number of readers of each state, keyed by transaction ID.
    live: BTreeMap<u64, usize>,
}

impl Readers {
    pub(crate) fn new(newest: State) -> Readers {
        Readers(Mutex::new(ReadersInner {
            newest: Arc::new(newest),
            live: BTreeMap::new(),
        }))
    }

    /// Returns the newest state and registers a reader for it. Call [`Readers::unregister`] to unregister.
    pub(crate) fn register(&self) -> Arc<State> {
        let mut inner = self.0.lock();
        let newest = inner.newest.clone();
        *inner.live.entry(newest.txid).or_default() += 1;
        newest
    }

    pub(crate) fn unregister(&self, txid: u64) {
        let mut inner = self.0.lock();
        if let Some(readers) = inner.live.get_mut(&txid) {
            *readers -= 1;
            if *readers == 0 {
                inner.live.remove(&txid);
            }
        }
    }

    /// Returns the newest state and the transaction IDs of all states that have readers.
    pub(crate) fn current(&self) -> (Arc<State>, BTreeSet<u64>) {
        let inner = self.0.lock();
        let live = inner.live.keys().copied().collect();
        (inner.newest.clone(), live)
    }

    pub(crate) fn publish(&self, newest: State) {
        self.0.lock().newest = Arc::new(newest);
    }
}
