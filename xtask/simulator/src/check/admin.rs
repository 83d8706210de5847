//! Checks that roles, alarms and restored backups match the model.

use kvstore::{
    ApplyError,
    pb::etcdserverpb::{AlarmRequest, AuthRoleGetRequest, alarm_request::AlarmAction},
};
use node_api::grpc::error::ServerError;

use super::{CheckResult, report_violation};
use crate::{
    history::{Backup, History, Time, summarize},
    model::Model,
};

/// Checks that role reads are linearizable.
pub fn check_roles(history: &History, model: &Model) -> CheckResult {
    for rpc in history.rpcs::<AuthRoleGetRequest>() {
        let actual = match &rpc.response {
            Ok(role) => Some(!role.perm.is_empty()),
            Err(ServerError::Apply(ApplyError::RoleNotFound)) => None,
            Err(_) => continue,
        };
        let role = model.auth.roles.get(&rpc.request.role);
        let allowed = role.map_or(vec![None], |role| {
            role.values_during(rpc.sent_at..rpc.finished_at)
        });
        if !allowed.contains(&actual) {
            let evidence =
                format!("{rpc}\nwhether the role has a permission in the log: {allowed:?}");
            return report_violation("auth: a role is wrong", rpc.finished_at, evidence);
        }
    }
    Ok(())
}

/// Checks that alarm reads are linearizable.
pub fn check_alarms(history: &History, model: &Model) -> CheckResult {
    for (rpc, response) in history.responses::<AlarmRequest>() {
        let allowed = model.alarm.values_during(rpc.sent_at..rpc.finished_at);
        if rpc.request.action() == AlarmAction::Get
            && !allowed.contains(&!response.alarms.is_empty())
        {
            let evidence = format!("{rpc}\nwhether the alarm is raised in the log: {allowed:?}");
            return report_violation("alarm: the list is wrong", rpc.finished_at, evidence);
        }
    }
    Ok(())
}

/// Checks that each backup can be restored, contains the keys of a single revision, and includes everything that its
/// member had acknowledged before.
pub fn check_backups(history: &History, model: &Model) -> CheckResult {
    for Backup {
        member,
        at,
        min_revision: known,
        restored,
    } in &history.backups
    {
        let description = format!(
            "{}  n{member} has sent a snapshot after revision {known}",
            Time(*at)
        );
        let response = match restored {
            Ok(response) => response,
            Err(error) => {
                return report_violation(
                    "backup: it cannot be restored",
                    *at,
                    format!("{description}\n{error}"),
                );
            }
        };
        let revision = response.header.unwrap_or_default().revision;
        let keys = model.keys.range(b"a", b"z", revision);
        if !(*known..=model.keys.revision).contains(&revision) || response.kvs != keys {
            let restored_summary = summarize(response);
            let keys = summarize(&keys);
            let evidence = format!(
                "{description}\nthe restored member has {restored_summary}\nthe log has {keys}"
            );
            return report_violation("backup: it is old or wrong", *at, evidence);
        }
    }
    Ok(())
}
