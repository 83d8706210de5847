//! A single-member cluster, and the client that runs scenarios against it.

use std::{fmt, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use http::Request;
use serde_json::{Value, json};
use testkit::authority::{Authority, LEAF, TlsFiles};
use tokio::time::{sleep, timeout};
use transport_http::{
    SharedRecorder,
    net::{BoxIo, Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};

use super::{
    http1::Exchange,
    http2::Rpc,
    request,
    scenario::{Protocol, Recorder, STEP_TIMEOUT, Scenario, Step, Transcript},
};
use crate::{
    client::block_on,
    cluster::{Cluster, Member, free_ports},
    compare::clients::servers::Proxy,
    http_client,
    process::eventually,
};

/// These flags speed up the servers, let a new cluster change its membership immediately, and raise the gRPC message
/// limit to the proxy's 32 MiB.
const FLAGS: &[&str] = &[
    "--bcrypt-cost=4",
    "--unsafe-no-fsync",
    "--strict-reconfig-check=false",
    "--max-request-bytes=33030144",
];
/// How long a connection is observed to show that nothing arrives.
const IDLE_WAIT: Duration = Duration::from_millis(400);
/// How long a late reader waits. This exceeds the timeout of its request.
const LATE_READ_DELAY: Duration = Duration::from_secs(3);
/// The prefix of a gRPC message of 1 GiB.
const OVERSIZED_PREFIX: [u8; 5] = [0, 0x40, 0, 0, 0];

/// How the client reaches the member.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Route {
    Plain,
    Tls,
    Proxy,
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Route::Plain => "without TLS",
            Route::Tls => "with TLS",
            Route::Proxy => "through the proxy",
        })
    }
}

pub struct Server<'a> {
    cluster: &'a mut Cluster,
    url: String,
    proxy: Option<Proxy>,
    /// The second member, until it is started.
    learner: Option<Member>,
    learner_url: String,
}

enum Client {
    Grpc(Rpc),
    Http1(Exchange),
}

