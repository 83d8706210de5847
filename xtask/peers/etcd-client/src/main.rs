//! Exercises the `etcd-client` crate's API against a cluster.
//!
//! The argument is a comma-separated list of the members' client URLs. It panics on the first failure.

use std::{env, time::Duration};

use etcd_client::{
    AlarmAction, AlarmType, Client, Compare, CompareOp, ConnectOptions, Error, EventType,
    GetOptions, LockOptions, Permission, ProclaimOptions, PutOptions, ResignOptions, Txn, TxnOp,
    WatchOptions,
};
use tokio::time::timeout;

/// Timeout for the whole run.
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let urls = env::args().nth(1).expect("an argument with URLs");
    let urls: Vec<String> = urls.split(',').map(str::to_owned).collect();
    let checks = async {
        let client = Client::connect(&urls, None).await?;
        check_kv_and_watch(client.clone()).await?;
        check_leases(client.clone()).await?;
        check_locks_and_elections(client.clone()).await?;
        check_maintenance(client.clone(), urls.len()).await?;
        check_auth(client, &urls).await
    };
    timeout(TIMEOUT, checks).await.expect("calls do not end")?;
    println!("etcd-client: keys, watches, leases, locks, elections, maintenance and users");
    Ok(())
}

async fn check_kv_and_watch(mut client: Client) -> Result<(), Error> {
    let mut events = client
        .watch("rs/", Some(WatchOptions::new().with_prefix()))
        .await?;
    let create_response = events.message().await?.expect("a first response");
    assert!(create_response.created() && !create_response.canceled());

    client.put("rs/a", "1", None).await?;
    let put_response = client
        .put("rs/a", "2", Some(PutOptions::new().with_prev_key()))
        .await?;
    assert_eq!(
        put_response.prev_key().expect("the old value").value(),
        b"1"
    );
    let move_txn = Txn::new()
        .when([
            Compare::value("rs/a", CompareOp::Equal, "2"),
            Compare::version("rs/a", CompareOp::Greater, 1),
        ])
        .and_then([TxnOp::put("rs/b", "3", None), TxnOp::delete("rs/a", None)])
        .or_else([TxnOp::get("rs/a", None)]);
    assert!(client.txn(move_txn).await?.succeeded());
    let kvs = client
        .get("rs/", Some(GetOptions::new().with_prefix()))
        .await?;
    let kvs: Vec<_> = kvs.kvs().iter().map(|kv| (kv.key(), kv.value())).collect();
    assert_eq!(kvs, [(&b"rs/b"[..], &b"3"[..])]);

    let mut received = Vec::new();
    while received.len() < 4 {
        let response = events.message().await?.expect("the stream goes on");
        received.extend(response.events().iter().map(|event| {
            let kv = event.kv().expect("a key");
            (event.event_type(), kv.key().to_vec(), kv.value().to_vec())
        }));
    }
    received[2..].sort_by(|a, b| a.1.cmp(&b.1));
    let put = |key: &str, value: &str| (EventType::Put, key.into(), value.into());
    let delete_event = (EventType::Delete, "rs/a".into(), Vec::new());
    let expected = [
        put("rs/a", "1"),
        put("rs/a", "2"),
        delete_event,
        put("rs/b", "3"),
    ];
    assert_eq!(received, expected);
    let revision = put_response.header().expect("a header").revision();
    client.compact(revision, None).await?;
    Ok(())
}

async fn check_leases(mut client: Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    let with_lease = PutOptions::new().with_lease(lease);
    client.put("rs/leased", "4", Some(with_lease)).await?;
    let (mut keeper, mut renewals) = client.lease_keep_alive(lease).await?;
    keeper.keep_alive().await?;
    let renewal = renewals.message().await?.expect("a renewal");
    assert_eq!((renewal.id(), renewal.ttl()), (lease, 60));
    let response = client.leases().await?;
    assert!(response.leases().iter().any(|status| status.id() == lease));
    client.lease_revoke(lease).await?;
    assert!(client.get("rs/leased", None).await?.kvs().is_empty());
    Ok(())
}

async fn check_locks_and_elections(mut client: Client) -> Result<(), Error> {
    let lease = client.lease_grant(60, None).await?.id();
    let options = LockOptions::new().with_lease(lease);
    let key = client.lock("rs-lock", Some(options)).await?.key().to_vec();
    client.unlock(key).await?;

    let campaign = client.campaign("rs-election", "one", lease).await?;
    let leader = campaign.leader().expect("a leader").clone();
    let proclaim = ProclaimOptions::new().with_leader(leader.clone());
    client.proclaim("two", Some(proclaim)).await?;
    let leader_response = client.leader("rs-election").await?;
    assert_eq!(leader_response.kv().expect("a leader").value(), b"two");
    let mut leaders = client.observe("rs-election").await?;
    let observe_response = leaders.message().await?.expect("a leader");
    assert_eq!(observe_response.kv().expect("a leader").value(), b"two");
    let resign = ResignOptions::new().with_leader(leader);
    client.resign(Some(resign)).await?;
    client.lease_revoke(lease).await?;
    Ok(())
}

async fn check_maintenance(mut client: Client, members: usize) -> Result<(), Error> {
    assert_eq!(client.member_list().await?.members().len(), members);
    assert!(client.status().await?.version().starts_with("3."));
    let alarms = client
        .alarm(AlarmAction::Get, AlarmType::None, None)
        .await?;
    assert!(alarms.alarms().is_empty());
    client.defragment().await?;
    client.hash_kv(0).await?;
    let mut snapshot = client.snapshot().await?;
    let mut bytes = 0;
    while let Some(chunk) = snapshot.message().await? {
        bytes += chunk.blob().len();
    }
    // The size is a multiple of the page size plus the checksum.
    assert_eq!(bytes % 512, 32);
    Ok(())
}

async fn check_auth(mut client: Client, urls: &[String]) -> Result<(), Error> {
    client.user_add("root", "secret", None).await?;
    client.role_add("root").await?;
    client.user_grant_role("root", "root").await?;
    client.user_add("rs", "secret", None).await?;
    client.role_add("rs").await?;
    let permission = Permission::read_write("rs/").with_prefix();
    client.role_grant_permission("rs", permission).await?;
    client.user_grant_role("rs", "rs").await?;
    client.auth_enable().await?;

    let credentials = |name: &str| ConnectOptions::new().with_user(name, "secret");
    let mut user = Client::connect(urls, Some(credentials("rs"))).await?;
    user.put("rs/mine", "5", None).await?;
    let error = user
        .put("other", "6", None)
        .await
        .expect_err("no permission");
    assert!(error.to_string().contains("permission denied"), "{error}");

    let mut root = Client::connect(urls, Some(credentials("root"))).await?;
    root.auth_disable().await?;
    for name in ["rs", "root"] {
        root.user_delete(name).await?;
        root.role_delete(name).await?;
    }
    Ok(())
}
