//! `soak kubernetes`: a real API server fills the quota, and loses the disks of a cluster that has grown as kubeadm's does.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvstore::pb::etcdserverpb::RangeRequest;
use rcgen::KeyPair;
use serde_json::{Value, json};

use super::{
    add_flags,
    space::{COMPACTING, has_logged},
};
use crate::{
    certificates::Certificates,
    client::{Client, block_on},
    cluster::{Cluster, Member, free_ports},
    go_etcd::{COMPARED, GoEtcd},
    process::{Process, eventually},
    workspace::{self, Outcome},
};

const DEADLINE: Duration = Duration::from_secs(120);
const TOKEN: &str = "soak";
/// Our clock runs this much faster, so that Kubernetes' five minutes of history pass in ten seconds.
const SPEED: &str = "--unsafe-upkeep-speed=30";
const FREED_DEADLINE: Duration = Duration::from_secs(10 + 60);

pub(super) fn kubernetes(server: &Path) -> Outcome {
    let needed = obtain().and_then(|program| Ok((program, GoEtcd::obtain(COMPARED)?)));
    let Some((program, go)) = workspace::or_skip(needed)? else {
        return Ok(());
    };
    let dir = workspace::folder("kubernetes/run")?;
    let flags = ["--quota-backend-bytes=16777216"];
    Cluster::new(&[go.etcd.as_path(); 3], &flags)?
        .run(|cluster| frees_space(cluster, server, &program, &dir))?;
    heals(server, &program, &dir)
}

/// The objects of a real API server: its own, and some deployments. They are more than a block of a snapshot holds, so they
/// can be repeated without making its compression look better.
pub fn objects(server: &Path) -> Outcome<Vec<Bytes>> {
    const DEPLOYMENTS: usize = 200;
    let (program, dir) = (obtain()?, workspace::folder("kubernetes/run")?);
    Cluster::new(&[server], &[])?.run(|cluster| {
        let url = &cluster.members[0].client_url;
        let flags = [
            format!("--etcd-servers={url}"),
            "--authorization-mode=RBAC".into(),
        ];
        let api = ApiServer::start(&program, &dir, &flags)?;
        for number in 0..DEPLOYMENTS {
            let (name, digest) = (format!("app-{number}"), rand::random::<u128>());
            let container = json!({
                "name": name, "image": format!("example.com/{name}:{digest:x}"), "ports": [{"containerPort": 8000 + number}],
                "env": [{"name": "TOKEN", "value": format!("{:x}", rand::random::<u128>())}],
            });
            let pod = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}});
            let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": pod});
            let object = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec});
            api.call("POST", "/apis/apps/v1/namespaces/default/deployments", &object)?;
        }
        let all = RangeRequest {
            key: "/registry/".into(),
            range_end: "/registry0".into(),
            ..Default::default()
        };
        let found = block_on(Client::lazy(url)?.call(all))?.kvs;
        Ok(found.into_iter().map(|pair| pair.value).collect())
    })
}

/// `kube-apiserver` from conda-forge.
fn obtain() -> Outcome<PathBuf> {
    let dir = workspace::target().join("kubernetes");
    let program = dir.join("bin/kube-apiserver");
    if !program.is_file() {
        let mut install =
            workspace::command("micromamba create -y -c conda-forge kubernetes-server -p");
        workspace::output_of(install.arg(&dir))
            .map_err(|error| format!("no kube-apiserver: {error}"))?;
    }
    Ok(program)
}

struct ApiServer {
    _process: Process,
    url: String,
    body: PathBuf,
}

impl ApiServer {
    fn start(program: &Path, dir: &Path, flags: &[String]) -> Outcome<ApiServer> {
        let (port, file) = (free_ports(1)?[0], |name| {
            dir.join(name).display().to_string()
        });
        let key = KeyPair::generate().map_err(|error| error.to_string())?;
        workspace::write(&dir.join("accounts.key"), key.serialize_pem())?;
        workspace::write(&dir.join("accounts.pub"), key.public_key_pem())?;
        workspace::write(
            &dir.join("tokens"),
            format!("{TOKEN},admin,1,system:masters\n"),
        )?;
        let log = File::create(file("log")).map_err(|error| format!("no log: {error}"))?;
        let mut command = workspace::program(program);
        command.args(flags).stderr(log).args([
            format!("--secure-port={port}"),
            format!("--cert-dir={}", file("certificates")),
            format!("--token-auth-file={}", file("tokens")),
            format!("--service-account-key-file={}", file("accounts.pub")),
            format!(
                "--service-account-signing-key-file={}",
                file("accounts.key")
            ),
        ]);
        command.args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--service-account-issuer=soak",
            "--service-cluster-ip-range=10.0.0.0/24",
        ]);
        let server = ApiServer {
            _process: Process::start(&mut command)?,
            url: format!("https://127.0.0.1:{port}"),
            body: dir.join("body.json"),
        };
        eventually(DEADLINE, || server.send("POST", "", "first")).map_err(|error| {
            format!(
                "the API server does not start: {error}; see {}",
                file("log")
            )
        })?;
        Ok(server)
    }

    /// Replaces the value of the one object.
    fn update(&self, value: &str) -> Outcome {
        self.send("PUT", "/soak", value)
    }

    fn send(&self, method: &str, path: &str, value: &str) -> Outcome {
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "soak"}, "data": {"value": value}});
        let path = format!("/api/v1/namespaces/default/configmaps{path}");
        self.call(method, &path, &object)
    }

    fn call(&self, method: &str, path: &str, object: &Value) -> Outcome {
        workspace::write(&self.body, object.to_string())?;
        let mut curl = workspace::command("curl -sSk -m 20 -H content-type:application/json -X");
        curl.args([
            method,
            "--oauth2-bearer",
            TOKEN,
            &format!("{}{path}", self.url),
        ]);
        let answer = workspace::output_of(curl.arg(format!("-d@{}", self.body.display())))?;
        match answer.contains("\"resourceVersion\"") {
            true => Ok(()),
            false => Err(answer),
        }
    }
}

