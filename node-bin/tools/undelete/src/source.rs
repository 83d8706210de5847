//! The source of the restored keys: a revision in the cluster's history or in a snapshot file.

use std::{io, path::Path};

use bytes::Bytes;
use kvstore::{
    Revision,
    offline::{ListedKey, OfflineError, SnapshotReader},
    pb::{
        etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op, response_op},
        mvccpb::KeyValue,
    },
};
use node_cli::{
    failure::{Failure, Outcome},
    progress,
};
use node_client::{Client, Error, keys::prefix};

use super::{
    errors::{is_too_large, with_advice},
    spool::Spool,
};
use crate::errors::backup_command;

/// Maximum number of keys per transaction, equal to the default of `--max-txn-ops`.
pub(super) const MAX_TXN_KEYS: usize = 128;
/// Number of keys in the first page of a listing.
const FIRST_PAGE_KEYS: i64 = 1000;
/// Each page after the first holds at least `1 / PAGE_DIVISOR` of the remaining keys. A member counts all remaining
/// keys for each page, so listing with fixed-size pages would take quadratic time.
const PAGE_DIVISOR: i64 = 32;

pub(super) enum Source {
    History(Box<Client>, i64, Option<Spool>),
    File(Box<SnapshotReader>, i64),
}

/// Why records cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub(super) enum RecordError {
    #[error(transparent)]
    Rpc(#[from] Error),
    #[error(transparent)]
    File(#[from] OfflineError),
    #[error(
        "cannot buffer the values in TMPDIR: {0}; set TMPDIR to a writable directory with enough space"
    )]
    Spool(#[from] io::Error),
    #[error(
        "a key that was listed at revision {0} can no longer be read; the cluster may have been restored while \
        this command ran"
    )]
    Missing(i64),
}

impl Source {
    pub(super) fn history(client: &Client, revision: i64, newest: i64) -> Outcome<Source> {
        if revision > newest {
            let message = format!(
                "--rev {revision} is a future revision: the cluster is at {newest}. Omit --rev to list recent \
                 deletions"
            );
            return Err(Failure::new(1, message));
        }
        Ok(Source::History(Box::new(client.clone()), revision, None))
    }

    /// Opens a snapshot file at this revision, or at its latest revision if none is given.
    pub(super) fn file(path: &str, revision: Option<i64>) -> Outcome<Source> {
        if path.starts_with("file://") || path.starts_with("s3://") {
            let message = format!(
                "--from needs the path of a snapshot file, not a backup URL. Find the deletion with `{backup} log URL \
                 --deletes`, and create the file with `{backup} export URL HISTORY FILE --before INDEX`",
                backup = backup_command()
            );
            return Err(Failure::new(1, message));
        }
        let _spinner = progress::spinner("checking the file");
        let file = SnapshotReader::open(Path::new(path));
        let file = file.map_err(|error| node_cli::snapshot_file::explain(&error, Path::new(path)));
        let file = file.map_err(|error| Failure::new(1, format!("cannot use --from: {error}")))?;
        let (first, last) = file.revisions().into_inner();
        let revision = revision.unwrap_or(last);
        if !(first..=last).contains(&revision) {
            let message = format!(
                "{path} does not contain revision {revision}; it covers revisions {first} to {last}"
            );
            return Err(Failure::new(1, message));
        }
        Ok(Source::File(Box::new(file), revision))
    }

    pub(super) fn revision(&self) -> i64 {
        let (Source::History(_, revision, _) | Source::File(_, revision)) = self;
        *revision
    }

    /// Selects another revision, which the source must contain.
    pub(super) fn set_revision(&mut self, new_revision: i64) {
        let (Source::History(_, revision, _) | Source::File(_, revision)) = self;
        *revision = new_revision;
    }

