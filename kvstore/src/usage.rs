//! Reports which keys fill the database, for `etcdctl du` and `etcdutl du`.
//!
//! Invariants:
//! - Every stored version is counted once, as either live or history, and in exactly one group.
//! - The reported groups are exactly the largest ones, although memory use does not depend on the number of groups.
//! - An idle store and its snapshot have the same report.

use std::path::Path;

use bytes::Bytes;

use crate::{
    cancellation::Pace,
    error::ApplyError,
    grouping::{GROUP_BYTES_MAX, group_below},
    mvcc::{keyspace::Keyspace, sizes::each_key},
    offline::{OfflineError, open_keyspace},
    pb::{
        etcdserverpb::ResponseHeader,
        nodebinpb::{NamedSizes, Sizes, SpaceResponse},
    },
    reader::Reader,
};

/// Maximum number of groups in a report.
pub const GROUPS_MAX: usize = 1000;
/// Maximum length of a prefix whose groups are reported under their full names.
pub const PREFIX_BYTES_MAX: usize = 1024;
/// Names are truncated to this length. No group's name reaches it.
pub const NAME_BYTES_MAX: usize = PREFIX_BYTES_MAX + GROUP_BYTES_MAX + 1;
/// Number of individual keys in a report.
const KEYS: usize = 5;

/// Reports on the keys under `prefix`, with at most `groups` groups. Reads no rows.
///
/// # Errors
/// Returns `Interrupted` if the read is cancelled.
pub fn of_store(
    reader: &Reader,
    prefix: &[u8],
    groups: usize,
) -> Result<SpaceResponse, ApplyError> {
    Ok(SpaceResponse {
        database_bytes: reader.size(),
        ..report(&reader.keyspace(), prefix, groups, &reader.cancellation)?
    })
}

/// Like [`of_store`], for a snapshot or the database of a stopped member. Does not modify the file.
pub fn of_file(path: &Path, prefix: &[u8], groups: usize) -> Result<SpaceResponse, OfflineError> {
    let (keyspace, database_bytes) = open_keyspace(path)?;
    // This cannot fail, because nothing cancels the read or compacts the index.
    let report = report(&keyspace, prefix, groups, &Pace::default());
    Ok(SpaceResponse {
        database_bytes,
        ..report.map_err(OfflineError::Hash)?
    })
}

fn report(
    keyspace: &Keyspace,
    prefix: &[u8],
    groups: usize,
    cancellation: &Pace,
) -> Result<SpaceResponse, ApplyError> {
    let pinned = keyspace.view(0);
    let (mut total, mut keys) = (Sizes::default(), Largest::new(KEYS));
    let mut groups = Groups {
        name: Vec::new(),
        open: Vec::new(),
        closed: Largest::new(groups.min(GROUPS_MAX)),
    };
    each_key(
        &keyspace.index,
        (prefix, pinned.current),
        cancellation,
        |key, sizes| {
            total += sizes;
            keys.offer(key, sizes);
            groups.add(key, group_below(key, prefix.len()).len(), sizes);
        },
    )?;
    groups.close_except(b"");
    Ok(SpaceResponse {
        header: Some(ResponseHeader {
            revision: pinned.current,
            ..ResponseHeader::default()
        }),
        total: Some(total),
        groups: groups.closed.into_sorted(),
        keys: keys.into_sorted(),
        ..SpaceResponse::default()
    })
}

/// Sums keys by group. Keys arrive in order, so a group is complete as soon as a key no longer starts with its name.
/// Several groups can be open, because `/a/b/` lies between the keys `/a/a` and `/a/c` of the group `/a/`.
struct Groups {
    /// The name of each open group is a prefix of this.
    name: Vec<u8>,
    /// The name length and the sum of each open group, in ascending order of length.
    open: Vec<(usize, Sizes)>,
    closed: Largest,
}

impl Groups {
    fn add(&mut self, key: &[u8], name_len: usize, sizes: Sizes) {
        self.close_except(key);
        match self.open.binary_search_by_key(&name_len, |(len, _)| *len) {
            Ok(at) => self.open[at].1 += sizes,
            Err(at) => {
                if at == self.open.len() {
                    key[..name_len].clone_into(&mut self.name);
                }
                self.open.insert(at, (name_len, sizes));
            }
        }
    }

    /// Closes the groups whose names are not prefixes of `key`.
    fn close_except(&mut self, key: &[u8]) {
        while let Some((len, sizes)) = self
            .open
            .pop_if(|(len, _)| !key.starts_with(&self.name[..*len]))
        {
            self.closed.offer(&self.name[..len], sizes);
        }
    }
}

/// Keeps the largest of the items that it is offered. Of two equally large items, the earlier one wins.
struct Largest {
    limit: usize,
    /// In descending order.
    items: Vec<(Bytes, Sizes)>,
}

impl Largest {
    fn new(limit: usize) -> Largest {
        Largest {
            limit,
            items: Vec::new(),
        }
    }

    fn offer(&mut self, name: &[u8], sizes: Sizes) {
        let rank = self
            .items
            .partition_point(|(_, kept)| kept.bytes() >= sizes.bytes());
        if rank < self.limit {
            let name = Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES_MAX)]);
            self.items.truncate(self.limit - 1);
            self.items.insert(rank, (name, sizes));
        }
    }

    fn into_sorted(self) -> Vec<NamedSizes> {
        let named = |(name, sizes)| NamedSizes {
            name,
            sizes: Some(sizes),
        };
        self.items.into_iter().map(named).collect()
    }
}
