//! Tests of the features that let other programs use an embedded member in their own tests.

use std::{assert_matches, path::Path, time::Duration};

use node_client::{Client, Config};
use node_embed::{
    ClusterState, EmbedError, Member, MemberBuilder, pb::etcdserverpb::MemberListRequest,
};
use tokio::time::timeout;

const ANY_PORT: &str = "http://127.0.0.1:0";
const TIMEOUT: Duration = Duration::from_secs(120);

fn builder(dir: &Path) -> MemberBuilder {
    let builder = Member::builder()
        .data_dir(dir)
        .listen_client_urls([ANY_PORT]);
    // Each member would otherwise reserve two segments of 64 MB.
    builder.flag("--unsafe-wal-segment-bytes=1MiB")
}

async fn start_and_wait(builder: MemberBuilder) -> Member {
    let member = builder.start().await.unwrap();
    timeout(TIMEOUT, member.ready()).await.unwrap().unwrap();
    member
}

fn connect(member: &Member) -> Client {
    let mut config = Config::new(&member.client_urls().join(","));
    config.timeout = TIMEOUT;
    config.dial_timeout = TIMEOUT;
    Client::new(config).unwrap()
}

/// Returns the client URLs and the peer URLs that the cluster has recorded for its only member.
async fn listed_urls(member: &Member) -> [Vec<String>; 2] {
    let list = member
        .client()
        .member_list(MemberListRequest::default())
        .await;
    let [listed_member] = list.unwrap().members.try_into().unwrap();
    [listed_member.client_urls, listed_member.peer_urls].map(|urls| {
        let urls = urls
            .iter()
            .map(|url| String::from_utf8_lossy(url.as_ref()).into_owned());
        urls.collect()
    })
}

#[tokio::test]
async fn a_member_advertises_and_returns_its_assigned_ports() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_and_wait(builder(dir.path()).listen_peer_urls([ANY_PORT])).await;
    let client_urls = member.client_urls();
    let peer_urls = member.peer_urls();
    assert_eq!(
        listed_urls(&member).await,
        [client_urls.clone(), peer_urls.clone()]
    );
    connect(&member).put("key", "value").await.unwrap();
    let peer_address = peer_urls[0].strip_prefix("http://").unwrap();
    std::net::TcpStream::connect(peer_address).unwrap();

    let debug = format!("{member:?}");
    assert!(
        debug.contains(&client_urls[0]) && debug.contains(&peer_urls[0]),
        "{debug}"
    );
    member.stop().await.unwrap();
}

