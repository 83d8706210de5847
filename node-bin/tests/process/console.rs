//! Tests of the routes and the data of `/console`. `cargo xtask monitoring console` tests the page in a browser.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    sync::mpsc::{self, TryRecvError},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use testkit::request;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, eventually_slow, get, send, url},
};

/// Polls `/console/data` until the data is as expected, because members on a busy machine can miss the deadline.
fn wait_for_data(port: u16, description: &str, is_expected: impl Fn(&Value) -> bool) {
    let mut last_body = String::new();
    eventually_slow(description, || {
        let (status, text) = get(port, "/console/data");
        assert_eq!(status, 200, "{text}");
        if text != last_body {
            eprintln!("{description}: {text}");
        }
        last_body = text;
        is_expected(&serde_json::from_str(&last_body).unwrap()) || {
            thread::sleep(Duration::from_millis(200));
            false
        }
    });
}

fn has_finding(data: &Value, id: &str, member: &str) -> bool {
    let mut findings = data["report"]["findings"].as_array().unwrap().iter();
    findings.any(|finding| finding["id"] == id && finding["member"] == member)
}

fn is_fresh(data: &Value, index: usize) -> bool {
    let numbers = &data["members"][index]["numbers"];
    numbers["kind"] == "ours" && numbers["age"].is_null()
}

#[test]
fn console_data_is_same_origin_only_and_names_need_a_token_with_auth() {
    let data_dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::start_single(
        data_dir.path(),
        &["--host-whitelist=localhost,127.0.0.1", "--bcrypt-cost=4"],
    );
    let ports = member.ports;
    for port in [ports.client, ports.metrics] {
        for path in ["/console", "/console/app.js", "/console/data"] {
            let same_origin = [("host", "localhost"), ("origin", "http://localhost")];
            let response = send(port, "GET", path, &same_origin, "");
            assert_eq!(response.status, 200, "{path}");
            assert!(response.headers["content-security-policy"].starts_with("default-src 'none'"));
            assert_eq!(response.headers["connection"], "close");
            assert_eq!(response.headers.get("access-control-allow-origin"), None);
            assert_eq!(send(port, "POST", path, &[], "").status, 405);
        }
        for cross_origin in [
            ("origin", "http://other.example"),
            ("sec-fetch-site", "same-site"),
        ] {
            assert_eq!(
                send(port, "GET", "/console/data", &[cross_origin], "").status,
                403
            );
            assert_eq!(
                send(port, "GET", "/console", &[cross_origin], "").status,
                200
            );
        }
        assert_eq!(
            send(port, "GET", "/console/", &[], "").headers["location"],
            "../console"
        );
        assert_eq!(get(port, "/console/reading").0, 404);
        let rebinding_host = [("host", "other.example")];
        assert_eq!(
            send(port, "GET", "/console/data", &rebinding_host, "").status,
            421
        );
    }
    assert_eq!(get(ports.peer, "/console/data").0, 404);
    let post_response = send(ports.peer, "POST", "/console/reading", &[], "");
    assert_eq!(post_response.status, 405);

    wait_for_data(ports.metrics, "named", |data| data["observer"] == "m");
    for (path, body) in [
        (
            "/v3/auth/user/add",
            r#"{"name":"root","password":"secret"}"#,
        ),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
    ] {
        assert_eq!(send(ports.client, "POST", path, &[], body).status, 200);
    }
    wait_for_data(ports.metrics, "nameless", |data| {
        let local_member = &data["members"][0];
        data["observer"] == local_member["id"] && local_member["name"] == local_member["id"]
    });
    let login = r#"{"name":"root","password":"secret"}"#;
    let login = send(ports.client, "POST", "/v3/auth/authenticate", &[], login).text();
    let login: Value = serde_json::from_str(&login).unwrap();
    // Responses are cached for a while, but are never shared between viewers with different permissions.
    for (token, has_names) in [
        (login["token"].as_str().unwrap(), true),
        ("wrong.1", false),
        ("", false),
    ] {
        for port in [ports.client, ports.metrics] {
            let mut response = send(
                port,
                "GET",
                "/console/data",
                &[("authorization", token)],
                "",
            );
            let data: Value = serde_json::from_str(&response.text()).unwrap();
            assert_eq!(data["has_names"], has_names, "{token}");
            assert_eq!(data["members"][0]["name"] == "m", has_names, "{token}");
        }
    }
}

