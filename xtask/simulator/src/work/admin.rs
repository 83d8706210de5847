//! What an administrator does alongside the other clients: maintenance, auth, alarms, downgrades and backups.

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
use node_api::grpc::error::{Result, ServerError};
use rand::RngExt;
use testkit::request;

use super::keys::{random_key, read_all};
use crate::{
    client::{Client, ROOT, save_backup},
    history::Backup,
    restore::read_restored,
    system,
};

/// Maximum time until an alarm is cleared.
const MAX_ALARM_DURATION: Duration = Duration::from_secs(3);
/// Maximum time until a downgrade is canceled. The leader lowers the cluster version within 4 s.
const MAX_DOWNGRADE_DURATION: Duration = Duration::from_secs(12);

pub async fn compact(client: &mut Client) -> Result<()> {
    client.call(StatusRequest {}).await?;
    let revision = (client.revision - client.rng.random_range(0..10)).max(1);
    let physical = client.rng.random();
    client
        .call(CompactionRequest { revision, physical })
        .await
        .map(drop)
}

/// Requests the hash at the same revision from all members.
pub async fn request_hashes(client: &mut Client) -> Result<()> {
    client.call(StatusRequest {}).await?;
    let revision = (client.revision - client.rng.random_range(0..10)).max(1);
    for member in client.cluster.machine_ids() {
        client.member = member;
        drop(client.call(HashKvRequest { revision }).await);
    }
    Ok(())
}

pub async fn enable_auth(client: &mut Client) {
    /// A rejection means that an earlier attempt succeeded.
    async fn retry_until_applied<M: Method<Response: Clone>>(client: &mut Client, request: M) {
        while !matches!(
            client.call(request.clone()).await,
            Ok(_) | Err(ServerError::Apply(_))
        ) {}
    }
    retry_until_applied(client, request::add_user(ROOT, ROOT)).await;
    retry_until_applied(client, request::grant_role(ROOT, ROOT)).await;
    retry_until_applied(client, AuthEnableRequest {}).await;
}

/// Adds a role with a permission, and deletes it. After each of the two steps, reads the role from a random member.
pub async fn add_and_delete_role(client: &mut Client) -> Result<()> {
    let role = client.unique_value(0);
    let name = role.clone();
    let get_role = AuthRoleGetRequest { role: role.clone() };
    client
        .call(AuthRoleAddRequest { name: name.clone() })
        .await?;
    let perm = Some(Permission {
        key: random_key(client),
        ..Default::default()
    });
    client
        .call(AuthRoleGrantPermissionRequest { name, perm })
        .await?;
    client.switch_to_random_member();
    drop(client.call(get_role.clone()).await);
    client.call(AuthRoleDeleteRequest { role }).await?;
    client.switch_to_random_member();
    client.call(get_role).await.map(drop)
}

/// Raises the `NOSPACE` alarm for a while.
pub async fn raise_alarm(client: &mut Client) {
    drop(client.call(alarm_request(AlarmAction::Activate)).await);
    client.switch_to_random_member();
    drop(client.call(alarm_request(AlarmAction::Get)).await);
    client.sleep_up_to(MAX_ALARM_DURATION).await;
    while clear_alarm(client).await.is_err() {}
    client.switch_to_random_member();
    drop(client.call(alarm_request(AlarmAction::Get)).await);
}

pub async fn clear_alarm(client: &mut Client) -> Result<()> {
    client
        .call(alarm_request(AlarmAction::Deactivate))
        .await
        .map(drop)
}

fn alarm_request(action: AlarmAction) -> AlarmRequest {
    request::alarm(action, 1, AlarmType::Nospace)
}

pub async fn downgrade(client: &mut Client) {
    let request = |action| DowngradeRequest {
        action: action as i32,
        version: "3.5".into(),
    };
    drop(client.call(request(DowngradeAction::Enable)).await);
    client.sleep_up_to(MAX_DOWNGRADE_DURATION).await;
    drop(client.call(request(DowngradeAction::Cancel)).await);
}

/// Saves a snapshot of the client's member, and restores it.
pub async fn back_up(client: &mut Client) -> Result<()> {
    client.call(read_all()).await?;
    let member = client.member;
    let min_revision = client.revision;
    let file = save_backup(client).await?;
    let at = system::now();
    let restored = read_restored(&file, read_all()).await;
    let mut journal = client.cluster.journal.lock();
    journal.count("restores");
    journal.history.backups.push(Backup {
        member,
        at,
        min_revision,
        restored,
    });
    Ok(())
}
