//! Tests of `du`, `top` and `--metrics-prefix` with real members.

use std::net::Ipv4Addr;

use kvstore::pb::{
    etcdserverpb::{AlarmType, LeaseKeepAliveRequest, alarm_request::AlarmAction},
    methods::Method,
    nodebinpb::{Counts, LoadRequest, SpaceRequest},
};
use node_client::namespace::Namespace;
use prost::Message;
use serde_json::{Value, json};
use testkit::request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpSocket,
    task::JoinSet,
};

use crate::{
    cluster::Cluster,
    member::{MemberProcess, eventually, get, send},
    tool::{etcdctl, tool_error, tool_output},
};

const TOP: &str = "top --last=15m --command-timeout=60s";
/// A gateway request for the key `/json/a`.
const JSON_RANGE: &str = r#"{"key":"L2pzb24vYQ==","serializable":true}"#;

fn etcdctl_json(member: &MemberProcess, line: &str) -> Value {
    serde_json::from_str(&member.etcdctl(&format!("{line} -w json"))).unwrap()
}

fn etcdctl_error(member: &MemberProcess, line: &str) -> String {
    let output = etcdctl(member.ports, line).output().unwrap();
    assert!(
        !output.status.success() && output.stdout.is_empty(),
        "{output:?}"
    );
    String::from_utf8(output.stderr).unwrap()
}

/// Returns everything that the member has counted for a method and a prefix.
fn counts(member: &MemberProcess, method: &str, prefix: &str) -> Counts {
    let load = member
        .call(LoadRequest {
            window_ms: u64::MAX,
        })
        .unwrap();
    let mut rows = load.sources.unwrap().rows.into_iter();
    let row = rows.find(|row| row.method == method && row.prefix == prefix);
    row.and_then(|row| row.counts).unwrap_or_default()
}

#[test]
fn du_totals_are_consistent_and_match_a_snapshot_and_an_offline_data_dir() {
    let dir = tempfile::tempdir().unwrap();
    let [data_dir, file] =
        ["data", "snapshot.db"].map(|name| format!("{}/{name}", dir.path().display()));
    let mut member = MemberProcess::start_single(data_dir.as_ref(), &[]);
    assert!(member.etcdctl("du").contains("No keys.\n"));
    for key in [
        "/r/a.io/jobs/ci/1",
        "/r/a.io/jobs/ci/2",
        "/r/a.io/jobs/qa/1",
        "/r/pods/ci/1",
        "\x1b[2J",
    ]
    .repeat(3)
    {
        member.put(key, &"secret".repeat(100)).unwrap();
    }
    member.etcdctl("compact --physical 11");
    member.etcdctl("del /r/pods/ci/1");

    let report = etcdctl_json(&member, "du --limit=1");
    let first = &report["prefixes"][0];
    assert_eq!(
        json!([first["prefix"], first["keys"], first["versions"]]),
        json!(["/r/a.io/jobs/", 3, 6])
    );
    for field in ["live_bytes", "history_bytes", "keys", "versions"] {
        let parts = [first, &report["other"]].map(|row| row[field].as_u64().unwrap());
        assert!(
            parts[1] > 0 && report["total"][field] == parts[0] + parts[1],
            "{report}"
        );
    }
    assert_eq!(
        etcdctl_json(&member, "du /r/a.io/jobs/")["prefixes"][1]["prefix"],
        "/r/a.io/jobs/qa/"
    );
    let text = member.etcdctl("du");
    assert!(
        text.contains("\\x1b[2J") && text.contains("/r/pods/ci/1 (deleted)"),
        "{text}"
    );
    assert!(!text.contains("secret") && !text.contains('\x1b'), "{text}");

    member.etcdctl(&format!("snapshot save {file}"));
    assert!(tool_error(&["etcdutl", "du", &data_dir]).contains("use `etcdctl du`"));
    let wrong_tool_output = etcdctl(member.ports, &format!("du {file}"))
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&wrong_tool_output.stderr).contains("etcdutl du"));
    let compressed = format!("{file}.gz");
    std::fs::write(&compressed, [0x1f, 0x8b, 8, 0]).unwrap();
    assert!(tool_error(&["etcdutl", "du", &compressed]).contains("decompress"));
    let escaped_prefix_report = etcdctl_json(&member, r"du --hex --prefix \x1b[*");
    assert_eq!(
        escaped_prefix_report["largest_keys"][0]["key"],
        r"\x1b\x5b\x32\x4a"
    );
    member.terminate();
    for path in [&file, &data_dir, &format!("{data_dir}/member/snap")] {
        let offline: Value = serde_json::from_str(&tool_output(&[
            "etcdutl",
            "du",
            path,
            "--limit=1",
            "-w",
            "json",
        ]))
        .unwrap();
        for field in ["revision", "total", "prefixes", "other", "largest_keys"] {
            assert_eq!(offline[field], report[field], "{field} of {path}");
        }
    }
}

