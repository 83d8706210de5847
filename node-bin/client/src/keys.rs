//! Convenience methods for the most common key-value requests. Use [`Client::call`] for everything else.

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
};

pub use crate::range::{OPEN_END, prefix, prefix_end};
use crate::{Client, Lease, Result, Watch};

/// These methods return the same errors as [`Client::call`].
impl Client {
    /// Returns a handle for operations on one key. The key can be passed by reference: `client.key(&name).get()`.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Key<'_> {
        Key {
            client: self,
            key: Bytes::copy_from_slice(key.as_ref()),
        }
    }

    /// Reads a key. The read is linearizable: it reflects every write that completed before it started.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>> {
        let request = RangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.call(request).await?.kvs.pop())
    }

    /// Reads all keys with a prefix, sorted by key.
    pub async fn get_prefix(&self, key_prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>> {
        let (key, range_end) = prefix(key_prefix.as_ref());
        let request = RangeRequest {
            key,
            range_end,
            ..Default::default()
        };
        Ok(self.call(request).await?.kvs)
    }

    /// Sets a key and returns the new revision.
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

    /// Deletes a key and returns whether it existed.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool> {
        let request = DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        };
        Ok(self.call(request).await?.deleted > 0)
    }

    /// Watches all keys with a prefix. The watch sees every change that starts after this method returns. If the member
    /// rejects the watch, this fails with the member's reason.
    pub async fn watch_prefix(&self, key_prefix: impl AsRef<[u8]>) -> Result<Watch> {
        let (key, range_end) = prefix(key_prefix.as_ref());
        let request = WatchCreateRequest {
            key,
            range_end,
            ..Default::default()
        };
        Watch::start(self, request).await
    }
}

/// A handle to one key, whose methods accept borrowed values. Created by [`Client::key`].
#[derive(Debug)]
#[must_use = "only its methods send requests"]
pub struct Key<'a> {
    client: &'a Client,
    key: Bytes,
}

/// These methods return the same errors as [`Client::call`].
impl Key<'_> {
    /// Reads the key. See [`Client::get`].
    pub async fn get(&self) -> Result<Option<KeyValue>> {
        self.client.get(self.key.clone()).await
    }

    /// Sets the key and returns the new revision. See [`Client::put`].
    pub async fn put(&self, value: impl AsRef<[u8]>) -> Result<i64> {
        self.client
            .put(self.key.clone(), value.as_ref().to_vec())
            .await
    }

    /// Sets the key, attaches it to a lease, and returns the new revision. The key is deleted when the lease expires or
    /// is revoked.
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

    /// Deletes the key and returns whether it existed. See [`Client::delete`].
    pub async fn delete(&self) -> Result<bool> {
        self.client.delete(self.key.clone()).await
    }

    /// Like [`Client::watch_prefix`], but watches only this key.
    pub async fn watch(&self) -> Result<Watch> {
        let request = WatchCreateRequest {
            key: self.key.clone(),
            ..Default::default()
        };
        Watch::start(self.client, request).await
    }
}