#[tokio::test]
async fn a_dropped_member_stops_and_releases_its_directory() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_and_wait(builder(dir.path())).await;
    connect(&member).put("key", "value").await.unwrap();
    drop(member);
    let restart = async {
        loop {
            match builder(dir.path()).start().await {
                Ok(member) => return member,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let member = timeout(TIMEOUT, restart).await.unwrap();
    assert!(connect(&member).get("key").await.unwrap().is_some());
    member.stop().await.unwrap();
}

#[tokio::test]
async fn a_restarted_member_publishes_its_new_client_port() {
    let dir = tempfile::tempdir().unwrap();
    let first = start_and_wait(builder(dir.path())).await;
    connect(&first).put("key", "value").await.unwrap();
    // A restart with the returned URLs must not listen on etcd's default peer port.
    assert!(first.peer_urls().is_empty());
    first.stop().await.unwrap();

    let second = start_and_wait(builder(dir.path())).await;
    let [client_urls, _] = listed_urls(&second).await;
    assert_eq!(client_urls, second.client_urls());
    let stored = connect(&second).key("key").get().await.unwrap();
    assert_eq!(stored.unwrap().value, "value");
    second.stop().await.unwrap();
}

#[tokio::test]
async fn peer_port_0_is_rejected_in_a_larger_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let base_builder = builder(dir.path()).name("a");
    let fixed_url = "http://127.0.0.1:1";
    let any_port = base_builder.clone().listen_peer_urls([ANY_PORT]);
    for builder in [
        any_port
            .clone()
            .initial_cluster([("a", ANY_PORT), ("b", fixed_url)]),
        any_port.initial_cluster_state(ClusterState::Existing),
        base_builder
            .listen_peer_urls([fixed_url])
            .initial_cluster([("a", fixed_url), ("b", ANY_PORT)]),
    ] {
        let error = builder.start().await.unwrap_err();
        assert_matches!(error, EmbedError::Config(_), "{error}");
        assert!(
            error.to_string().contains("need fixed peer ports"),
            "{error}"
        );
    }
}

/// Workspace tests run with all features enabled. `cargo xtask check-crates --light` also runs this test without them.
#[tokio::test]
async fn a_flag_whose_feature_is_missing_names_the_feature() {
    let backup = tempfile::tempdir().unwrap();
    let backup_flag = format!("--backup-url=file://{}", backup.path().display());
    for (flags, missing_feature) in [
        (
            vec![&*backup_flag, "--backup-recipient=none"],
            (!cfg!(feature = "backup")).then_some("`backup` feature"),
        ),
        (
            vec!["--enable-pprof"],
            (!cfg!(feature = "profiler")).then_some("`profiler` feature"),
        ),
        // The debug log level enables the profiler only if it is compiled in.
        (vec!["--log-level=debug"], None),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let with_flags = flags
            .iter()
            .fold(builder(dir.path()), |builder, flag| builder.flag(*flag));
        match (with_flags.start().await, missing_feature) {
            (Ok(member), None) => member.stop().await.unwrap(),
            (Err(error), Some(feature)) => assert!(error.to_string().contains(feature), "{error}"),
            (result, _) => panic!("{flags:?}: {result:?}"),
        }
    }
}

#[cfg(target_os = "linux")]
mod leaks {
    use std::{env, fs, process::Command};

    use futures_util::future::join_all;
    use tokio::{
        runtime::{Builder, Handle},
        time::sleep,
    };

    use super::*;

    /// Set in the child process that runs a test in isolation.
    const ISOLATED_ENV_VAR: &str = "NODE_EMBED_TEST_ALONE";

    #[derive(Debug, PartialEq)]
    struct Usage {
        threads: usize,
        descriptors: usize,
        tasks: usize,
    }

    fn usage() -> Usage {
        Usage {
            threads: fs::read_dir("/proc/self/task").unwrap().count(),
            descriptors: fs::read_dir("/proc/self/fd").unwrap().count(),
            tasks: Handle::current().metrics().num_alive_tasks(),
        }
    }

    async fn start_serve_and_stop(count: usize) {
        let dir = tempfile::tempdir().unwrap();
        let builders = (0..count).map(|index| {
            let builder = builder(&dir.path().join(index.to_string()));
            builder.listen_peer_urls([ANY_PORT])
        });
        let members = join_all(builders.map(start_and_wait)).await;
        let sessions = members.iter().map(async |member| {
            let client = connect(member);
            let mut watch = client.watch_prefix("key").await.unwrap();
            client.put("key", "value").await.unwrap();
            assert_eq!(watch.next().await.unwrap().events.len(), 1);
            (client, watch)
        });
        // The members must release everything although their clients are still connected.
        let clients = join_all(sessions).await;
        for result in join_all(members.into_iter().map(Member::stop)).await {
            result.unwrap();
        }
        drop(clients);
    }

    #[test]
    fn fifty_members_leak_no_threads_descriptors_or_tasks() {
        // The counts cover the entire process, in which `cargo test` also runs the other tests.
        if env::var_os(ISOLATED_ENV_VAR).is_none() {
            let name = "leaks::fifty_members_leak_no_threads_descriptors_or_tasks";
            let mut test = Command::new(env::current_exe().unwrap());
            let output = test
                .args(["--exact", name])
                .env(ISOLATED_ENV_VAR, "1")
                .output()
                .unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(text.contains("1 passed"), "{text}");
            return;
        }
        let mut runtime = Builder::new_current_thread();
        // Idle blocking threads belong to the runtime, and would otherwise stay for 10 s.
        runtime
            .enable_all()
            .thread_keep_alive(Duration::from_millis(10));
        runtime.build().unwrap().block_on(async {
            let before = usage();
            start_serve_and_stop(50).await;
            // A thread is still listed for a moment after it has been joined.
            let wait_for_release = timeout(TIMEOUT, async {
                while usage() != before {
                    sleep(Duration::from_millis(20)).await;
                }
            });
            assert!(
                wait_for_release.await.is_ok(),
                "{:?} before, {:?} after",
                before,
                usage()
            );
        });
    }
}
