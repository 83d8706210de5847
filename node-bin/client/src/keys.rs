//! Short forms of the most frequent requests for keys. [`Client::call`] takes all others.

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest},
    mvccpb::KeyValue,
};

use crate::{Client, Result, Watch};

/// As the end of a range, it includes all further keys. As its begin, it is the first key.
pub const OPEN_END: &[u8] = b"\0";

/// The begin and the end of the range of all keys with this prefix.
pub fn prefix(prefix: &[u8]) -> (Bytes, Bytes) {
    let begin = if prefix.is_empty() { OPEN_END } else { prefix };
    (Bytes::copy_from_slice(begin), prefix_end(prefix))
}

/// The end of the keys that begin with `prefix`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let last = prefix.iter().rposition(|byte| *byte < 0xff);
    last.map_or(OPEN_END.into(), |last| {
        let mut end = prefix[..=last].to_vec();
        end[last] += 1;
        end.into()
    })
}

/// All of these fail as [`Client::call`] does.
impl Client {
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

    /// Watches all keys with a prefix. The watch sees every change that begins after this has returned.
    pub async fn watch_prefix(&self, begin: impl AsRef<[u8]>) -> Result<Watch> {
        let (key, range_end) = prefix(begin.as_ref());
        let request = WatchCreateRequest {
            key,
            range_end,
            ..Default::default()
        };
        let mut watch = Watch::new(self, request);
        watch.created().await?;
        Ok(watch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_ends_at_the_next_key_that_lacks_it() {
        assert_eq!(prefix(b"a/"), ("a/".into(), "a0".into()));
        assert_eq!(prefix(b""), ("\0".into(), "\0".into()));
        assert_eq!(prefix_end(b"a\xff"), "b");
        assert_eq!(prefix_end(b"\xff"), OPEN_END);
    }
}
