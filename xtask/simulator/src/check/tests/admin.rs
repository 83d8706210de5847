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
        move |history: &mut History| {
            history.record_apply(
                20,
                Request::AuthRoleAdd(AuthRoleAddRequest {
                    name: "role".into(),
                }),
            );
            history.record_apply(
                30,
                Request::AuthRoleDelete(AuthRoleDeleteRequest {
                    role: "role".into(),
                }),
            );
            get_role(history, at, exists);
        }
    };
    for (at, exists) in [(15, false), (25, true), (35, false)] {
        assert_accepted(read_role(at, exists));
        assert_violation("a role is wrong", read_role(at, !exists));
    }
    assert_violation("a role is wrong", |history| get_role(history, 20, true));
}

#[test]
fn a_write_needs_the_latest_auth_revision() {
    let put_at = |auth_revision| {
        move |history: &mut History| {
            history.record_apply(20, Request::AuthUserAdd(Default::default()));
            history.record_apply(20, Request::AuthUserGrantRole(Default::default()));
            history.record_apply(20, Request::AuthEnable(Default::default()));
            history.record_apply(21, Request::Put(put(5)));
            let header = RequestHeader {
                id: 1,
                username: "root".into(),
                auth_revision,
            };
            history.applied.last_mut().unwrap().entry.data = Request::Put(put(5)).encode(&header);
            history.acknowledge(21, put(5), 5);
        }
    };
    assert_accepted(put_at(3));
    assert_violation("write is wrong", put_at(2));
}

#[test]
fn an_active_alarm_is_listed_and_rejects_puts() {
    let alarm = |action| request::alarm(action, 1, AlarmType::Nospace);
    let raise_alarm = |history: &mut History| {
        history.record_apply(
            20,
            Request::Alarm(alarm(alarm_request::AlarmAction::Activate)),
        )
    };
    let list_alarms = |at, count| {
        move |history: &mut History| {
            raise_alarm(history);
            let alarms = vec![AlarmMember::default(); count];
            let response = AlarmResponse {
                header: None,
                alarms,
            };
            history.record_rpc(at, alarm(alarm_request::AlarmAction::Get), Ok(response));
        }
    };
    assert_accepted(list_alarms(19, 0));
    assert_accepted(list_alarms(21, 1));
    assert_violation("list is wrong", list_alarms(19, 1));
    assert_violation("list is wrong", list_alarms(21, 0));
    assert_violation("write is wrong", |history| {
        raise_alarm(history);
        history.record_apply(21, Request::Put(put(5)));
        history.acknowledge(21, put(5), 5);
    });
}

#[test]
fn a_backup_must_be_a_consistent_and_recent_snapshot() {
    let backup = |restored| {
        move |history: &mut History| {
            history.backups.push(Backup {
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
    assert_accepted(backup_with(3, 3));
    assert_accepted(backup_with(4, 4));
    for (revision, kv_revision) in [(2, 2), (4, 3), (5, 4)] {
        assert_violation("old or wrong", backup_with(revision, kv_revision));
    }
    assert_violation("cannot be restored", backup(Err("it fails".into())));
}
