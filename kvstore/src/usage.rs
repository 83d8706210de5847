//! Reports which keys fill the database, for `etcdctl du` and `etcdutl du`.
//!
//! Invariants:
//! - Every stored version is counted once, as either live or history, and in exactly one group.
//! - The reported groups are exactly the largest ones. A running store finds them in bounded memory.
//! - An idle store and its snapshot have the same report.

use std::path::Path;

use bytes::Bytes;

use crate::{
    error::ApplyError,
    grouping::{GROUP_BYTES_MAX, group_below},
    mvcc::sizes::each_key,
    offline::{
        OfflineError,
        sizes::{SizesByName, measure},
    },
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
    let keyspace = reader.keyspace();
    let pinned = keyspace.view(0);
    let (mut report, mut open) = (Report::new(groups), OpenGroups::default());
    each_key(
        &keyspace.index,
        (prefix, pinned.current),
        &reader.cancellation,
        |key, sizes| {
            report.add_key(key, sizes);
            open.close_except(key, &mut report.groups);
            open.add(group_below(key, prefix.len()), sizes);
        },
    )?;
    open.close_except(b"", &mut report.groups);
    Ok(report.finish(pinned.current, reader.size()))
}

/// Like [`of_store`], for a snapshot or the database of a stopped member. Does not modify the file. Keeps the names of
/// all matching keys in memory.
pub fn of_file(path: &Path, prefix: &[u8], groups: usize) -> Result<SpaceResponse, OfflineError> {
    let file = measure(path, prefix)?;
    let (mut report, mut sums) = (Report::new(groups), SizesByName::default());
    for (key, sizes) in file.keys.iter() {
        report.add_key(key, sizes);
        *sums.entry(group_below(key, prefix.len())) += sizes;
    }
    for (name, sizes) in sums.iter() {
        report.groups.offer(name, sizes);
    }
    Ok(report.finish(file.revision, file.database_bytes))
}

struct Report {
    total: Sizes,
    groups: Largest,
    keys: Largest,
}

impl Report {
    fn new(groups: usize) -> Report {
        Report {
            total: Sizes::default(),
            groups: Largest::new(groups.min(GROUPS_MAX)),
            keys: Largest::new(KEYS),
        }
    }

    fn add_key(&mut self, key: &[u8], sizes: Sizes) {
        self.total += sizes;
        self.keys.offer(key, sizes);
    }

    fn finish(self, revision: i64, database_bytes: u64) -> SpaceResponse {
        SpaceResponse {
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            database_bytes,
            quota_bytes: 0,
            total: Some(self.total),
            groups: self.groups.into_sorted(),
            keys: self.keys.into_sorted(),
        }
    }
}

/// Sums keys by group. Keys arrive in order, so a group is complete as soon as a key no longer starts with its name.
/// Several groups can be open, because `/a/b/` lies between the keys `/a/a` and `/a/c` of the group `/a/`.
#[derive(Default)]
struct OpenGroups {
    /// The name of each open group is a prefix of this.
    name: Vec<u8>,
    /// The name length and the sum of each open group, in ascending order of length.
    open: Vec<(usize, Sizes)>,
}

impl OpenGroups {
    fn add(&mut self, name: &[u8], sizes: Sizes) {
        match self.open.binary_search_by_key(&name.len(), |(len, _)| *len) {
            Ok(at) => self.open[at].1 += sizes,
            Err(at) => {
                if at == self.open.len() {
                    name.clone_into(&mut self.name);
                }
                self.open.insert(at, (name.len(), sizes));
            }
        }
    }

    /// Closes the groups whose names are not prefixes of `key`.
    fn close_except(&mut self, key: &[u8], closed: &mut Largest) {
        while let Some((len, sizes)) = self
            .open
            .pop_if(|(len, _)| !key.starts_with(&self.name[..*len]))
        {
            closed.offer(&self.name[..len], sizes);
        }
    }
}

/// Keeps the largest of the items that it is offered. Ties are ordered by name.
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
        let precedes =
            |(other, kept): &(Bytes, Sizes)| (sizes.bytes(), &other[..]) <= (kept.bytes(), name);
        if self.items.len() < self.limit || !self.items.last().is_none_or(precedes) {
            let rank = self.items.partition_point(precedes);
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
