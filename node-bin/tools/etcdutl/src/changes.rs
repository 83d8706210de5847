//! Describes the changes that Raft entries request.
//!
//! Invariant: values, passwords and tokens are never printed, and all client-supplied names are quoted.

use go_fmt::quoted;
use kvstore::{
    Request,
    pb::etcdserverpb::{
        AlarmType, DeleteRangeRequest, TxnRequest, alarm_request::AlarmAction, request_op,
    },
    salvage::decode_request,
};
use node_cli::names::quoted_key;
use transport_core::raftpb::{ConfChangeType, Entry, EntryType, decode_conf_change};

/// Maximum number of puts in a list. Every other change is listed, because it may remove something.
const MAX_PUTS: usize = 20;

/// Lists what entries with an unknown outcome may change, one indented line each. Membership changes are left out.
pub(crate) fn list<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Vec<String> {
    let mut list = List::default();
    let normal = (entries.into_iter()).filter(|entry| entry.kind() == Some(EntryType::Normal));
    for (_, request) in normal.filter_map(decode_request) {
        match &request {
            Request::Put(put) => list.put(&put.key),
            Request::DeleteRange(delete) => list.lines.push(describe_delete(delete)),
            Request::Txn(txn) => list.txn(txn),
            Request::LeaseRevoke(revoke) => {
                (list.lines).push(format!(
                    "revoke lease {:016x} and delete its keys",
                    revoke.id
                ));
            }
            other => list.lines.extend(describe_non_key_request(other)),
        }
    }
    if list.puts > MAX_PUTS {
        (list.lines).push(format!("and {} more puts", list.puts - MAX_PUTS));
    }
    list.lines.iter().map(|line| format!("  {line}")).collect()
}

#[derive(Default)]
struct List {
    lines: Vec<String>,
    puts: usize,
}

impl List {
    fn put(&mut self, key: &[u8]) {
        self.puts += 1;
        if self.puts <= MAX_PUTS {
            self.lines.push(format!("put {}", quoted_key(key)));
        }
    }

    fn txn(&mut self, txn: &TxnRequest) {
        let operations = txn.success.iter().chain(&txn.failure);
        for operation in operations.flat_map(|operation| &operation.request) {
            match operation {
                request_op::Request::RequestPut(put) => self.put(&put.key),
                request_op::Request::RequestDeleteRange(delete) => {
                    self.lines.push(describe_delete(delete));
                }
                request_op::Request::RequestTxn(nested) => self.txn(nested),
                request_op::Request::RequestRange(_) => {}
            }
        }
    }
}

pub(crate) fn describe_delete(request: &DeleteRangeRequest) -> String {
    let key = &request.key[..];
    let end = &request.range_end[..];
    let is_prefix = key
        .split_last()
        .zip(end.split_last())
        .is_some_and(|(key, end)| key.1 == end.1 && key.0.checked_add(1) == Some(*end.0));
    match end {
        [] => format!("delete {}", quoted_key(key)),
        [0] => format!("delete from {}", quoted_key(key)),
        _ if is_prefix => format!("delete prefix {}", quoted_key(key)),
        _ => format!("delete from {} before {}", quoted_key(key), quoted_key(end)),
    }
}

pub(crate) fn describe_conf_change(entry: &Entry) -> Option<String> {
    let change = decode_conf_change(entry.data.clone()).ok()?;
    let verb = match change.kind()? {
        ConfChangeType::AddNode => "add or promote",
        ConfChangeType::AddLearnerNode => "add learner",
        ConfChangeType::RemoveNode => "remove",
        ConfChangeType::UpdateNode => "update",
    };
    Some(format!("{verb} member {:x}", change.node_id))
}

/// Describes a request that does not write keys. Returns `None` for reads, authentication and internal requests.
pub(crate) fn describe_non_key_request(request: &Request) -> Option<String> {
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
