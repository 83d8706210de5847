//! Roles, alarms and restored backups equal the model's.

use kvstore::{
    ApplyError,
    pb::etcdserverpb::{AlarmRequest, AuthRoleGetRequest, alarm_request::AlarmAction},
};
use node_bin::grpc::error::ServerError;

use super::{Checked, broken};
use crate::{
    history::{Backup, History, Time, brief},
    model::Model,
};

/// A read of a role is linearizable.
pub fn roles(history: &History, model: &Model) -> Checked {
    for call in history.calls::<AuthRoleGetRequest>() {
        let found = match &call.answer {
            Ok(role) => Some(!role.perm.is_empty()),
            Err(ServerError::Apply(ApplyError::RoleNotFound)) => None,
            Err(_) => continue,
        };
        let role = model.auth.roles.get(&call.request.role);
        let right = role.map_or(vec![None], |role| role.during(call.sent..call.ended));
        if !right.contains(&found) {
            let evidence =
                format!("{call}\nwhether the role has a permission in the log: {right:?}");
            return broken("auth: a role is wrong", call.ended, evidence);
        }
    }
    Ok(())
}

/// A read of the alarms is linearizable.
pub fn alarms(history: &History, model: &Model) -> Checked {
    for (call, response) in history.answers::<AlarmRequest>() {
        let right = model.alarm.during(call.sent..call.ended);
        if call.request.action() == AlarmAction::Get
            && !right.contains(&!response.alarms.is_empty())
        {
            let evidence = format!("{call}\nwhether the alarm is raised in the log: {right:?}");
            return broken("alarm: the list is wrong", call.ended, evidence);
        }
    }
    Ok(())
}

/// A backup can be restored. It has the keys of one revision, and all that its member had answered before.
pub fn backups(history: &History, model: &Model) -> Checked {
    for Backup {
        member,
        at,
        known,
        restored,
    } in &history.backups
    {
        let saved = format!(
            "{}  n{member} has sent a snapshot after revision {known}",
            Time(*at)
        );
        let response = match restored {
            Ok(response) => response,
            Err(why) => {
                return broken(
                    "backup: it cannot be restored",
                    *at,
                    format!("{saved}\n{why}"),
                );
            }
        };
        let revision = response.header.unwrap_or_default().revision;
        let keys = model.keys.range(b"a", b"z", revision);
        if !(*known..=model.keys.revision).contains(&revision) || response.kvs != keys {
            let restored = brief(response);
            let keys = brief(&keys);
            let evidence =
                format!("{saved}\nthe restored member has {restored}\nthe log has {keys}");
            return broken("backup: it is old or wrong", *at, evidence);
        }
    }
    Ok(())
}