#[test]
fn requests_of_every_kind_are_counted() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let put = request::put("/a/1", [0; 5000]);
    let response = member.call(put.clone()).unwrap();
    let usage = counts(&member, "Put", "/a/");
    assert_eq!(
        [usage.received_bytes, usage.sent_bytes],
        [put.encoded_len() as u64, response.encoded_len() as u64]
    );

    member.call(request::get("/a/1")).unwrap();
    member.call(request::get_at("/a/2", 99)).unwrap_err();
    member
        .call(request::txn([request::put("/txn/1", "")]))
        .unwrap();
    for body in [JSON_RANGE, "{"] {
        send(member.ports.client, "POST", "/v3/kv/range", &[], body).text();
    }
    member
        .stream(vec![LeaseKeepAliveRequest { id: 1 }; 3])
        .unwrap();
    member.etcdctl("get --stream --prefix /a/");
    for (method, prefix, expected) in [
        ("Range", "/a/", (2, 1)),
        ("Txn", "/txn/", (1, 0)),
        ("Range", "/json/", (1, 0)),
        ("Range", "", (1, 1)),
        ("LeaseKeepAlive", "", (3, 0)),
        ("RangeStream", "/a/", (1, 0)),
    ] {
        let usage = counts(&member, method, prefix);
        assert_eq!(
            (usage.requests, usage.failed),
            expected,
            "{method} {prefix}"
        );
    }
    assert!((5000..5200).contains(&counts(&member, "RangeStream", "/a/").sent_bytes));

    let watch = r#"{"create_request":{"key":"L2EvMQ==","start_revision":1}}"#.repeat(2);
    let stream = send(member.ports.client, "POST", "/v3/watch", &[], &watch);
    eventually("both watchers have the event", || {
        let usage = counts(&member, "Watch", "/a/");
        (
            usage.requests,
            usage.failed,
            usage.watchers,
            usage.sent_bytes / 1000,
        ) == (2, 0, 2, 10)
    });
    drop(stream);
    eventually("the watchers are gone", || {
        counts(&member, "Watch", "/a/").watchers == 0
    });
}

#[test]
fn rejected_watchers_count_as_failed_and_top_does_not_count_itself() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    member.put("/a/1", "").unwrap();
    member.etcdctl("compact 2");
    let fields = [
        r#""watch_id":7"#,
        r#""watch_id":7"#,
        r#""start_revision":1"#,
        r#""range_end":"Lw==""#,
    ];
    let body = fields.map(|field| format!(r#"{{"create_request":{{"key":"L2EvMQ==",{field}}}}}"#));
    let _stream = send(
        member.ports.client,
        "POST",
        "/v3/watch",
        &[],
        &body.concat(),
    );
    eventually("all requests are counted", || {
        counts(&member, "Watch", "/a/").requests == 4
    });
    assert_eq!(counts(&member, "Watch", "/a/").failed, 3);
    assert_eq!(counts(&member, "Load", "").requests, 0);
    assert!(member.etcdctl(TOP).contains("1 watcher\n"));
    let weight = counts(&member, "Watch", "/a/").weight;
    eventually("the watcher's weight grows with the window", || {
        counts(&member, "Watch", "/a/").weight > weight
    });
}

#[test]
fn top_aggregates_many_low_traffic_prefixes_under_their_parent_prefix() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    for n in 0..600 {
        member
            .call(request::get(format!("/nodes/h{n}.example.com/status")))
            .unwrap();
    }
    let top = etcdctl_json(&member, TOP);
    let first = &top["rows"][0];
    assert!(
        first["client"] == "127.0.0.1" && first["prefix"] == "/nodes/",
        "{top}"
    );
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs many loopback addresses")]
fn top_aggregates_many_low_traffic_clients_under_the_prefix_they_access() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    member.put("/single/a", &"v".repeat(1_000_000)).unwrap();
    let length = JSON_RANGE.len();
    let post = format!(
        "POST /v3/kv/range HTTP/1.0\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n{JSON_RANGE}"
    );
    let run_hundred_clients = |first: u32, post: String, port: u16| async move {
        for client in first..first + 100 {
            let socket = TcpSocket::new_v4().unwrap();
            socket
                .bind((Ipv4Addr::from(0x7f01_0000 + client), 0).into())
                .unwrap();
            let mut stream = socket
                .connect((Ipv4Addr::LOCALHOST, port).into())
                .await
                .unwrap();
            stream.write_all(post.as_bytes()).await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
        }
    };
    let tasks =
        (0..100).map(|task| run_hundred_clients(task * 100, post.clone(), member.ports.client));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async { tasks.collect::<JoinSet<_>>().join_all().await });
    let top = etcdctl_json(&member, TOP);
    let labels =
        [0, 1].map(|index| json!([top["rows"][index]["client"], top["rows"][index]["prefix"]]));
    assert_eq!(
        labels,
        [json!([null, "/json/"]), json!(["127.0.0.1", "/single/"])]
    );
    assert!(!get(member.ports.metrics, "/metrics").1.contains("127.1."));
}

