//! Inspects a possibly corrupt database file, for `etcdutl repair`. A bbolt file can hold the contents of more than one
//! commit, each of which is called a *state* here.
//!
//! [`inspect`] reports the problems in each state. [`Rebuilt`] checks a state against the raft log, applies further
//! entries to it, and saves the result. It is also used to replay continuous backups.
//!
//! Invariant: the file is never modified. A state with no [`Defect`] passes all startup checks.

mod audit;
mod keys_at;
mod offline_disk;
mod rebuild;
mod replay;

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use transport_core::raftpb::Entry;

#[doc(hidden)]
pub use self::keys_at::{KeyAgreement, KeysAt};
pub use self::{
    audit::{Audit, Mismatch},
    rebuild::Rebuilt,
    replay::{ApplyRules, Fingerprint, check_copy, decode_request},
};
pub use crate::apply::EntryOutcome;
use crate::{
    apply::{Decoded, check_rows, decode},
    backend::{Backend, Batch, Bucket, View, memory::MemoryBackend},
    bolt::salvage::{Gap, SalvageFile, Walk},
    error::RestoreError,
    membership::Membership,
    mvcc::{
        Revision, RowKey,
        keyspace::FIRST_REVISION,
        restore::{FINISHED_COMPACT, SCHEDULED_COMPACT},
        row,
    },
    pb::{
        etcdserverpb::{PutRequest, TxnRequest, request_op},
        mvccpb::KeyValue,
    },
    position::{CONSISTENT_INDEX, Position},
    request::Request,
    store::Stored,
};

/// The result of inspecting one state of a database file, that is, its contents as of one commit.
pub struct Inspection {
    file: SalvageFile,
    root_page: u64,
    walk: Walk,
    /// Total size of all rows in bytes.
    bytes: u64,
    /// The rows of every bucket except `key`. Buckets that fail to parse are omitted.
    metadata_rows: Batch,
    /// The last put in the `key` bucket.
    last_put: Option<KeyValue>,
    /// The raft log position and membership recorded by this commit.
    pub stored: Stored,
    /// The newest MVCC revision as of this commit.
    pub revision: i64,
    /// The problems found. Empty if the commit's contents are intact.
    pub defects: Vec<Defect>,
}

/// A problem found in the contents of a database file as of one commit.
#[derive(Clone, Debug)]
pub enum Defect {
    /// Neither of bbolt's meta pages refers to this commit. It was found by scanning the pages, and may be stale or
    /// partly written.
    Unnamed,
    /// These rows cannot be read.
    Missing(Gap),
    /// These rows may have been corrupted.
    Doubtful(Gap),
    /// Changes between these two revisions are missing, although they have not been compacted.
    Skipped(i64, i64),
    /// The `key` bucket has malformed rows. Holds their number, and the last revision before the first of them.
    Malformed(u64, i64),
    /// This bucket is missing from the file's list of buckets.
    Absent(Bucket),
    /// This bucket could not be parsed, for the given reason.
    Unparsed(Bucket, String),
}

/// Inspects the commits that the file's meta pages refer to, newest first. If none of them is readable, this scans all
/// pages for the newest commit that it can find. `progress` is called with the length of each row.
pub fn inspect(file: &SalvageFile, progress: &mut dyn FnMut(u64)) -> Vec<Inspection> {
    let mut root_pages = file.bucket_list_roots().to_vec();
    root_pages.dedup();
    let inspect_root = |root_page| Inspection::new(file, root_page, progress);
    let mut inspections: Vec<Inspection> = root_pages.into_iter().map(inspect_root).collect();
    if inspections
        .iter()
        .all(|inspection| inspection.walk.buckets.is_empty())
    {
        let mut orphaned = Inspection::new(file, find_newest_root_page(file), progress);
        orphaned.defects.insert(0, Defect::Unnamed);
        inspections.push(orphaned);
    }
    inspections
}

