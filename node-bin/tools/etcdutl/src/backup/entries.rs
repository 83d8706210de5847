//! Formats the entries of a backup for `backup log`.
//!
//! Invariant: values, passwords and tokens are never printed, and all client-supplied names are quoted.

use std::slice;

use go_fmt::quoted;
use kvstore::{
    Request,
    pb::etcdserverpb::{
        AlarmType, DeleteRangeRequest, TxnRequest, alarm_request::AlarmAction, request_op,
    },
    salvage::decode_request,
};
use node_backup::{HistoryId, Record};
use node_cli::names::quoted_key;
use serde_json::json;
use transport_core::raftpb::{ConfChangeType, EntryType, decode_conf_change};

use super::times::format_timestamp;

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
            .extend(describe_conf_change(record).filter(|_| shows_all));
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
        let history = match options.shows_history {
            true => format!("  history {history}"),
            false => String::new(),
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
        let is_prefix = key
            .split_last()
            .zip(end.split_last())
            .is_some_and(|(key, end)| key.1 == end.1 && key.0.checked_add(1) == Some(*end.0));
        self.descriptions.push(match end {
            [] => format!("delete {}", quoted_key(key)),
            [0] => format!("delete from {}", quoted_key(key)),
            _ if is_prefix => format!("delete prefix {}", quoted_key(key)),
            _ => format!("delete from {} before {}", quoted_key(key), quoted_key(end)),
        });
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

fn describe_conf_change(record: &Record) -> Option<String> {
    let change = decode_conf_change(record.entry.data.clone()).ok()?;
    let verb = match change.kind()? {
        ConfChangeType::AddNode => "add or promote",
        ConfChangeType::AddLearnerNode => "add learner",
        ConfChangeType::RemoveNode => "remove",
        ConfChangeType::UpdateNode => "update",
    };
    Some(format!("{verb} member {:x}", change.node_id))
}

/// Describes a request that does not write keys. Returns `None` for reads, authentication and internal requests.
fn describe_non_key_request(request: &Request) -> Option<String> {
    let describe = |change: &str, name: &[u8]| format!("{change} {}", quoted(name));
    Some(match request {
        Request::Compaction(compaction) => format!("compact at {}", compaction.revision),
        Request::LeaseGrant(grant) => format!("grant lease {:016x}", grant.id),
        Request::Alarm(alarm) if alarm.action != AlarmAction::Get as i32 => {
            let is_raised = alarm.action == AlarmAction::Activate as i32;
            let kind = AlarmType::try_from(alarm.alarm).ok()?.as_str_name();
            format!("{} alarm {kind}", if is_raised { "raise" } else { "clear" })
        }
        Request::AuthEnable(_) => "enable auth".into(),
        Request::AuthDisable(_) => "disable auth".into(),
        Request::AuthUserAdd(add) => describe("add user", &add.name),
        Request::AuthUserDelete(delete) => describe("delete user", &delete.name),
        Request::AuthUserChangePassword(change) => describe("change the password of", &change.name),
        Request::AuthUserGrantRole(grant) => {
            describe(&(describe("grant role", &grant.role) + " to"), &grant.user)
        }
        Request::AuthUserRevokeRole(revoke) => describe(
            &(describe("revoke role", &revoke.role) + " of"),
            &revoke.name,
        ),
        Request::AuthRoleAdd(add) => describe("add role", &add.name),
        Request::AuthRoleDelete(delete) => describe("delete role", &delete.role),
        Request::AuthRoleGrantPermission(grant) => {
            describe("grant a permission to role", &grant.name)
        }
        Request::AuthRoleRevokePermission(revoke) => {
            describe("revoke a permission of role", &revoke.role)
        }
        _ => return None,
    })
}