impl Server<'_> {
    pub fn run<T>(
        binary: &Path,
        route: Route,
        work: impl FnOnce(&mut Server<'_>) -> Result<T>,
    ) -> Result<T> {
        let files = TlsFiles::new(&Authority::new("frames"), LEAF);
        let mut cluster = Cluster::new(&[binary], FLAGS)?;
        if route == Route::Tls {
            cluster.enable_client_tls(&files.path("cert.pem"), &files.path("key.pem"))?;
            // etcd's gateway is a TLS client of its own member.
            let ca_env_var = format!("SSL_CERT_FILE={}", files.path("ca.pem").display());
            cluster.members[0].launcher = vec!["env".into(), ca_env_var];
        }
        let ports = free_ports(2)?;
        cluster.add(binary, ports[0], ports[1], FLAGS);
        let learner = cluster.members.pop().context("no learner")?;
        cluster.run(|cluster| {
            let member = &cluster.members[0];
            let proxy = (route == Route::Proxy).then(|| Proxy::start(member, None));
            let proxy = proxy.transpose()?;
            let url = match &proxy {
                Some(proxy) => format!("http://{}", proxy.address),
                None => member
                    .secure_url
                    .as_ref()
                    .unwrap_or(&member.client_url)
                    .clone(),
            };
            work(&mut Server {
                cluster,
                url,
                proxy,
                learner_url: learner.peer_url.clone(),
                learner: Some(learner),
            })
        })
    }

    /// Runs a scenario. Returns `None` for a graceful stop through the proxy, which hides the stop from its clients.
    pub fn run_scenario(
        &mut self,
        protocol: Protocol,
        scenario: &Scenario,
    ) -> Result<Option<Transcript>> {
        let has_step = |step| scenario.steps.contains(&step);
        if has_step(Step::Terminate) && self.proxy.is_some() {
            return Ok(None);
        }
        let mut attempt = || self.attempt(protocol, scenario);
        let transcript = if has_step(Step::StartLearner) {
            eventually(STEP_TIMEOUT, || {
                let transcript = attempt()?;
                ensure!(transcript.is_success(), "{transcript}");
                Ok(transcript)
            })
        } else {
            attempt()
        };
        let transcript = transcript.with_context(|| scenario.name.clone())?;
        if has_step(Step::Terminate) {
            self.cluster.members[0].terminate()?;
            self.cluster.start(0)?;
            self.cluster.members[0].wait_healthy(STEP_TIMEOUT)?;
        }
        Ok(Some(transcript))
    }

    fn attempt(&mut self, protocol: Protocol, scenario: &Scenario) -> Result<Transcript> {
        let mut steps = &scenario.steps[..];
        // Prepare the server before connecting, because an HTTP/1 request is sent immediately.
        while let [step @ (Step::Post(..) | Step::StartLearner), rest @ ..] = steps {
            self.run_server_step(step)?;
            steps = rest;
        }
        let recorder = Recorder::default();
        let mut client = self.open(protocol, scenario, recorder.clone())?;
        for (index, step) in steps.iter().enumerate() {
            // Like most libraries, end the stream with the last message rather than with an empty frame.
            let is_last = steps.get(index + 1) == Some(&Step::HalfClose);
            let follows_request =
                index > 0 && matches!(steps[index - 1], Step::Send(_) | Step::SendInvalid);
            match (step, &mut client) {
                (Step::Send(json), Client::Grpc(rpc)) => {
                    let json = serde_json::from_str(&self.fill_placeholders(json.to_string())?)?;
                    rpc.send(request::encode_framed(&scenario.target, &json)?, is_last);
                }
                (Step::SendInvalid, Client::Grpc(rpc)) => {
                    rpc.send(OVERSIZED_PREFIX.into(), is_last)
                }
                (Step::HalfClose, Client::Grpc(rpc)) if !follows_request => {
                    rpc.send(Vec::new(), true)
                }
                (Step::ReadLate, Client::Grpc(rpc)) => {
                    block_on(async { sleep(LATE_READ_DELAY).await });
                    rpc.widen_window();
                }
                (Step::HalfCloseSocket, Client::Grpc(rpc)) => rpc.half_close_socket(),
                (Step::HalfCloseSocket, Client::Http1(exchange)) => {
                    block_on(exchange.half_close_socket())
                }
                (Step::Receive(_) | Step::End | Step::Closed, _) => block_on(recorder.wait(step)),
                (Step::Idle, _) => {
                    block_on(async { sleep(IDLE_WAIT).await });
                    recorder.push_line("(idle)");
                }
                _ => self.run_server_step(step)?,
            }
        }
        Ok(recorder.transcript(&scenario.steps))
    }

    /// Performs a step if it acts on the server rather than on the connection.
    fn run_server_step(&mut self, step: &Step) -> Result<()> {
        match step {
            Step::Post(path, json) => self.post(path, json).map(drop),
            Step::StartLearner => self
                .learner
                .take()
                .map_or(Ok(()), |learner| self.cluster.join(learner)),
            Step::Terminate => self.cluster.members[0].process()?.signal("TERM"),
            _ => Ok(()),
        }
    }

    fn open(&self, protocol: Protocol, scenario: &Scenario, recorder: Recorder) -> Result<Client> {
        let mut headers = Vec::new();
        for (name, value) in &scenario.headers {
            headers.push((*name, self.fill_placeholders(value.to_string())?));
        }
        if protocol == Protocol::Http1 {
            let mut body = String::new();
            for step in &scenario.steps {
                match step {
                    Step::Send(json) => body += &self.fill_placeholders(json.to_string())?,
                    Step::SendInvalid => body += "not JSON",
                    _ => {}
                }
            }
            let socket = self.connect("http/1.1")?;
            let exchange = Exchange::open(socket, &scenario.target, &headers, &body, recorder);
            return block_on(exchange).map(Client::Http1);
        }
        let mut request = Request::post(format!("{}{}", self.url, scenario.target))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())?;
        for (name, value) in headers {
            request.headers_mut().insert(name, value.parse()?);
        }
        let rpc = Rpc::open(self.connect("h2")?, request, &scenario.steps, recorder);
        block_on(rpc).map(Client::Grpc)
    }

    fn connect(&self, alpn: &str) -> Result<BoxIo> {
        let settings = TlsSettings {
            self_signed: true,
            protocols: vec![alpn.into()],
            ..TlsSettings::default()
        };
        let connector = TlsConnector::new(Tls::load(settings, &SharedRecorder::default())?);
        let url = PeerUrl::parse(&self.url)?;
        Ok(block_on(async {
            timeout(STEP_TIMEOUT, connector.connect(&url, STEP_TIMEOUT)).await
        })??)
    }

    /// Replaces the placeholders for values that differ between servers.
    fn fill_placeholders(&self, mut text: String) -> Result<String> {
        let login = json!({"name": "root", "password": "secret"});
        let status = ("maintenance/status", &json!({}));
        for (placeholder, (path, request), pointer) in [
            ("$REVISION", status, "/header/revision"),
            ("$MEMBER", status, "/header/member_id"),
            ("$TOKEN", ("auth/authenticate", &login), "/token"),
        ] {
            if text.contains(placeholder) {
                let response = self.post(path, request)?;
                let value = response.pointer(pointer).and_then(Value::as_str);
                text = text.replace(placeholder, value.context(placeholder)?);
            }
        }
        if text.contains("$LEARNER") {
            let list = self.post("cluster/member/list", &json!({}))?;
            let mut members = list["members"].as_array().into_iter().flatten();
            let learner = members.find(|member| member["peerURLs"][0] == *self.learner_url);
            let id = learner.and_then(|learner| learner["ID"].as_str());
            text = text.replace("$LEARNER", id.context("the learner is not a member")?);
        }
        Ok(text.replace("$PEER_URL", &self.learner_url))
    }

    fn post(&self, path: &str, request: &Value) -> Result<Value> {
        let url = self.cluster.members[0].endpoint_url(&format!("v3/{path}"));
        let (status, body) = http_client::fetch("POST", &url, &request.to_string(), STEP_TIMEOUT)?;
        ensure!(status == 200, "{path}: {body}");
        Ok(serde_json::from_str(&body)?)
    }
}
