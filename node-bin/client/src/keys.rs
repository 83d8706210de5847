//! Short forms of the most frequent requests for keys. [`Client::call`] takes all others.

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
};

pub use crate::range::{OPEN_END, prefix, prefix_end};
use crate::{Client, Lease, Result, Watch};

/// All of these fail as [`Client::call`] does.
impl Client {
    /// The calls for one key, which may be borrowed: `client.key(&name).get()`.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Key<'_> {
        Key {
            client: self,
            key: Bytes::copy_from_slice(key.as_ref()),
        }
    }

    /// Reads a key. The answer includes every write that has ended before.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>> {
        let request = RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.call(request).await?.kvs.pop())
    }

    /// Reads all keys with a prefix, in their order.
    pub async fn get_prefix(&self, begin: impl AsRef<[u8]>) -> Result<Vec<KeyValue>> {
        let (key, range_end) = prefix(begin.as_ref());
        let request = RangeRequest {
            key,
            range_end,
            ..Default::default()
        };
        Ok(self.call(request).await?.kvs)
    }

    /// Sets a key, and returns the new revision.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<i64> {
        let request = PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        };
        Ok(self
            .call(request)
            .await?
            .header
            .unwrap_or_default()
            .revision)
    }

    /// Deletes a key, and returns whether it existed.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool> {
        let request = DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.call(request).await?.deleted > 0)
    }

    /// Watches all keys with a prefix. The watch sees every change that begins after this has returned. Fails with
    /// the cause if the member refuses the watch.
    pub async fn watch_prefix(&self, begin: impl AsRef<[u8]>) -> Result<Watch> {
        let (key, range_end) = prefix(begin.as_ref());
        let request = WatchCreateRequest {
            key,
            range_end,
            ..Default::default()
        };
        Watch::start(self, request).await
    }
}

/// One key of a cluster. Its calls take borrowed values. [`Client::key`] creates it.
#[derive(Debug)]
#[must_use = "only its methods send requests"]
pub struct Key<'a> {
    client: &'a Client,
    key: Bytes,
}

/// All of these fail as [`Client::call`] does.
impl Key<'_> {
    /// As [`Client::get`].
    pub async fn get(&self) -> Result<Option<KeyValue>> {
        self.client.get(self.key.clone()).await
    }

    /// As [`Client::put`].
    pub async fn put(&self, value: impl AsRef<[u8]>) -> Result<i64> {
        self.client
            .put(self.key.clone(), value.as_ref().to_vec())
            .await
    }

    /// Sets the key until the lease ends, and returns the new revision.
    pub async fn put_with_lease(&self, value: impl AsRef<[u8]>, lease: &Lease) -> Result<i64> {
        let request = PutRequest {
            key: self.key.clone(),
            value: Bytes::copy_from_slice(value.as_ref()),
            lease: lease.id(),
            ..Default::default()
        };
        let header = self.client.call(request).await?.header;
        Ok(header.unwrap_or_default().revision)
    }

    /// As [`Client::delete`].
    pub async fn delete(&self) -> Result<bool> {
        self.client.delete(self.key.clone()).await
    }

    /// As [`Client::watch_prefix`], for this key only.
    pub async fn watch(&self) -> Result<Watch> {
        let request = WatchCreateRequest {
            key: self.key.clone(),
            ..Default::default()
        };
        Watch::start(self.client, request).await
    }
}
