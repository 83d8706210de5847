//! Tests of restarts on an existing data directory: with `--force-new-cluster`, and with a cluster version that is too
//! high.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use kvstore::pb::etcdserverpb::{PutResponse, RangeResponse};
use prost::Message;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::request;

use crate::{backup::output_of, member, ports};

use ports::free_port;

const DEADLINE: Duration = Duration::from_secs(60);

/// Peer port and client port of a member.
type Ports = (u16, u16);

struct Process {
    child: Child,
    /// The log lines of the process.
    log: mpsc::Receiver<Value>,
    seen: Vec<Value>,
}

fn free_ports() -> [Ports; 3] {
    [(); 3].map(|()| (free_port(), free_port()))
}

fn start(number: usize, all: &[Ports], data: &Path, flags: &[&str]) -> Process {
    let url = |port| format!("http://127.0.0.1:{port}");
    let named: Vec<_> = all
        .iter()
        .enumerate()
        .map(|(n, ports)| format!("m{n}={}", url(ports.0)))
        .collect();
    let (peer, client) = all[number];
    let mut child = Command::new(env!("CARGO_BIN_EXE_node-bin"))
        .args(["--name", &format!("m{number}"), "--data-dir"])
        .arg(data.join(number.to_string()))
        .args(["--listen-peer-urls", &url(peer)])
        .args(["--initial-advertise-peer-urls", &url(peer)])
        .args(["--listen-client-urls", &url(client)])
        .args(["--advertise-client-urls", &url(client)])
        .args(["--initial-cluster", &named.join(",")])
        .args(flags)
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let stderr = BufReader::new(child.stderr.take().unwrap());
    let (messages, log) = mpsc::channel();
    // The thread ends with the process.
    thread::spawn(move || {
        for line in stderr.lines().map_while(Result::ok) {
            let _ = messages.send(serde_json::from_str(&line).unwrap_or_default());
        }
    });
    Process {
        child,
        log,
        seen: Vec::new(),
    }
}

impl Process {
    /// Waits for a log line with this message.
    fn until(&mut self, message: &str) {
        while self.seen.iter().all(|line| line["msg"] != message) {
            self.seen
                .push(self.log.recv_timeout(DEADLINE).expect(message));
        }
    }

    fn ready(mut self) -> Process {
        self.until("serving client traffic insecurely; this is strongly discouraged!");
        self
    }

    /// Stops the process and checks that its log is complete.
    fn terminate(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        assert!(self.child.wait().unwrap().success());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            let lines = self.seen.iter().cloned().chain(self.log.try_iter());
            lines.for_each(|line| eprintln!("{line}"));
        }
    }
}

/// Retries a call until it succeeds, because the leader may change at any time.
fn call<Q, A>(port: u16, method: &'static str, request: Q) -> A
where
    Q: Message + Clone + Default + 'static,
    A: Message + Default + 'static,
{
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let endpoint =
            tonic::transport::Endpoint::from_shared(format!("http://127.0.0.1:{port}")).unwrap();
        let mut client = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
        let begun = Instant::now();
        loop {
            client.ready().await.unwrap();
            let codec = tonic_prost::ProstCodec::<Q, A>::default();
            let path = http::uri::PathAndQuery::from_static(method);
            let request = tonic::Request::new(request.clone());
            match client.unary(request, path, codec).await {
                Ok(response) => return response.into_inner(),
                Err(status) => assert!(
                    status.code() == tonic::Code::Unavailable && begun.elapsed() < DEADLINE,
                    "{status}"
                ),
            }
        }
    })
}

fn put(port: u16, key: &str) {
    let request = request::put(key, "v");
    let _: PutResponse = call(port, "/etcdserverpb.KV/Put", request);
}

/// All keys and values.
fn everything(port: u16) -> RangeResponse {
    let request = request::all_keys();
    let response: RangeResponse = call(port, "/etcdserverpb.KV/Range", request);
    RangeResponse {
        header: None,
        ..response
    }
}