    /// Lists the wanted keys under these disjoint prefixes in creation order. Fails if there are none.
    pub(super) async fn keys(
        &self,
        prefixes: &[Bytes],
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Outcome<Vec<ListedKey>> {
        let _spinner = progress::spinner("listing the keys");
        let mut keys = Vec::new();
        match self {
            Source::History(client, revision, _) => {
                for key_prefix in prefixes {
                    let result =
                        list_keys(client, key_prefix, *revision, &is_wanted, &mut keys).await;
                    result.map_err(with_advice)?;
                }
            }
            Source::File(file, revision) => {
                let has_prefix = |key: &[u8]| {
                    prefixes
                        .iter()
                        .any(|key_prefix| key.starts_with(key_prefix))
                };
                let result = file.keys(*revision, |key| has_prefix(key) && is_wanted(key));
                keys = result.map_err(|error| Failure::new(1, error.to_string()))?;
            }
        }
        if keys.is_empty() {
            let message = format!(
                "no key has this prefix at revision {}; check --prefix, and use a revision or a file from before the \
                 deletion",
                self.revision()
            );
            return Err(Failure::new(1, message));
        }
        keys.sort_unstable_by(|a, b| (a.create_revision, &a.key).cmp(&(b.create_revision, &b.key)));
        Ok(keys)
    }

    /// Copies the records of the [`keys`](Self::keys) out of the history. On error, the records copied so far are kept.
    pub(super) async fn spool(&mut self, keys: &[ListedKey]) -> Result<(), RecordError> {
        let Source::History(client, revision, spool) = self else {
            return Ok(());
        };
        let bar = progress::counter("values read", keys.len() as u64);
        let spool = spool.insert(Spool::create()?);
        let mut size = MAX_TXN_KEYS;
        while let Some(batch) = keys[spool.len()..].chunks(size).next() {
            match old_records(client, batch, *revision).await {
                Err(RecordError::Rpc(error)) if is_too_large(&error) && size > 1 => size /= 2,
                records => records?.iter().try_for_each(|record| spool.push(record))?,
            }
            bar.set_position(spool.len() as u64);
        }
        Ok(())
    }

    /// Returns the records for the first keys of a batch, at least one. `position` is the index of the batch's first
    /// key in [`keys`](Self::keys).
    pub(super) async fn records(
        &self,
        position: usize,
        keys: &[ListedKey],
    ) -> Result<Vec<KeyValue>, RecordError> {
        match self {
            Source::History(_, _, Some(spool)) if position < spool.len() => {
                let positions = (position..spool.len()).take(keys.len());
                positions.map(|index| Ok(spool.record(index)?)).collect()
            }
            Source::History(client, revision, _) => old_records(client, keys, *revision).await,
            Source::File(file, _) => keys.iter().map(|key| Ok(file.record(key)?)).collect(),
        }
    }

    /// Whether the cluster's lease with this ID and TTL could be the same lease as in the source. A snapshot file may
    /// come from another cluster whose clients chose the same ID.
    pub(super) fn has_lease(&self, id: i64, granted_ttl_s: i64) -> Result<bool, RecordError> {
        match self {
            Source::History(..) => Ok(true),
            Source::File(file, _) => Ok(file.granted_ttl_s(id)? == Some(granted_ttl_s)),
        }
    }
}

/// Appends the wanted keys under a prefix, reading them page by page.
async fn list_keys(
    client: &Client,
    key_prefix: &[u8],
    revision: i64,
    is_wanted: impl Fn(&[u8]) -> bool,
    keys: &mut Vec<ListedKey>,
) -> Result<(), Error> {
    let (key, range_end) = prefix(key_prefix);
    let mut request = RangeRequest {
        key,
        range_end,
        revision,
        limit: FIRST_PAGE_KEYS,
        keys_only: true,
        ..RangeRequest::default()
    };
    let mut limit_max = i64::MAX;
    loop {
        let page = match client.call(request.clone()).await {
            Err(error) if is_too_large(&error) && request.limit > 1 => {
                request.limit /= 2;
                limit_max = request.limit;
                continue;
            }
            page => page?,
        };
        let matching_records = page.kvs.iter().filter(|record| is_wanted(&record.key));
        // Copy the key, because a slice would keep the whole response in memory.
        keys.extend(matching_records.map(|record| ListedKey {
            key: record.key[..].into(),
            create_revision: record.create_revision,
            mod_revision: Revision::new(record.mod_revision, 0),
        }));
        let Some(last) = page.kvs.last().filter(|_| page.more) else {
            return Ok(());
        };
        request.key = [&last.key[..], b"\0"].concat().into();
        request.limit = request.limit.max(page.count / PAGE_DIVISOR).min(limit_max);
    }
}

async fn old_records(
    client: &Client,
    keys: &[ListedKey],
    revision: i64,
) -> Result<Vec<KeyValue>, RecordError> {
    let records: Option<_> = read(client, keys, revision).await?.into_iter().collect();
    records.ok_or(RecordError::Missing(revision))
}

/// Reads keys in one transaction. Revision 0 means the latest.
pub(super) async fn read(
    client: &Client,
    keys: &[ListedKey],
    revision: i64,
) -> Result<Vec<Option<KeyValue>>, Error> {
    let get = |listed_key: &ListedKey| RequestOp {
        request: Some(request_op::Request::RequestRange(RangeRequest {
            key: Bytes::copy_from_slice(&listed_key.key),
            revision,
            ..RangeRequest::default()
        })),
    };
    let request = TxnRequest {
        success: keys.iter().map(get).collect(),
        ..TxnRequest::default()
    };
    let mut results = client.call(request).await?.responses.into_iter();
    let records = keys.iter().map(|_| match results.next()?.response? {
        response_op::Response::ResponseRange(mut range) => range.kvs.pop(),
        _ => None,
    });
    Ok(records.collect())
}