/// Go's members raise the alarm, and Kubernetes cannot free itself. Then ours start on their directories.
fn frees_space(cluster: &mut Cluster, server: &Path, program: &Path, dir: &Path) -> Outcome {
    let flags = [
        format!("--etcd-servers={}", cluster.endpoints().join(",")),
        "--etcd-compaction-interval=20s".into(),
    ];
    let api = ApiServer::start(program, dir, &flags)?;
    let client = Client::lazy(&cluster.members[0].client_url)?;
    eventually(DEADLINE, || {
        block_on(client.get("compact_rev_key"))?.ok_or("no compaction".into())
    })?;
    let refusal =
        (0..1000).find_map(|count| api.update(&format!("{count:03} ").repeat(50_000)).err());
    if !refusal
        .as_ref()
        .is_some_and(|text| text.contains("database space exceeded"))
    {
        return Err(format!("the quota was not filled: {refusal:?}"));
    }
    for member in &mut cluster.members {
        member.kill();
        member.program = server.into();
        add_flags(member, &[SPEED]);
    }
    (0..3).try_for_each(|at| cluster.start(at))?;
    let begun = Instant::now();
    eventually(FREED_DEADLINE, || api.update("freed"))?;
    let compactions = cluster
        .members
        .iter()
        .map(|member| has_logged(member, COMPACTING));
    compactions.reduce(Result::or).unwrap_or(Ok(()))?;
    println!(
        "a full cluster of Kubernetes takes writes again after {:.0?}",
        begun.elapsed()
    );
    Ok(())
}

/// As with kubeadm, all ports need a certificate, probes go to the metrics URL, and the members join as learners. The flags of
/// each name only itself and those before it.
fn heals(server: &Path, program: &Path, dir: &Path) -> Outcome {
    let files = Certificates::new(dir)?;
    let [certificate, key, authority] =
        [&files.certificate, &files.key, &files.authority].map(|file| file.display());
    let mut cluster = Cluster::new(&[server; 3], &["--self-heal", "--client-cert-auth"])?;
    let urls: Vec<_> = free_ports(3)?
        .iter()
        .map(|port| format!("https://127.0.0.1:{port}"))
        .collect();
    for (member, url) in cluster.members.iter_mut().zip(&urls) {
        files.give_to(member);
        member.extra.extend([
            format!("--listen-metrics-urls={}", member.client_url),
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--cert-file={certificate}"),
            format!("--key-file={key}"),
            format!("--trusted-ca-file={authority}"),
        ]);
    }
    let flags = [
        format!("--etcd-servers={}", urls.join(",")),
        format!("--etcd-certfile={certificate}"),
        format!("--etcd-keyfile={key}"),
        format!("--etcd-cafile={authority}"),
    ];
    let etcdctl = |words: &str| {
        let mut etcdctl = workspace::program(server);
        etcdctl.args(["etcdctl", "--endpoints", &urls[0]]).args([
            format!("--cert={certificate}"),
            format!("--key={key}"),
            format!("--cacert={authority}"),
        ]);
        etcdctl.args(words.split(' '));
        eventually(DEADLINE, || workspace::output_of(&mut etcdctl))
    };
    let (mut listed, later) = (Vec::new(), cluster.members.split_off(1));
    let mut name_those_before = |member: &mut Member| {
        listed.push(format!("{}={}", member.name, member.peer_url));
        (member.extra).push(format!("--initial-cluster={}", listed.join(",")));
    };
    name_those_before(&mut cluster.members[0]);
    cluster.run(|cluster| {
        for mut member in later {
            let (name, url) = (&member.name, &member.peer_url);
            let added = etcdctl(&format!("member add {name} --learner --peer-urls={url}"))?;
            let id = added.split_whitespace().nth(1).unwrap_or_default();
            name_those_before(&mut member);
            cluster.join(member)?;
            etcdctl(&format!("member promote {id}"))?;
            cluster.wait_healthy()?;
        }
        let api = ApiServer::start(program, dir, &flags)?;
        // A rollout takes the next member as soon as this one passes its probe.
        for at in 0..3 {
            let member = &mut cluster.members[at];
            member.kill();
            fs::remove_dir_all(&member.data_dir).map_err(|error| error.to_string())?;
            cluster.start(at)?;
            let begun = Instant::now();
            eventually(DEADLINE, || api.update(&format!("without n{at}")))?;
            cluster.members[at].wait_healthy(DEADLINE)?;
            println!(
                "the wiped n{at} is ready again after {:.0?}",
                begun.elapsed()
            );
            has_logged(&cluster.members[at], "healing: removed the old member")?;
        }
        // The cluster now needs the last one.
        cluster.members[1].kill();
        eventually(DEADLINE, || api.update("healed"))
    })
}
