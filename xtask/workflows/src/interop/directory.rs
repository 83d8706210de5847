//! etcd and node-bin take turns running on one data directory. Each must read the keys, history, members, users, leases
//! and alarms that the other wrote.

use std::{path::Path, time::Duration};

use anyhow::{Result, bail};
use bytes::Bytes;
use kvstore::pb::{
    authpb::{Permission, permission::Type},
    etcdserverpb::{
        self as pb, AlarmRequest, AlarmType, AuthEnableRequest, AuthRoleAddRequest,
        AuthRoleGrantPermissionRequest, AuthUserAddRequest, AuthUserListRequest,
        LeaseLeasesRequest, MemberListRequest, PutRequest, alarm_request::AlarmAction,
    },
};
use testkit::request::{self, put};

use crate::{
    client::{Client, HashKv, block_on},
    cluster::{Cluster, Member},
    go_etcd::GoEtcd,
    process::eventually,
    workspace,
};

/// Number of times the server is swapped.
const ROUNDS: usize = 4;
/// Number of puts per round.
const PUTS: usize = 300;
/// Time to live of leases, longer than the scenario.
const LEASE_TTL_S: i64 = 600;
/// Timeout for a restarted member to accept logins.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The data of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Contents {
    revision: i64,
    hash: HashKv,
    pub members: Vec<pb::Member>,
    pub users: Vec<Bytes>,
    pub leases: Vec<i64>,
    pub alarms: usize,
}

/// Alternates between etcd and node-bin on one directory, and compares the data after each swap.
pub(super) fn alternate_servers(server: &Path, etcd: &GoEtcd) -> Result<()> {
    Cluster::new(&[&etcd.etcd], &["--snapshot-count=100"])?.run(|cluster| {
        let url = cluster.members[0].client_url.clone();
        block_on(async {
            set_up_users(&url).await?;
            // This learner never starts.
            let learner = request::add_learner("http://127.0.0.1:1");
            authenticated_client(&url, "root")?.call(learner).await?;
            anyhow::Ok(())
        })?;
        let mut expected = block_on(run_workload(&url, 1))?;
        for round in 1..=ROUNDS {
            let member = &mut cluster.members[0];
            // The pattern repeats every four rounds, so each server is both killed and stopped gracefully.
            if round % 4 < 2 {
                member.kill();
            } else {
                member.terminate()?;
            }
            replace_binary(
                member,
                if round % 2 == 1 { server } else { &etcd.etcd },
                etcd,
            );
            // Do not wait for the health check, because the alarm makes the member unhealthy. A successful login shows
            // that it is serving.
            cluster.start(0)?;
            let actual = block_on(read_contents(&url))?;
            if actual != expected {
                bail!("turn {round}: found {actual:?}, expected {expected:?}");
            }
            expected = block_on(run_workload(&url, 1 + round as i64))?;
        }
        println!(
            "{ROUNDS} changes of the server; the last left revision {}",
            expected.revision
        );
        Ok(())
    })
}

/// Flags for frequent snapshots and a short log.
pub(super) fn snapshot_flags(etcd: &GoEtcd) -> [&'static str; 2] {
    let short_log = match etcd.release {
        "3.5.35" => "--experimental-snapshot-catchup-entries=500",
        _ => "--snapshot-catchup-entries=500",
    };
    ["--snapshot-count=1000", short_log]
}

/// Sets the server binary of a stopped member. node-bin announces etcd's version, so that etcd can replace it again.
/// For 3.7 it needs no flag.
pub(super) fn replace_binary(member: &mut Member, binary: &Path, etcd: &GoEtcd) {
    const ANNOUNCED_VERSION_FLAG: &str = "--announced-server-version=";
    member.binary = binary.to_path_buf();
    member
        .extra_flags
        .retain(|flag| !flag.starts_with(ANNOUNCED_VERSION_FLAG));
    if binary != etcd.etcd && !etcd.version.starts_with("3.7") {
        member
            .extra_flags
            .push(format!("{ANNOUNCED_VERSION_FLAG}{}", etcd.version));
    }
}

