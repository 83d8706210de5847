//! Starts and stops member processes, and sends requests to them.

use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, ExitStatus, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    time::Instant,
};

use futures_util::{StreamExt, TryStreamExt};
use kvstore::{methods::Method, pb::etcdserverpb::PutResponse};
use prost::Message;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use serde_json::Value;
use tempfile::TempDir;
use testkit::{
    cluster, free_port,
    http_client::{self, Headers, Response},
    process::Process,
    request, scrape,
};
pub(crate) use testkit::{
    cluster::url,
    wait::{WAIT_TIMEOUT, eventually, eventually_slow},
};
use tonic::transport::{Channel, Endpoint};

/// Log message of a member that serves clients.
pub(crate) const SERVING: &str = "serving client traffic insecurely; this is strongly discouraged!";

/// The ports of one member.
#[derive(Clone, Copy)]
pub(crate) struct Ports {
    pub peer: u16,
    pub client: u16,
    pub metrics: u16,
}

impl Ports {
    /// Finds free ports.
    pub(crate) fn free() -> Ports {
        Ports {
            peer: free_port(),
            client: free_port(),
            metrics: free_port(),
        }
    }

    /// Sends the request to its gRPC method.
    pub(crate) fn call<Q: Method>(self, request: Q) -> Result<Q::Response, tonic::Status> {
        self.send(Q::PATH, tonic::Request::new(request))
    }

    /// Sends a unary request, which may carry metadata, to any gRPC method.
    pub(crate) fn send<Q, A>(
        self,
        path: &'static str,
        request: tonic::Request<Q>,
    ) -> Result<A, tonic::Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        block_on(async {
            let mut client = self.grpc().await?;
            let codec = tonic_prost::ProstCodec::<Q, A>::default();
            let path = http::uri::PathAndQuery::from_static(path);
            let response = client.unary(request, path, codec);
            response.await.map(tonic::Response::into_inner)
        })
    }

    /// Calls a method with a stream of requests. Returns all responses.
    pub(crate) fn stream<Q, A>(
        self,
        path: &'static str,
        requests: Vec<Q>,
    ) -> Result<Vec<A>, tonic::Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.stream_up_to(path, requests, usize::MAX)
    }

    /// Like [`stream`](Self::stream), but cancels the call after `count` responses.
    pub(crate) fn stream_up_to<Q, A>(
        self,
        path: &'static str,
        requests: Vec<Q>,
        count: usize,
    ) -> Result<Vec<A>, tonic::Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        block_on(async {
            let mut client = self.grpc().await?;
            let codec = tonic_prost::ProstCodec::<Q, A>::default();
            let path = http::uri::PathAndQuery::from_static(path);
            let requests = tonic::Request::new(futures_util::stream::iter(requests));
            let responses = client.streaming(requests, path, codec).await?;
            responses.into_inner().take(count).try_collect().await
        })
    }

    async fn grpc(self) -> Result<tonic::client::Grpc<Channel>, tonic::Status> {
        let endpoint = Endpoint::from_shared(url(self.client)).unwrap();
        let channel = endpoint.connect().await;
        let channel = channel.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.unwrap();
        Ok(client)
    }

    pub(crate) fn put(self, key: &str, value: &str) -> Result<PutResponse, tonic::Status> {
        self.call(request::put(key, value))
    }
}

/// Command-line arguments of a member.
pub(crate) fn arguments(name: &str, data_dir: &Path, ports: Ports) -> Vec<String> {
    let mut arguments =
        cluster::member_flags(name, data_dir, &url(ports.peer), &[&url(ports.client)]);
    arguments.extend(["--listen-metrics-urls".into(), url(ports.metrics)]);
    arguments
}

/// A command that runs the node-bin binary with the whitespace-separated arguments in `line`.
pub(crate) fn node_bin_command(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_node-bin"));
    command.args(line.split_whitespace());
    command
}

/// Returns the command that starts a member. Without further flags, it forms a single-member cluster.
pub(crate) fn command(name: &str, data_dir: &Path, ports: Ports) -> Command {
    let mut command = node_bin_command("");
    command.args(arguments(name, data_dir, ports));
    command
}

/// Runs a member that is expected to fail at startup, and returns the reason.
pub(crate) fn startup_error(command: Command) -> String {
    let (log, code) = MemberProcess::spawn(command, Ports::free()).wait_for_exit();
    let fatal_line = log.last().filter(|line| line["level"] == "fatal");
    let fatal_line = fatal_line.unwrap_or_else(|| panic!("no reason given: {log:#?}"));
    assert_eq!(code, Some(1), "{fatal_line}");
    let reason = fatal_line["error"]
        .as_str()
        .or(fatal_line["reason"].as_str());
    reason.unwrap().into()
}

/// A member process.
pub(crate) struct MemberProcess {
    process: Process,
    /// The log lines; the channel closes with the process.
    log: mpsc::Receiver<Value>,
    pub ports: Ports,
    /// The temporary directory of a member started by `start_in_temp_dir`. It is deleted after the process has exited.
    _data_dir: Option<TempDir>,
}