/// Scans the file for the page that lists the buckets of the commit with the highest consistent index. Returns a
/// nonexistent page ID if there is none.
fn find_newest_root_page(file: &SalvageFile) -> u64 {
    let mut newest = (0, u64::MAX);
    file.walk().visit_orphans(&mut |page, bucket, key, value| {
        if bucket == Some(Bucket::Meta.name().as_bytes()) && key == CONSISTENT_INDEX.as_bytes() {
            let index = value.try_into().map_or(0, u64::from_be_bytes);
            newest = newest.max((index, page));
        }
    });
    newest.1
}

/// Parses a row of the `key` bucket. Returns `None` if its key and value are malformed or inconsistent with each other.
fn parse_key_row(key: &[u8], value: &[u8]) -> Option<(RowKey, KeyValue)> {
    let row_key = RowKey::parse(key)?;
    row::RowHead::parse(value)?;
    let record = row::decode(Bytes::copy_from_slice(value)).ok()?;
    // A restore that bumps the revision writes an empty row.
    let is_consistent =
        value.is_empty() || row_key.tombstone || record.mod_revision == row_key.revision.main;
    is_consistent.then_some((row_key, record))
}

/// A summary of the rows in the `key` bucket.
struct History {
    last: Revision,
    /// The last pair of consecutive rows with a revision missing between them.
    last_gap: Option<(Revision, Revision)>,
    last_put: Option<KeyValue>,
    malformed: Option<(u64, i64)>,
}

impl History {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let Some((row_key, record)) = parse_key_row(key, value) else {
            self.malformed.get_or_insert((0, self.last.main)).0 += 1;
            return;
        };
        let next = Revision::new(self.last.main, self.last.sub + 1);
        if row_key.revision != next && row_key.revision != Revision::after(self.last.main) {
            self.last_gap = Some((self.last, row_key.revision));
        }
        self.last = row_key.revision;
        if !row_key.tombstone && !value.is_empty() {
            self.last_put = Some(record);
        }
    }
}

impl Inspection {
    fn new(file: &SalvageFile, root_page: u64, progress: &mut dyn FnMut(u64)) -> Inspection {
        let mut walk = file.walk();
        let mut metadata_buckets: BTreeMap<Bucket, Batch> = BTreeMap::new();
        let mut compacted = 0;
        let mut bytes = 0;
        let mut history = History {
            last: Revision::new(FIRST_REVISION, 0),
            last_gap: None,
            last_put: None,
            malformed: None,
        };
        walk.visit_rows(root_page, &mut |bucket, key, value| {
            bytes += (key.len() + value.len()) as u64;
            progress((key.len() + value.len()) as u64);
            let Some(bucket) = Bucket::from_name(bucket) else {
                return;
            };
            if bucket == Bucket::Key {
                return history.add(key, value);
            }
            let names = [SCHEDULED_COMPACT, FINISHED_COMPACT].map(str::as_bytes);
            if bucket == Bucket::Meta && names.contains(&key) {
                compacted =
                    compacted.max(RowKey::parse(value).map_or(0, |row_key| row_key.revision.main));
            }
            let rows = metadata_buckets.entry(bucket).or_default();
            rows.put(bucket, key.to_vec(), value.to_vec());
        });
        let mut defects: Vec<Defect> = walk.gaps.iter().cloned().map(Defect::Missing).collect();
        defects.extend(
            history
                .malformed
                .map(|(rows, after)| Defect::Malformed(rows, after)),
        );
        let is_skipped = |(_, next): &(Revision, Revision)| {
            defects.is_empty() && next.main - i64::from(next.sub == 0) > compacted
        };
        let skipped = history.last_gap.filter(is_skipped);
        defects.extend(skipped.map(|(last, next)| Defect::Skipped(last.main, next.main)));
        defects.extend(walk.doubts.iter().cloned().map(Defect::Doubtful));
        let mut metadata_rows = Batch::default();
        for (bucket, mut rows) in metadata_buckets {
            match parse(&rows) {
                Ok(_) => metadata_rows.ops.append(&mut rows.ops),
                Err(error) => defects.push(Defect::Unparsed(bucket, error.to_string())),
            }
        }
        // Each of these buckets has already been parsed successfully on its own.
        let (position, membership) = parse(&metadata_rows).unwrap_or_default();
        let is_bucket_list_intact = walk.gaps.iter().all(|gap| gap.bucket.is_some());
        // Every server creates all buckets before it applies an entry.
        if is_bucket_list_intact && (position.index > 0 || history.last.main > FIRST_REVISION) {
            let is_absent =
                |bucket: &Bucket| !walk.buckets.iter().any(|name| name == bucket.name());
            defects.extend(
                Bucket::ALL
                    .into_iter()
                    .filter(is_absent)
                    .map(Defect::Absent),
            );
        }
        Inspection {
            file: file.clone(),
            root_page,
            walk,
            bytes,
            metadata_rows,
            stored: Stored::new(position, membership, history.last.main > FIRST_REVISION),
            revision: history.last.main.max(compacted),
            last_put: history.last_put,
            defects,
        }
    }

