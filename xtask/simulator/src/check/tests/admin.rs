//! Invalid histories of roles, alarms and backups.

use testkit::request;

use super::*;
use crate::history::Backup;

fn get_role(history: &mut History, at: u64, exists: bool) {
    let response = exists.then(Default::default);
    let response = response.ok_or(ApplyError::RoleNotFound.into());
    history.record_rpc(
        at,
        AuthRoleGetRequest {
            role: "role".into(),
        },
        response,
    );
}

#[test]
fn a_role_is_visible_from_its_creation_until_its_deletion() {
    let read_role = |at, exists| {
        move |h: &mut History| {
            h.record_apply(
                20,
                Request::AuthRoleAdd(AuthRoleAddRequest {
                    name: "role".into(),
                }),
            );
            h.record_apply(
                30,
                Request::AuthRoleDelete(AuthRoleDeleteRequest {
                    role: "role".into(),
                }),
            );
            get_role(h, at, exists);
        }
    };
    for (at, exists) in [(15, false), (25, true), (35, false)] {
        accepts(read_role(at, exists));
        rejects("a role is wrong", read_role(at, !exists));
    }
    rejects("a role is wrong", |h| get_role(h, 20, true));
}

#[test]
fn a_write_needs_the_latest_auth_revision() {
    let put_at = |auth_revision| {
        move |h: &mut History| {
            h.record_apply(20, Request::AuthUserAdd(Default::default()));
            h.record_apply(20, Request::AuthUserGrantRole(Default::default()));
            h.record_apply(20, Request::AuthEnable(Default::default()));
            h.record_apply(21, Request::Put(put(5)));
            let header = RequestHeader {
                id: 1,
                username: "root".into(),
                auth_revision,
            };
            h.applied.last_mut().unwrap().entry.data = Request::Put(put(5)).encode(&header);
            h.acknowledge(21, put(5), 5);
        }
    };
    accepts(put_at(3));
    rejects("write is wrong", put_at(2));
}

#[test]
fn an_active_alarm_is_listed_and_rejects_puts() {
    let alarm = |action| request::alarm(action, 1, AlarmType::Nospace);
    let raise = |h: &mut History| {
        h.record_apply(
            20,
            Request::Alarm(alarm(alarm_request::AlarmAction::Activate)),
        )
    };
    let list_alarms = |at, count| {
        move |h: &mut History| {
            raise(h);
            let alarms = vec![AlarmMember::default(); count];
            let response = AlarmResponse {
                header: None,
                alarms,
            };
            h.record_rpc(at, alarm(alarm_request::AlarmAction::Get), Ok(response));
        }
    };
    accepts(list_alarms(19, 0));
    accepts(list_alarms(21, 1));
    rejects("list is wrong", list_alarms(19, 1));
    rejects("list is wrong", list_alarms(21, 0));
    rejects("write is wrong", |h| {
        raise(h);
        h.record_apply(21, Request::Put(put(5)));
        h.acknowledge(21, put(5), 5);
    });
}

#[test]
fn a_backup_has_the_keys_of_one_recent_revision() {
    let backup = |restored| {
        move |h: &mut History| {
            h.backups.push(Backup {
                member: 0,
                at: secs(9),
                min_revision: 3,
                restored,
            })
        }
    };
    let backup_with = |revision, kv_revision| {
        backup(Ok(RangeResponse {
            header: header(revision),
            kvs: vec![kv(kv_revision)],
            ..Default::default()
        }))
    };
    accepts(backup_with(3, 3));
    accepts(backup_with(4, 4));
    for (revision, kv_revision) in [(2, 2), (4, 3), (5, 4)] {
        rejects("old or wrong", backup_with(revision, kv_revision));
    }
    rejects("cannot be restored", backup(Err("it fails".into())));
}
