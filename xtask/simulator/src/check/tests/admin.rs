//! Spoiled histories of roles, alarms and backups.

use testkit::request;

use super::*;
use crate::history::Backup;

fn get_role(history: &mut History, at: u64, exists: bool) {
    let answer = exists.then(Default::default);
    let answer = answer.ok_or(ApplyError::RoleNotFound.into());
    history.call(
        at,
        AuthRoleGetRequest {
            role: "role".into(),
        },
        answer,
    );
}

#[test]
fn a_role_is_seen_from_its_entry_until_its_deletion() {
    let seen = |at, exists| {
        move |h: &mut History| {
            h.apply(
                20,
                Request::AuthRoleAdd(AuthRoleAddRequest {
                    name: "role".into(),
                }),
            );
            h.apply(
                30,
                Request::AuthRoleDelete(AuthRoleDeleteRequest {
                    role: "role".into(),
                }),
            );
            get_role(h, at, exists);
        }
    };
    for (at, exists) in [(15, false), (25, true), (35, false)] {
        accepts(seen(at, exists));
        rejects("a role is wrong", seen(at, !exists));
    }
    rejects("a role is wrong", |h| get_role(h, 20, true));
}

#[test]
fn a_write_needs_the_newest_revision_of_auth() {
    let put_at = |auth_revision| {
        move |h: &mut History| {
            h.apply(20, Request::AuthUserAdd(Default::default()));
            h.apply(20, Request::AuthUserGrantRole(Default::default()));
            h.apply(20, Request::AuthEnable(Default::default()));
            h.apply(21, Request::Put(put(5)));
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
fn an_alarm_is_listed_and_refuses_puts() {
    let alarm = |action| request::alarm(action, 1, AlarmType::Nospace);
    let raise = |h: &mut History| {
        h.apply(
            20,
            Request::Alarm(alarm(alarm_request::AlarmAction::Activate)),
        )
    };
    let listed = |at, count| {
        move |h: &mut History| {
            raise(h);
            let alarms = vec![AlarmMember::default(); count];
            let response = AlarmResponse {
                header: None,
                alarms,
            };
            h.call(at, alarm(alarm_request::AlarmAction::Get), Ok(response));
        }
    };
    accepts(listed(19, 0));
    accepts(listed(21, 1));
    rejects("list is wrong", listed(19, 1));
    rejects("list is wrong", listed(21, 0));
    rejects("write is wrong", |h| {
        raise(h);
        h.apply(21, Request::Put(put(5)));
        h.acknowledge(21, put(5), 5);
    });
}

#[test]
fn a_backup_has_the_keys_of_one_recent_revision() {
    let backup = |restored| {
        move |h: &mut History| {
            h.backups.push(Backup {
                member: 0,
                at: s(9),
                known: 3,
                restored,
            })
        }
    };
    let with = |revision, found| {
        backup(Ok(RangeResponse {
            header: header(revision),
            kvs: vec![kv(found)],
            ..Default::default()
        }))
    };
    accepts(with(3, 3));
    accepts(with(4, 4));
    for (revision, found) in [(2, 2), (4, 3), (5, 4)] {
        rejects("old or wrong", with(revision, found));
    }
    rejects("cannot be restored", backup(Err("it fails".into())));
}