    /// Returns whether this commit was found by scanning the pages, rather than through a meta page.
    pub fn is_unreferenced(&self) -> bool {
        matches!(self.defects.first(), Some(Defect::Unnamed))
    }

    /// Returns the number of bytes of rows that [`Rebuilt::open`] will copy.
    pub fn bytes_to_copy(&self) -> u64 {
        if self.defects.is_empty() {
            0
        } else {
            self.bytes
        }
    }

    /// Returns the number of leaf and branch pages without a checksum. A corrupted value in such a page cannot be
    /// detected.
    pub fn unchecked_pages(&self) -> u64 {
        self.walk.unchecked_pages
    }

    /// Returns whether the last put in the `key` bucket can only have been written by an entry after the consistent
    /// index. This can happen for the older of the two meta pages: bbolt reuses its pages during the next commit, and
    /// the resulting mix of old and new pages can look intact.
    pub fn is_ahead_of_its_index<'e>(&self, entries: impl Iterator<Item = &'e Entry>) -> bool {
        let Some(last) = &self.last_put else {
            return false;
        };
        let mut writers = entries.filter(|entry| match decode(&entry.data) {
            Ok(Decoded::V3 { request, .. }) => match &request {
                Request::Put(put) => put_matches(put, last),
                Request::Txn(txn) => has_matching_put(txn, last),
                _ => false,
            },
            _ => false,
        });
        (writers.next()).is_some_and(|first| first.index > self.stored.applied().0)
    }
}

/// Returns the keys that an entry may modify. For a key range, only its start key is returned. For a transaction, the
/// keys of both branches are returned.
pub fn modified_keys(entry: &Entry) -> Vec<Bytes> {
    fn txn_keys(txn: &TxnRequest) -> Vec<Bytes> {
        let operations = txn.success.iter().chain(&txn.failure);
        let keys = operations.flat_map(|operation| match &operation.request {
            Some(request_op::Request::RequestPut(put)) => vec![put.key.clone()],
            Some(request_op::Request::RequestDeleteRange(delete)) => vec![delete.key.clone()],
            Some(request_op::Request::RequestTxn(txn)) => txn_keys(txn),
            _ => Vec::new(),
        });
        keys.collect()
    }
    let Ok(Decoded::V3 { request, .. }) = decode(&entry.data) else {
        return Vec::new();
    };
    match request {
        Request::Put(put) => vec![put.key],
        Request::DeleteRange(delete) => vec![delete.key],
        Request::Txn(txn) => txn_keys(&txn),
        _ => Vec::new(),
    }
}

fn put_matches(put: &PutRequest, record: &KeyValue) -> bool {
    put.key == record.key && put.value == record.value
}

