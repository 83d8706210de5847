//! Runs the example that combines the four crates, as three processes.

#[allow(dead_code, reason = "its `main`")]
#[path = "../../examples/replicated_store.rs"]
mod example;

use std::{
    env,
    process::{Child, Command, Stdio},
    time::Duration,
};

use testkit::{http_client, wait};

/// If this variable is set, the test binary runs a member. Each line is an argument.
const ARGUMENTS_ENV_VAR: &str = "REPLICATED_STORE_ARGUMENTS";
const TIMEOUT: Duration = Duration::from_secs(300);

struct KilledOnDrop(Child);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Repeats a request until it succeeds.
fn send_with_retry(method: &str, address: &str, path: &str, body: &str) -> String {
    let url = format!("http://{address}/{path}");
    wait::eventually_within(TIMEOUT, &format!("served {url}"), || {
        let (status, text) = http_client::fetch(method, &url, body, TIMEOUT).ok()?;
        (status == 200).then_some(text)
    })
}

#[tokio::test]
async fn a_late_member_gets_a_snapshot_and_all_survive_a_kill() {
    if let Ok(arguments) = env::var(ARGUMENTS_ENV_VAR) {
        let result = example::run(&Vec::from_iter(arguments.lines().map(String::from))).await;
        panic!("the member has ended: {result:?}");
    }
    let dir = tempfile::tempdir().unwrap();
    let addresses = || [(); 3].map(|()| format!("127.0.0.1:{}", testkit::free_port()));
    let clients = addresses();
    let peers = addresses().join("\n");
    let start = |id: usize| {
        let dir = dir.path().display();
        let client = &clients[id - 1];
        let mut member = Command::new(env::current_exe().unwrap());
        member
            .args(["replicated_store::", "--nocapture"])
            .stdout(Stdio::null());
        member.env(
            ARGUMENTS_ENV_VAR,
            format!("{id}\n{dir}/{id}\n{client}\n{peers}"),
        );
        KilledOnDrop(member.spawn().unwrap())
    };

    let initial_members = [1, 2].map(start);
    send_with_retry("PUT", &clients[0], "kv/first", "1");
    // The second snapshot shows that the log was compacted for the first one.
    let snapshot_count = |id| {
        let files = dir
            .path()
            .join(id)
            .join("snap")
            .read_dir()
            .into_iter()
            .flatten()
            .flatten();
        files
            .filter(|file| file.path().extension() == Some("snap".as_ref()))
            .count()
    };
    let started = std::time::Instant::now();
    while snapshot_count("1").min(snapshot_count("2")) < 2 {
        assert!(started.elapsed() < TIMEOUT, "no snapshots are taken");
        send_with_retry("PUT", &clients[1], "kv/filler", "x");
    }
    let late_member = start(3);
    assert_eq!(send_with_retry("GET", &clients[2], "kv/first", ""), "1");
    send_with_retry("PUT", &clients[2], "kv/last", "2");
    let metrics = send_with_retry("GET", &clients[2], "metrics", "");
    for name in [
        "store_puts_total 1",
        "etcd_network_snapshot_receive_success{",
        "etcd_server_has_leader",
        "etcd_mvcc_put_total",
    ] {
        assert!(metrics.contains(name), "{name}: {metrics}");
    }

    drop((initial_members, late_member));
    let _restarted = [1, 2, 3].map(start);
    for client in &clients {
        assert_eq!(send_with_retry("GET", client, "kv/first", ""), "1");
        assert_eq!(send_with_retry("GET", client, "kv/last", ""), "2");
    }
}