/// Gives all members the same JWT key, so that each accepts the others' tokens, even after a restart.
pub(super) fn share_token_key(cluster: &mut Cluster) -> Result<()> {
    let key = cluster.members[0].data_dir.with_file_name("token.key");
    workspace::write(&key, &cluster.token)?;
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}",
        key.display()
    );
    for member in &mut cluster.members {
        member.extra_flags.push(flag.clone());
    }
    Ok(())
}

/// Modifies every kind of data, and finally raises an alarm. `lease` is the ID of a new lease.
pub(super) async fn run_workload(url: &str, lease: i64) -> Result<Contents> {
    let client = authenticated_client(url, "root")?;
    client
        .call(nospace_alarm_request(AlarmAction::Deactivate))
        .await?;
    client
        .call(request::grant_lease(lease, LEASE_TTL_S))
        .await?;
    for i in 0..PUTS {
        let put_request = put(format!("key/{}", i % 50), format!("value {lease} {i}"));
        let lease = if i % 10 == 0 { lease } else { 0 };
        client
            .call(PutRequest {
                lease,
                ..put_request
            })
            .await?;
    }
    let delete = request::delete("key/1", "key/2");
    client.call(delete).await?;
    let revision = client.revision().await? - 100;
    client.call(request::physical_compaction(revision)).await?;
    client
        .call(nospace_alarm_request(AlarmAction::Activate))
        .await?;
    read_contents(url).await
}

/// Reads the data of a member.
pub(super) async fn read_contents(url: &str) -> Result<Contents> {
    let client = authenticated_client(url, "root")?;
    let mut users = client.call(AuthUserListRequest {}).await?.users;
    users.sort();
    let leases = client.call(LeaseLeasesRequest {}).await?.leases;
    let mut leases: Vec<i64> = leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    Ok(Contents {
        revision: client.revision().await?,
        hash: client.hash_kv(0).await?,
        members: client
            .call(MemberListRequest { linearizable: true })
            .await?
            .members,
        users,
        leases,
        alarms: client
            .call(nospace_alarm_request(AlarmAction::Get))
            .await?
            .alarms
            .len(),
    })
}

/// A request for the alarm that [`run_workload`] raises.
pub(super) fn nospace_alarm_request(action: AlarmAction) -> AlarmRequest {
    request::alarm(action, 0, AlarmType::Nospace)
}

/// Adds `root` and a user with permissions for the keys that begin with its name, and turns auth on. Their passwords
/// are their names.
pub(super) async fn set_up_users(url: &str) -> Result<()> {
    let client = Client::lazy(url)?;
    for name in ["root", "ann"] {
        client.call(add_user_request(name)).await?;
        client
            .call(AuthRoleAddRequest { name: name.into() })
            .await?;
        client.call(request::grant_role(name, name)).await?;
    }
    let permission = Permission {
        perm_type: Type::Readwrite as i32,
        key: "ann".into(),
        range_end: "ano".into(),
    };
    let grant = AuthRoleGrantPermissionRequest {
        name: "ann".into(),
        perm: Some(permission),
    };
    client.call(grant).await?;
    client.call(AuthEnableRequest {}).await?;
    Ok(())
}

/// A request to add a user whose password is its name.
pub(super) fn add_user_request(name: &'static str) -> AuthUserAddRequest {
    request::add_user(name, name)
}

/// Logs in a user whose password is its name, and returns the token.
pub(super) fn log_in(url: &str, name: &'static str) -> Result<String> {
    let client = Client::lazy(url)?;
    let request = request::authenticate(name, name);
    let response = eventually(LOGIN_TIMEOUT, || {
        Ok(block_on(client.call(request.clone()))?)
    })?;
    Ok(String::from_utf8(response.token.into())?)
}

/// Returns a client that is authenticated as a user whose password is its name.
pub(super) fn authenticated_client(url: &str, name: &'static str) -> Result<Client> {
    Ok(Client::lazy(url)?.with_auth_token(Some(&log_in(url, name)?)))
}
