//! Reports which keys fill the database, for `etcdctl du` and `etcdutl du`.
//!
//! Invariants:
//! - Every stored version is counted once, as either live or history, and in exactly one group.
//! - A row is either a group, or all of a first-level directory that has no other row. Its sizes are exact.
//! - No directory has more unlisted data than the smallest row. A running store finds the rows in bounded memory.
//! - An idle store and its snapshot have the same report.

use std::{collections::BTreeMap, mem, path::Path};

use bytes::Bytes;

use crate::{
    error::ApplyError,
    grouping::{MAX_GROUP_BYTES, first_level, group_below},
    mvcc::sizes::for_each_key,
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
pub const MAX_GROUPS: usize = 1000;
/// Maximum length of a prefix whose groups are reported under their full names.
pub const MAX_PREFIX_BYTES: usize = 1024;
/// Names are truncated to this length. No group's name reaches it.
pub const MAX_NAME_BYTES: usize = MAX_PREFIX_BYTES + MAX_GROUP_BYTES + 1;
/// Number of individual keys in a report.
const LARGEST_KEYS: usize = 5;

/// Reports on the keys under `prefix`, with at most `groups` groups. Reads no rows.
///
/// # Errors
/// Returns `Interrupted` if the read is canceled.
pub fn report_store(
    reader: &Reader,
    prefix: &[u8],
    groups: usize,
) -> Result<SpaceResponse, ApplyError> {
    report_store_by(reader, prefix, groups, Sizes::bytes)
}

/// Like [`report_store`], but ranks by `size` instead of by the sum of live data and history.
pub fn report_store_by(
    reader: &Reader,
    prefix: &[u8],
    groups: usize,
    size: fn(&Sizes) -> u64,
) -> Result<SpaceResponse, ApplyError> {
    let keyspace = reader.keyspace();
    let view = keyspace.view(0);
    let mut report = Report::new(prefix.len(), groups, size);
    let mut open_groups = OpenGroups::default();
    // The groups of one directory are closed consecutively.
    let mut directory = Vec::new();
    let mut sum = Sizes::default();
    let mut close_group = |report: &mut Report, name: &[u8], sizes| {
        let parent = report.add_group(name, sizes);
        if parent != directory {
            report.directories.offer(&directory, mem::take(&mut sum));
            parent.clone_into(&mut directory);
        }
        sum += sizes;
    };
    for_each_key(
        &keyspace.index,
        prefix,
        view.current,
        &reader.cancellation,
        |key, sizes| {
            report.add_key(key, sizes);
            open_groups.close_except(key, |name, sizes| close_group(&mut report, name, sizes));
            open_groups.add(group_below(key, prefix.len()), sizes);
        },
    )?;
    open_groups.close_except(b"", |name, sizes| close_group(&mut report, name, sizes));
    report.directories.offer(&directory, sum);
    Ok(report.finish(view.current, reader.size()))
}

/// Like [`report_store`], for a snapshot or the database of a stopped member. Does not modify the file. Keeps the names of
/// all matching keys in memory.
pub fn report_file(
    path: &Path,
    prefix: &[u8],
    groups: usize,
) -> Result<SpaceResponse, OfflineError> {
    let file = measure(path, prefix)?;
    let mut report = Report::new(prefix.len(), groups, Sizes::bytes);
    let mut sums = SizesByName::default();
    for (key, sizes) in file.keys.iter() {
        report.add_key(key, sizes);
        *sums.entry(group_below(key, prefix.len())) += sizes;
    }
    let mut directories = SizesByName::default();
    for (name, sizes) in sums.iter() {
        *directories.entry(report.add_group(name, sizes)) += sizes;
    }
    for (name, sizes) in directories.iter() {
        report.directories.offer(name, sizes);
    }
    Ok(report.finish(file.revision, file.database_bytes))
}

struct Report {
    prefix_len: usize,
    total: Sizes,
    /// The totals at the first level.
    directories: TopN,
    /// The groups below the first level.
    groups: TopN,
    keys: TopN,
}

impl Report {
    fn new(prefix_len: usize, rows: usize, size: fn(&Sizes) -> u64) -> Report {
        let rows = rows.min(MAX_GROUPS);
        Report {
            prefix_len,
            total: Sizes::default(),
            // Each listed group reduces only one directory, so the largest remainders are among these.
            directories: TopN::new(2 * rows, size),
            groups: TopN::new(rows, size),
            keys: TopN::new(LARGEST_KEYS, size),
        }
    }

    /// Returns the directory to whose total the caller must add the group.
    fn add_group<'a>(&mut self, name: &'a [u8], sizes: Sizes) -> &'a [u8] {
        let directory = first_level(name, self.prefix_len);
        if directory.len() < name.len() {
            self.groups.offer(name, sizes);
        }
        directory
    }

    /// Splits the largest groups off their directories, for as long as that displaces no larger row.
    fn rows(&self) -> TopN {
        let TopN { limit, size, .. } = self.groups;
        let mut rows = TopN::new(limit, size);
        let mut remainders: BTreeMap<Bytes, Sizes> =
            self.directories.items.iter().cloned().collect();
        for (name, sizes) in &self.groups.items {
            let directory = first_level(name, self.prefix_len);
            let Some(&before) = remainders.get(directory) else {
                break;
            };
            let is_larger = |rest: &Sizes| size(rest) > size(sizes);
            let larger_count = remainders.values().filter(|rest| is_larger(rest)).count()
                - usize::from(is_larger(&before) && !is_larger(&(before - *sizes)));
            if rows.items.len() + larger_count >= limit {
                break;
            }
            remainders.insert(name.slice_ref(directory), before - *sizes);
            rows.offer(name, *sizes);
        }
        let mut largest_remainders = TopN::new(limit - rows.items.len(), size);
        for (name, sizes) in remainders {
            largest_remainders.offer(&name, sizes);
        }
        for (name, sizes) in largest_remainders.items {
            rows.offer(&name, sizes);
        }
        rows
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
            groups: self.rows().into_sorted(),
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
            Ok(index) => self.open[index].1 += sizes,
            Err(index) => {
                if index == self.open.len() {
                    name.clone_into(&mut self.name);
                }
                self.open.insert(index, (name.len(), sizes));
            }
        }
    }

    /// Closes the groups whose names are not prefixes of `key`.
    fn close_except(&mut self, key: &[u8], mut on_close: impl FnMut(&[u8], Sizes)) {
        while let Some((len, sizes)) = self
            .open
            .pop_if(|(len, _)| !key.starts_with(&self.name[..*len]))
        {
            on_close(&self.name[..len], sizes);
        }
    }
}

