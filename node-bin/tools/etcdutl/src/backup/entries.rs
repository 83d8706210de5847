//! Formats the entries of a backup for `backup log`.
//!
//! Invariant: values, passwords and tokens are never printed, and all client-supplied names are quoted.

use std::slice;

use go_fmt::quoted;
use kvstore::{
    Request,
    pb::etcdserverpb::{DeleteRangeRequest, TxnRequest, request_op},
    salvage::decode_request,
};
use node_backup::{HistoryId, Record};
use node_cli::names::quoted_key;
use serde_json::json;
use transport_core::raftpb::EntryType;

use super::times::format_timestamp;
use crate::changes::{describe_conf_change, describe_delete, describe_non_key_request};

/// Filter and format options for the listing.
pub(super) struct ListOptions<'a> {
    /// Show only changes that may affect keys with this prefix.
    pub prefix: Option<&'a [u8]>,
    pub only_deletes: bool,
    pub is_json: bool,
    /// Whether each line of text output includes the history ID.
    pub shows_history: bool,
}

/// Formats one line for each change in an entry.
pub(super) fn format_entry(
    history: HistoryId,
    record: &Record,
    options: &ListOptions<'_>,
) -> String {
    let outcome = record.outcome();
    if outcome.is_rejected {
        return String::new();
    }
    let mut changes = Changes {
        options,
        has_deleted: outcome.deleted > 0,
        descriptions: Vec::new(),
    };
    let shows_all = options.prefix.is_none() && !options.only_deletes;
    let mut user = None;
    if record.entry.kind() != Some(EntryType::Normal) {
        changes
            .descriptions
            .extend(describe_conf_change(&record.entry).filter(|_| shows_all));
    } else if let Some((identity, request)) = decode_request(&record.entry) {
        if !identity.username.is_empty() {
            user = Some(identity.username);
        }
        match &request {
            Request::Put(put) => changes.put(&put.key),
            Request::DeleteRange(delete) => changes.delete(delete),
            Request::Txn(txn) => changes.txn(txn, &mut outcome.branches.iter()),
            // The entry does not record which keys were attached to the lease.
            Request::LeaseRevoke(revoke) if shows_all || changes.has_deleted => {
                changes
                    .descriptions
                    .push(format!("revoke lease {:016x}", revoke.id));
            }
            other => changes
                .descriptions
                .extend(describe_non_key_request(other).filter(|_| shows_all)),
        }
    }
    let index = record.entry.index;
    let revision = outcome.revision;
    let deleted = outcome.deleted;
    let line = |change: &String| {
        let time = format_timestamp(record.time_ms);
        if options.is_json {
            let user = user.as_deref().map(String::from_utf8_lossy);
            let line = json!({
                "time": time, "history": history.to_string(), "index": index, "revision": revision, "user": user,
                "change": change, "deleted": deleted,
            });
            return format!("{line}\n");
        }
        let history = if options.shows_history {
            format!("  history {history}")
        } else {
            String::new()
        };
        let user = user.as_deref().map_or("-".into(), quoted);
        let deleted = match deleted {
            0 => String::new(),
            keys => format!("  (keys deleted by the entry: {keys})"),
        };
        format!(
            "{time}{history}  index {index}  revision {revision}  user {user}  {change}{deleted}\n"
        )
    };
    changes.descriptions.iter().map(line).collect()
}

struct Changes<'a> {
    options: &'a ListOptions<'a>,
    has_deleted: bool,
    descriptions: Vec<String>,
}

impl Changes<'_> {
    fn put(&mut self, key: &[u8]) {
        if !self.options.only_deletes && key.starts_with(self.options.prefix.unwrap_or_default()) {
            self.descriptions.push(format!("put {}", quoted_key(key)));
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) {
        let key = &request.key[..];
        let end = &request.range_end[..];
        let prefix = self.options.prefix.unwrap_or_default();
        // A key range that starts before the prefix can still contain matching keys, if it ends after the prefix.
        let spans_prefix = key < prefix && (end == b"\0" || end > prefix);
        let matches_prefix = key.starts_with(prefix) || spans_prefix;
        if !(self.has_deleted && matches_prefix) {
            return;
        }
        self.descriptions.push(describe_delete(request));
    }

    fn txn(&mut self, txn: &TxnRequest, branches: &mut slice::Iter<'_, bool>) {
        let operations = match branches.next() {
            Some(true) => &txn.success,
            Some(false) => &txn.failure,
            None => return,
        };
        for operation in operations.iter().flat_map(|operation| &operation.request) {
            match operation {
                request_op::Request::RequestPut(put) => self.put(&put.key),
                request_op::Request::RequestDeleteRange(delete) => self.delete(delete),
                request_op::Request::RequestTxn(nested) => self.txn(nested, branches),
                request_op::Request::RequestRange(_) => {}
            }
        }
    }
}
