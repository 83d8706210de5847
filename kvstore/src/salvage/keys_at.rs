//! Compares the keys of two copies of a store whose logs do not overlap.

use std::{
    collections::HashSet,
    hash::{DefaultHasher, Hasher},
};

use prost::Message;

use crate::{
    error::ApplyError, mvcc::KeyValueHash, pb::etcdserverpb::RangeRequest, reader::Reader,
};

/// Approximate number of bytes of keys and values that are read at a time.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS: i64 = 10_000;

/// Whether two copies had the same keys at a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAgreement {
    /// They had not.
    Differ,
    /// Their hashes are equal.
    Same,
    /// A compaction rules out hashes. The later copy has this many keys that have not changed since, and all of them match.
    SameUnchanged(usize),
}

/// What a database still knows about its keys at an earlier revision.
pub struct KeysAt {
    /// The HashKV result at that revision, unless it was compacted.
    hash: Option<KeyValueHash>,
    /// A hash of each current key-value record that has not changed since that revision.
    records: HashSet<u64>,
    /// The highest mod revision among these records.
    pub newest: i64,
}

impl KeysAt {
    /// Reads every key.
    pub fn read(reader: &Reader, revision: i64) -> Result<KeysAt, ApplyError> {
        let hash = match reader.hash_kv(revision) {
            Ok((hash, _)) => Some(hash),
            Err(ApplyError::Compacted) => None,
            Err(error) => return Err(error),
        };
        let mut request = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            limit: PAGE_KEYS,
            ..RangeRequest::default()
        };
        let mut records = HashSet::new();
        let mut newest = 0;
        loop {
            let page = reader.range_page_within(&request, PAGE_BYTES)?.kvs;
            let Some(last) = page.last() else {
                return Ok(KeysAt {
                    hash,
                    records,
                    newest,
                });
            };
            request.key = [&last.key[..], &[0]].concat().into();
            for record in page.iter().filter(|kv| kv.mod_revision <= revision) {
                let mut hasher = DefaultHasher::new();
                hasher.write(&record.encode_to_vec());
                records.insert(hasher.finish());
                newest = newest.max(record.mod_revision);
            }
        }
    }

    /// Compares a copy at its last revision with a later copy at that revision.
    pub fn compare(&self, later: &KeysAt) -> KeyAgreement {
        let hashes = self.hash.as_ref().zip(later.hash.as_ref());
        match hashes.filter(|(a, b)| a.compact_revision == b.compact_revision) {
            _ if !later.records.is_subset(&self.records) => KeyAgreement::Differ,
            Some((a, b)) if a.hash != b.hash => KeyAgreement::Differ,
            Some(_) => KeyAgreement::Same,
            None => KeyAgreement::SameUnchanged(later.records.len()),
        }
    }
}