#[test]
fn top_merges_all_members_and_top_and_du_work_under_nospace_or_without_a_leader() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    for (index, member) in members.iter().enumerate().rev() {
        eventually("a put", || {
            member.put(&format!("/n{index}/a"), "value").is_ok()
        });
    }
    let alarm = request::alarm(AlarmAction::Activate, 0xabc, AlarmType::Nospace);
    eventually("the alarm", || members[0].call(alarm).is_ok());
    let text = members[0].etcdctl(TOP);
    assert!(
        [
            "3 members",
            "/n0/",
            "/n1/",
            "/n2/",
            "before the members started"
        ]
        .iter()
        .all(|part| text.contains(part)),
        "{text}"
    );

    members.truncate(1);
    let member = &members[0];
    eventually("no leader", || {
        member.metric("etcd_server_has_leader") == Some(0.0)
    });
    let text = member.etcdctl(TOP);
    assert!(
        text.contains("/n0/") && text.contains("Not included: clients of n2, which did not report"),
        "{text}"
    );
    let text = member.etcdctl("du");
    assert!(
        text.contains("/n2/")
            && text.contains("it has no leader")
            && text.contains("member n0. A NOSPACE alarm"),
        "{text}"
    );
}

#[test]
fn du_and_top_require_root_and_top_names_only_authenticated_users() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    for line in [
        "user add root:secret",
        "user add a\x1bpp:secret",
        "role add all",
        "role grant-permission all readwrite / --prefix",
        "user grant-role a\x1bpp all",
        "auth enable",
        "--user=a\x1bpp:secret put /app/a secret",
    ] {
        member.etcdctl(line);
    }
    etcdctl_error(&member, "--user=impostor:secret get /app/a");
    etcdctl_error(&member, "--auth-jwt-token=secret get /app/a");
    for command in ["du", TOP] {
        for user in ["", "--user=a\x1bpp:secret"] {
            let error = etcdctl_error(&member, &format!("{command} {user}"));
            assert!(error.contains("root role"), "{error}");
        }
    }
    assert_eq!(
        etcdctl_json(&member, "du --user=root:secret")["total"]["keys"],
        1
    );
    let text = member.etcdctl(&format!("{TOP} --limit=100 --user=root:secret"));
    assert!(
        text.lines()
            .any(|line| line.contains("a\\x1bpp") && line.ends_with("/app/")),
        "{text}"
    );
    assert!(
        !text.contains("secret") && !text.contains("impostor"),
        "{text}"
    );
}

#[test]
fn a_namespaced_client_cannot_send_du_or_top_requests() {
    for path in [SpaceRequest::PATH, LoadRequest::PATH] {
        assert!(
            Namespace("/tenant/".into())
                .request(path, "".into())
                .is_err()
        );
        assert!(Namespace::default().request(path, "".into()).is_ok());
    }
}

#[test]
fn invalid_options_are_explained() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    for (line, reason) in [
        ("top --last=16m", "between 1s and 15m"),
        ("top --last=5", "such as 5m"),
        ("du a b", "at most one argument"),
        ("du --limit=0", "between 1 and 1000"),
        (&format!("du {}", "x".repeat(2000)), "1024 bytes"),
    ] {
        assert!(etcdctl_error(&member, line).contains(reason), "{line}");
    }
}

#[test]
fn only_prefixes_given_in_the_metrics_prefix_flag_have_metrics() {
    let member = MemberProcess::start_in_temp_dir(&[
        "--metrics-prefix=/top/b/,/top/",
        "--metrics-prefix=/none/",
    ]);
    for key in ["/top/a", "/top/b/1", "/top/b/1", "/top/c", "/unnamed/1"] {
        member.put(key, "value").unwrap();
    }
    for (prefix, requests) in [("/top/", 4.0), ("/top/b/", 2.0), ("/none/", 0.0)] {
        let metric =
            |name| member.metric(&format!("node_bin_prefix_{name}{{prefix=\"{prefix}\"}}"));
        assert_eq!(metric("requests_total"), Some(requests));
        let report = etcdctl_json(&member, &format!("du {prefix}"));
        for name in ["live_bytes", "history_bytes", "keys"] {
            eventually(name, || metric(name) == report["total"][name].as_f64());
        }
    }
    assert!(
        !get(member.ports.metrics, "/metrics")
            .1
            .contains("/unnamed/")
    );
    let (status, console) = get(member.ports.client, "/console/data");
    assert!(status == 200 && !console.contains("/top/"), "{console}");
}
