//! One data directory, used in turn by Go's server and ours. Each must find the keys, history, members, users, leases
//! and alarms of the other.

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

/// Number of changes of the server.
const TURNS: usize = 4;
/// Number of puts in a turn.
const PUTS: usize = 300;
/// Time to live of leases, longer than the scenario.
const LEASE_S: i64 = 600;
/// Longest time until a restarted member lets users log in.
const LOG_IN_DEADLINE: Duration = Duration::from_secs(30);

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

/// Starts Go's server and ours in turn on one directory, and compares the data after each change.
pub(super) fn alternate(server: &Path, go: &GoEtcd) -> Result<()> {
    Cluster::new(&[&go.etcd], &["--snapshot-count=100"])?.run(|cluster| {
        let url = cluster.members[0].client_url.clone();
        block_on(async {
            set_up_users(&url).await?;
            // This learner never starts.
            let learner = request::add_learner("http://127.0.0.1:1");
            logged_in(&url, "root")?.call(learner).await?;
            anyhow::Ok(())
        })?;
        let mut left = block_on(work(&url, 1))?;
        for turn in 1..=TURNS {
            let member = &mut cluster.members[0];
            // The pattern repeats after four turns, so that each server is killed in one and stopped in another.
            if turn % 4 < 2 {
                member.kill();
            } else {
                member.terminate()?;
            }
            replace(member, if turn % 2 == 1 { server } else { &go.etcd }, go);
            // Do not wait for health: the alarm makes the member unhealthy. A login shows that it serves.
            cluster.start(0)?;
            let found = block_on(contents(&url))?;
            if found != left {
                bail!("turn {turn}: found {found:?}, expected {left:?}");
            }
            left = block_on(work(&url, 1 + turn as i64))?;
        }
        println!(
            "{TURNS} changes of the server; the last left revision {}",
            left.revision
        );
        Ok(())
    })
}

/// Flags for frequent snapshots and a short log.
pub(super) fn snapshot_flags(go: &GoEtcd) -> [&'static str; 2] {
    let short_log = match go.release {
        "3.5.35" => "--experimental-snapshot-catchup-entries=500",
        _ => "--snapshot-catchup-entries=500",
    };
    ["--snapshot-count=1000", short_log]
}

/// Makes `program` the server of a stopped member. Our server announces Go's version, so that Go's server can replace
/// it again. For 3.7 it needs no flag.
pub(super) fn replace(member: &mut Member, program: &Path, go: &GoEtcd) {
    const ANNOUNCED: &str = "--announced-server-version=";
    member.program = program.to_path_buf();
    member.extra.retain(|flag| !flag.starts_with(ANNOUNCED));
    if program != go.etcd && !go.version.starts_with("3.7") {
        member.extra.push(format!("{ANNOUNCED}{}", go.version));
    }
}

/// With a shared key every member accepts the tokens of the others, also after a restart.
pub(super) fn share_token_key(cluster: &mut Cluster) -> Result<()> {
    let key = cluster.members[0].data_dir.with_file_name("token.key");
    workspace::write(&key, &cluster.token)?;
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}",
        key.display()
    );
    for member in &mut cluster.members {
        member.extra.push(flag.clone());
    }
    Ok(())
}

/// Changes data of every kind, and raises an alarm at the end. `lease` is the id of a new lease.
pub(super) async fn work(url: &str, lease: i64) -> Result<Contents> {
    let client = logged_in(url, "root")?;
    client.call(alarm(AlarmAction::Deactivate)).await?;
    client.call(request::grant_lease(lease, LEASE_S)).await?;
    for at in 0..PUTS {
        let key = put(format!("key/{}", at % 50), format!("value {lease} {at}"));
        let lease = if at % 10 == 0 { lease } else { 0 };
        client.call(PutRequest { lease, ..key }).await?;
    }
    let delete = request::delete("key/1", "key/2");
    client.call(delete).await?;
    let revision = client.revision().await? - 100;
    client.call(request::physical_compaction(revision)).await?;
    client.call(alarm(AlarmAction::Activate)).await?;
    contents(url).await
}

/// Reads the data of a member.
pub(super) async fn contents(url: &str) -> Result<Contents> {
    let client = logged_in(url, "root")?;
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
        alarms: client.call(alarm(AlarmAction::Get)).await?.alarms.len(),
    })
}

/// A request about the alarm that [`work`] raises.
pub(super) fn alarm(action: AlarmAction) -> AlarmRequest {
    request::alarm(action, 0, AlarmType::Nospace)
}

/// Adds `root` and a user with permissions for the keys that begin with its name, and turns auth on. Their passwords
/// are their names.
pub(super) async fn set_up_users(url: &str) -> Result<()> {
    let client = Client::lazy(url)?;
    for name in ["root", "ann"] {
        client.call(user(name)).await?;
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

/// A new user whose password is its name.
pub(super) fn user(name: &'static str) -> AuthUserAddRequest {
    request::add_user(name, name)
}

/// Logs in a user whose password is its name, and returns the token.
pub(super) fn log_in(url: &str, name: &'static str) -> Result<String> {
    let client = Client::lazy(url)?;
    let request = request::authenticate(name, name);
    let answer = eventually(LOG_IN_DEADLINE, || {
        Ok(block_on(client.call(request.clone()))?)
    })?;
    Ok(String::from_utf8(answer.token.into())?)
}

/// A client of a user whose password is its name.
pub(super) fn logged_in(url: &str, name: &'static str) -> Result<Client> {
    Ok(Client::lazy(url)?.by(Some(&log_in(url, name)?)))
}
