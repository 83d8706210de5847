//! What an administrator does beside the other clients: upkeep, auth, alarms, downgrades and backups.

use std::time::Duration;

use kvstore::{
    methods::Method,
    pb::{
        authpb::Permission,
        etcdserverpb::{
            AlarmRequest, AlarmType, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest,
            AuthRoleGetRequest, AuthRoleGrantPermissionRequest, CompactionRequest,
            DowngradeRequest, HashKvRequest, StatusRequest, alarm_request::AlarmAction,
            downgrade_request::DowngradeAction,
        },
    },
};
use node_bin::grpc::error::{Result, ServerError};
use rand::Rng;
use testkit::request;

use super::keys::{key, read_all};
use crate::{
    client::{Client, ROOT, save_backup},
    history::Backup,
    restore::read_restored,
    system,
};

/// Longest time until an alarm is cleared.
const ALARM_MAX: Duration = Duration::from_secs(3);
/// Longest time until a downgrade is cancelled. The leader lowers the cluster's version within 4 s.
const DOWNGRADE_MAX: Duration = Duration::from_secs(12);

pub async fn compact(client: &mut Client) -> Result<()> {
    client.call(StatusRequest {}).await?;
    let revision = (client.revision - client.random.random_range(0..10)).max(1);
    let physical = client.random.random();
    client
        .call(CompactionRequest { revision, physical })
        .await
        .map(drop)
}

/// Asks all members for their hash at the same revision.
pub async fn hash(client: &mut Client) -> Result<()> {
    client.call(StatusRequest {}).await?;
    let revision = (client.revision - client.random.random_range(0..10)).max(1);
    for member in client.cluster.numbers() {
        client.member = member;
        drop(client.call(HashKvRequest { revision }).await);
    }
    Ok(())
}

pub async fn enable_auth(client: &mut Client) {
    /// A refusal means that an earlier try has worked.
    async fn insist<M: Method<Response: Clone>>(client: &mut Client, request: M) {
        while !matches!(
            client.call(request.clone()).await,
            Ok(_) | Err(ServerError::Apply(_))
        ) {}
    }
    insist(client, request::add_user(ROOT, ROOT)).await;
    insist(client, request::grant_role(ROOT, ROOT)).await;
    insist(client, AuthEnableRequest {}).await;
}

/// Adds a role with a permission, and deletes it. After each of the two, a random member is asked for the role.
pub async fn use_role(client: &mut Client) -> Result<()> {
    let role = client.unique(0);
    let name = role.clone();
    let get = AuthRoleGetRequest { role: role.clone() };
    client
        .call(AuthRoleAddRequest { name: name.clone() })
        .await?;
    let perm = Some(Permission {
        key: key(client),
        ..Default::default()
    });
    client
        .call(AuthRoleGrantPermissionRequest { name, perm })
        .await?;
    client.change_member();
    drop(client.call(get.clone()).await);
    client.call(AuthRoleDeleteRequest { role }).await?;
    client.change_member();
    client.call(get).await.map(drop)
}

/// Raises the alarm `NOSPACE` for a time.
pub async fn raise_alarm(client: &mut Client) {
    drop(client.call(alarm(AlarmAction::Activate)).await);
    client.change_member();
    drop(client.call(alarm(AlarmAction::Get)).await);
    client.rest(ALARM_MAX).await;
    while clear_alarm(client).await.is_err() {}
    client.change_member();
    drop(client.call(alarm(AlarmAction::Get)).await);
}

pub async fn clear_alarm(client: &mut Client) -> Result<()> {
    client.call(alarm(AlarmAction::Deactivate)).await.map(drop)
}

fn alarm(action: AlarmAction) -> AlarmRequest {
    request::alarm(action, 1, AlarmType::Nospace)
}

pub async fn downgrade(client: &mut Client) {
    let request = |action| DowngradeRequest {
        action: action as i32,
        version: "3.5".into(),
    };
    drop(client.call(request(DowngradeAction::Enable)).await);
    client.rest(DOWNGRADE_MAX).await;
    drop(client.call(request(DowngradeAction::Cancel)).await);
}

/// Saves a snapshot of the client's member, and restores it.
pub async fn back_up(client: &mut Client) -> Result<()> {
    client.call(read_all()).await?;
    let member = client.member;
    let known = client.revision;
    let file = save_backup(client).await?;
    let at = system::now();
    let restored = read_restored(&file, read_all()).await;
    let mut pages = client.cluster.journal.open();
    pages.count("restores");
    pages.history.backups.push(Backup {
        member,
        at,
        known,
        restored,
    });
    Ok(())
}