/// Keeps the largest of the items that it is offered. Ties are ordered by name.
struct TopN {
    limit: usize,
    size: fn(&Sizes) -> u64,
    /// In descending order.
    items: Vec<(Bytes, Sizes)>,
}

impl TopN {
    fn new(limit: usize, size: fn(&Sizes) -> u64) -> TopN {
        TopN {
            limit,
            size,
            items: Vec::new(),
        }
    }

    fn offer(&mut self, name: &[u8], sizes: Sizes) {
        if sizes.versions == 0 {
            return;
        }
        let size = self.size;
        let precedes = |(other, other_sizes): &(Bytes, Sizes)| {
            (size(&sizes), &other[..]) <= (size(other_sizes), name)
        };
        if self.items.len() < self.limit || !self.items.last().is_none_or(precedes) {
            let rank = self.items.partition_point(precedes);
            let name = Bytes::copy_from_slice(&name[..name.len().min(MAX_NAME_BYTES)]);
            self.items.truncate(self.limit - 1);
            self.items.insert(rank, (name, sizes));
        }
    }

    fn into_sorted(self) -> Vec<NamedSizes> {
        let to_named_sizes = |(name, sizes)| NamedSizes {
            name,
            sizes: Some(sizes),
        };
        self.items.into_iter().map(to_named_sizes).collect()
    }
}