#[test]
fn the_console_shows_all_members_and_a_bad_response_affects_only_one() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let ports = cluster.ports.clone();
    // The other members can read only this member's metrics, as would be the case with etcd.
    drop(members.remove(1));
    let mut no_console_command = cluster.command(1);
    no_console_command.arg("--enable-console=false");
    let _no_console_member = MemberProcess::start(no_console_command, ports[1]);
    for (port, path) in [
        (ports[1].client, ""),
        (ports[1].metrics, ""),
        (ports[1].peer, "/reading"),
    ] {
        assert_eq!(get(port, &format!("/console{path}")).0, 404);
    }

    let port = ports[0].metrics;
    let link = |data: &Value, from: usize, to: usize| {
        let to = data["members"][to]["id"].as_str().unwrap();
        data["members"][from]["links"][to].clone()
    };
    wait_for_data(port, "complete", |data| {
        let is_complete = |index: usize| {
            let link = link(data, index, (index + 1) % 3);
            is_fresh(data, index)
                && data["members"][index]["note"].is_null()
                && link["round_trip"].is_number()
        };
        (0..3).all(is_complete) && data["members"][2]["numbers"]["leases"] == json!(0.0)
    });

    drop(members.pop());
    wait_for_data(port, "without n2", |data| {
        let is_stale = data["members"][2]["numbers"]["age"].is_number();
        has_finding(data, "reach", "n2") && is_stale && link(data, 0, 2)["state"] == "down"
    });

    let fake_peer = TcpListener::bind(("127.0.0.1", ports[2].peer)).unwrap();
    fake_peer.set_nonblocking(true).unwrap();
    let http_response = |length: usize, body: &str| {
        format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}")
    };
    let wrong_member_body = r#"{"format":1,"now":{"id":"1"}}"#;
    for (response, note) in [
        (http_response(5, "<img>"), "malformed"),
        (http_response(2 << 20, &" ".repeat(2 << 20)), "1048576"),
        (
            http_response(wrong_member_body.len(), wrong_member_body),
            "a different member",
        ),
        (http_response(100, "{"), "within 2s"),
    ] {
        let (stop_tx, stop_rx) = mpsc::channel::<()>();
        thread::scope(|threads| {
            let fake_peer = &fake_peer;
            let response = &response;
            let _stop_tx = stop_tx;
            threads.spawn(move || serve_fake_peer(fake_peer, response, &stop_rx));
            wait_for_data(port, note, |data| {
                let actual_note = data["members"][2]["note"].as_str().unwrap_or_default();
                actual_note.contains(note) && is_fresh(data, 0) && is_fresh(data, 1)
            });
        });
    }
}

#[test]
fn requests_waiting_for_an_unresponsive_member_leave_connections_for_probes() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let unresponsive_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let add = request::add_learner(url(unresponsive_listener.local_addr().unwrap().port()));
    member.call(add).unwrap();
    let port = member.ports.metrics;
    eventually_slow("turned away", || {
        let statuses = thread::scope(|threads| {
            let requests = [(); 8].map(|()| threads.spawn(|| get(port, "/console/data").0));
            requests.map(|handle| handle.join().unwrap())
        });
        statuses.contains(&200) && statuses.contains(&503)
    });
}

/// Sends `response` to each request for `/console/reading`, and keeps that connection open. Closes all other
/// connections.
fn serve_fake_peer(listener: &TcpListener, response: &str, stop_rx: &mpsc::Receiver<()>) {
    let mut open_streams = Vec::new();
    let timeout = Some(Duration::from_secs(1));
    while stop_rx.try_recv() == Err(TryRecvError::Empty) {
        let Ok((mut stream, _)) = listener.accept() else {
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        stream.set_read_timeout(timeout).unwrap();
        stream.set_write_timeout(timeout).unwrap();
        let request_line = BufReader::new(&stream).lines().next();
        if request_line.is_some_and(|line| line.is_ok_and(|line| line.contains("/console/reading")))
        {
            // The member stops reading at its size limit, so the write may fail.
            let _ = stream.write_all(
                response
                    .replacen("\r\n", "\r\nconnection: close\r\n", 1)
                    .as_bytes(),
            );
            open_streams.push(stream);
        }
    }
}