fn has_matching_put(txn: &TxnRequest, record: &KeyValue) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.any(|operation| match &operation.request {
        Some(request_op::Request::RequestPut(put)) => put_matches(put, record),
        Some(request_op::Request::RequestTxn(txn)) => has_matching_put(txn, record),
        _ => false,
    })
}

/// Parses the rows as a store would.
fn parse(rows: &Batch) -> Result<(Position, Membership), RestoreError> {
    let backend = MemoryBackend::default();
    backend.commit(rows)?;
    let view = backend.view()?;
    let view: &dyn View = &*view;
    check_rows(view)?;
    Ok((Position::read(view)?, Membership::load(view)?))
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Defect::Unnamed => f.write_str(
                "no meta page is usable; the data was found by scanning the file, and may be outdated or partly \
                 written",
            ),
            Defect::Missing(gap) if gap.page == u64::MAX => write!(f, "missing: {}", describe_gap(gap)),
            Defect::Missing(gap) => {
                write!(f, "page {}: {}; missing: {}", gap.page, gap.reason, describe_gap(gap))
            }
            Defect::Doubtful(gap) => write!(
                f,
                "page {} has no checksum, and {}; possibly corrupt: {}",
                gap.page,
                gap.reason,
                describe_gap(gap)
            ),
            Defect::Skipped(last, next) => {
                write!(f, "missing: changes between revisions {last} and {next}")
            }
            Defect::Malformed(rows, after) => write!(
                f,
                "missing: {rows} malformed key-value record(s), the first after revision {after}"
            ),
            Defect::Absent(bucket) => {
                write!(f, "there is no bucket `{}`; missing: {}", bucket.name(), describe_bucket(*bucket))
            }
            Defect::Unparsed(bucket, reason) => {
                write!(f, "{}; missing: {}", go_fmt::escaped(reason), describe_bucket(*bucket))
            }
        }
    }
}

/// Returns the first and last main revision that an unreadable part of the `key` bucket may cover. The last revision is
/// `None` if there is no upper bound.
fn revisions_in(gap: &Gap) -> (i64, Option<i64>) {
    let revision = |key: &Option<Bytes>| Some(RowKey::parse(key.as_ref()?)?.revision);
    let last = revision(&gap.to).map(|next| next.main - i64::from(next.sub == 0));
    (
        revision(&gap.from).map_or(FIRST_REVISION, |first| first.main),
        last,
    )
}

fn describe_gap(gap: &Gap) -> String {
    let Some(name) = &gap.bucket else {
        return "the bucket list, and with it the leases, members, users, roles and auth status"
            .into();
    };
    match (Bucket::from_name(name), revisions_in(gap)) {
        (Some(Bucket::Key), (first, Some(last))) => format!("revisions {first} to {last}"),
        (Some(Bucket::Key), (first, None)) => format!("revisions from {first} on"),
        (Some(bucket), _) => {
            let bound = |key: &Option<Bytes>, unbounded: &str| {
                let key = key.as_ref();
                key.map_or(unbounded.into(), |key| {
                    format!("\"{}\"", key.escape_ascii())
                })
            };
            let from = bound(&gap.from, "the first");
            let to = bound(&gap.to, "the end");
            format!("{}, from {from} to {to}", describe_bucket(bucket))
        }
        (None, _) => format!("records in bucket \"{}\"", name.escape_ascii()),
    }
}

fn describe_bucket(bucket: Bucket) -> &'static str {
    match bucket {
        Bucket::Alarm => "alarms",
        Bucket::Auth => "the auth status (authentication will be disabled)",
        Bucket::AuthRoles => "roles",
        Bucket::AuthUsers => "users",
        Bucket::Cluster => "the cluster version",
        Bucket::Key => "keys",
        Bucket::Lease => "leases (their keys will not expire)",
        Bucket::Members | Bucket::MembersRemoved => "members",
        Bucket::Meta => "the applied Raft index and the compaction revision",
    }
}