impl MemberProcess {
    pub(crate) fn spawn(mut command: Command, ports: Ports) -> MemberProcess {
        command.stdout(Stdio::null()).stderr(Stdio::piped());
        let mut process = Process::start(&mut command).unwrap();
        let pid = process.child.id();
        let stderr = BufReader::new(process.child.stderr.take().unwrap());
        let (line_tx, log) = mpsc::channel();
        std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                // The test harness shows this only if the test fails.
                eprintln!("[{pid}] {line}");
                let line = serde_json::from_str(&line).unwrap_or_else(|_| panic!("{line}"));
                // The receiver may be gone.
                let _ = line_tx.send(line);
            }
        });
        MemberProcess {
            process,
            log,
            ports,
            _data_dir: None,
        }
    }

    /// Starts a member and waits until it serves clients.
    pub(crate) fn start(command: Command, ports: Ports) -> MemberProcess {
        let mut member = MemberProcess::spawn(command, ports);
        member.wait_for_log(SERVING);
        member
    }

    /// Like [`Self::start_single`], but in a new temporary directory.
    pub(crate) fn start_in_temp_dir(flags: &[&str]) -> MemberProcess {
        let data_dir = tempfile::tempdir().unwrap();
        let mut member = MemberProcess::start_single(&data_dir.path().join("m"), flags);
        member._data_dir = Some(data_dir);
        member
    }

    /// Starts the only member of a cluster and waits until it serves clients.
    pub(crate) fn start_single(data_dir: &Path, flags: &[&str]) -> MemberProcess {
        let mut member = MemberProcess::spawn_single(data_dir, flags);
        member.wait_for_log(SERVING);
        member
    }

    /// Like [`Self::start_single`], but does not wait.
    pub(crate) fn spawn_single(data_dir: &Path, flags: &[&str]) -> MemberProcess {
        let ports = Ports::free();
        let mut command = command("m", data_dir, ports);
        command.args(flags);
        MemberProcess::spawn(command, ports)
    }

    /// Reads log lines up to one with this message. Panics at the deadline.
    pub(crate) fn wait_for_log(&mut self, message: &str) -> Vec<Value> {
        let mut lines: Vec<Value> = Vec::new();
        let started = Instant::now();
        while lines.last().is_none_or(|line| line["msg"] != message) {
            let remaining = WAIT_TIMEOUT.saturating_sub(started.elapsed());
            match self.log.recv_timeout(remaining) {
                Ok(line) => lines.push(line),
                Err(error) => panic!("no {message:?} in the log, {error}: {lines:#?}"),
            }
        }
        lines
    }

    /// Waits until the process exits by itself. Returns the rest of the log and the exit code.
    pub(crate) fn wait_for_exit(&mut self) -> (Vec<Value>, Option<i32>) {
        let mut lines = Vec::new();
        loop {
            match self.log.recv_timeout(WAIT_TIMEOUT) {
                Ok(line) => lines.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => panic!("it does not end: {lines:#?}"),
            }
        }
        (lines, wait_for_process(&mut self.process).code())
    }

    pub(crate) fn terminate(&mut self) -> ExitStatus {
        self.send_sigterm();
        wait_for_process(&mut self.process)
    }

    pub(crate) fn send_sigterm(&self) {
        self.signal(Signal::TERM);
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process.child), signal).unwrap();
    }

    /// Suspends the process and waits until it has stopped, because its threads can keep running for a while after the
    /// signal.
    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
        let pid = Pid::from_child(&self.process.child);
        waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.child.id()
    }

    pub(crate) fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// The value of a series; `None` if the member does not respond.
    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        let (status, text) = try_get(self.ports.metrics, "/metrics")?;
        (status == 200).then(|| scrape::value(&text, name))
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.metric("etcd_server_is_leader") == Some(1.0)
    }

    /// Waits until a linearizable read succeeds.
    pub(crate) fn wait_healthy(&self) {
        let health = url(self.ports.metrics) + "/health";
        cluster::wait_healthy(&health, WAIT_TIMEOUT, || true).unwrap();
    }

    pub(crate) fn call<Q: Method>(&self, request: Q) -> Result<Q::Response, tonic::Status> {
        self.ports.call(request)
    }

    pub(crate) fn stream<Q: Method>(
        &self,
        requests: Vec<Q>,
    ) -> Result<Vec<Q::Response>, tonic::Status> {
        self.ports.stream(Q::PATH, requests)
    }

    pub(crate) fn put(&self, key: &str, value: &str) -> Result<PutResponse, tonic::Status> {
        self.ports.put(key, value)
    }

    /// The current revision of the store.
    pub(crate) fn revision(&self) -> i64 {
        let response = self.call(request::get("key"));
        response.unwrap().header.unwrap().revision
    }
}

/// Runs a future to completion. Panics at the deadline.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    let result = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, future).await });
    result.expect("the call is not answered")
}

/// Waits until a process exits. Panics at the deadline.
pub(crate) fn wait_for_process(process: &mut Process) -> ExitStatus {
    process.wait(WAIT_TIMEOUT).unwrap()
}

/// Sends an HTTP request and returns as soon as the response headers have arrived.
pub(crate) fn send(port: u16, method: &str, path: &str, headers: Headers, body: &str) -> Response {
    http_client::open(method, &(url(port) + path), headers, body, WAIT_TIMEOUT).unwrap()
}

/// Returns the status and body of the response, or `None` if the connection fails.
pub(crate) fn try_get(port: u16, path: &str) -> Option<(u16, String)> {
    http_client::fetch("GET", &(url(port) + path), "", WAIT_TIMEOUT).ok()
}

pub(crate) fn get(port: u16, path: &str) -> (u16, String) {
    try_get(port, path).unwrap()
}