fn members(peer: u16) -> Vec<(String, bool)> {
    let mut stream = TcpStream::connect(("127.0.0.1", peer)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    write!(
        stream,
        "GET /members HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n"
    )
    .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let members: Vec<Value> = serde_json::from_str(body).unwrap();
    members
        .iter()
        .map(|member| {
            (
                member["name"].as_str().unwrap().to_owned(),
                member["isLearner"] == true,
            )
        })
        .collect()
}

#[test]
fn a_forced_new_cluster_has_every_key() {
    let data = tempfile::tempdir().unwrap();
    let ports = free_ports();
    let all: Vec<_> = (0..3).map(|n| start(n, &ports, data.path(), &[])).collect();
    let all: Vec<_> = all.into_iter().map(Process::ready).collect();
    for n in 0..20 {
        put(ports[n % 3].1, &format!("k{n}"));
    }
    // A linearizable read, so the remaining member has applied everything.
    let before = everything(ports[0].1);
    assert_eq!((before.count, members(ports[0].0).len()), (20, 3));
    // This member stops regularly, so its log has the commit index; the others are killed.
    let mut all = all.into_iter();
    all.next().unwrap().terminate();
    all.for_each(drop);

    let mut alone = start(0, &ports, data.path(), &["--force-new-cluster"]);
    alone.until("forcing restart member");
    let alone = alone.ready();
    assert_eq!(everything(ports[0].1), before);
    assert_eq!(members(ports[0].0), [("m0".to_owned(), false)]);
    put(ports[0].1, "alone");
    alone.terminate();

    // Later starts do not need the flag, and the flag does no harm.
    for flags in [&[][..], &["--force-new-cluster"]] {
        let again = start(0, &ports, data.path(), flags).ready();
        assert_eq!(everything(ports[0].1).count, 21);
        assert_eq!(members(ports[0].0).len(), 1);
        again.terminate();
    }
}

#[test]
fn a_member_older_than_its_cluster_does_not_start() {
    let data = tempfile::tempdir().unwrap();
    let ports = &free_ports()[..1];
    let mut member = start(0, ports, data.path(), &[]);
    member.until("set initial cluster version");
    member.ready().terminate();

    let older = ["--announced-server-version", "3.5.30"];
    let mut refused = start(0, ports, data.path(), &older);
    let last = refused.log.iter().last().unwrap();
    assert!(!refused.child.wait().unwrap().success());
    assert_eq!(last["level"], "fatal");
    // The error occurs at once if the store has the cluster version, or else when the log is replayed.
    let why = last["error"].as_str().or(last["reason"].as_str()).unwrap();
    let text = "invalid downgrade; server version is lower than determined cluster version";
    assert!(why.contains(text), "{last}");

    start(0, ports, data.path(), &[]).ready().terminate();
}

#[test]
fn a_member_announces_3_7_if_it_restarts_in_or_joins_a_cluster_of_that_version() {
    let (data, ports) = (tempfile::tempdir().unwrap(), free_ports());
    let announces = |number: usize| {
        let (_, versions) = member::get(ports[number].1, "/version");
        assert!(versions.contains(r#""etcdserver":"3.7.3""#), "{versions}");
    };
    let flag = ["--announced-server-version=3.7.3"];
    let mut first = start(0, &ports[..1], data.path(), &flag);
    first.until("set initial cluster version");
    first.ready().terminate();
    let _first = start(0, &ports[..1], data.path(), &[]).ready();
    announces(0);

    let learner = format!("--peer-urls={}", member::url(ports[1].0));
    let endpoint = format!("--endpoints={}", member::url(ports[0].1));
    output_of(&[
        "etcdctl",
        &endpoint,
        "member",
        "add",
        "m1",
        "--learner",
        &learner,
    ]);
    let joining = ["--initial-cluster-state=existing"];
    let _second = start(1, &ports[..2], data.path(), &joining).ready();
    announces(1);
}
