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
    member::{MemberProcess, get, patiently, send, url},
};

/// Repeats the request for the data until they are as expected: a busy machine makes members miss the deadline.
fn expect(port: u16, what: &str, is_right: impl Fn(&Value) -> bool) {
    let mut last = String::new();
    patiently(what, || {
        let (status, text) = get(port, "/console/data");
        assert_eq!(status, 200, "{text}");
        if text != last {
            eprintln!("{what}: {text}");
        }
        last = text;
        is_right(&serde_json::from_str(&last).unwrap()) || {
            thread::sleep(Duration::from_millis(200));
            false
        }
    });
}

fn finds(data: &Value, id: &str, member: &str) -> bool {
    let mut findings = data["report"]["findings"].as_array().unwrap().iter();
    findings.any(|finding| finding["id"] == id && finding["member"] == member)
}

fn is_fresh(data: &Value, at: usize) -> bool {
    let numbers = &data["members"][at]["numbers"];
    numbers["kind"] == "ours" && numbers["age"].is_null()
}

#[test]
fn only_its_own_page_reads_the_data_and_with_auth_names_need_a_token() {
    let data = tempfile::tempdir().unwrap();
    let member = MemberProcess::alone(
        data.path(),
        &["--host-whitelist=localhost,127.0.0.1", "--bcrypt-cost=4"],
    );
    let ports = member.ports;
    for port in [ports.client, ports.metrics] {
        for path in ["/console", "/console/app.js", "/console/data"] {
            let same_origin = [("host", "localhost"), ("origin", "http://localhost")];
            let answer = send(port, "GET", path, &same_origin, "");
            assert_eq!(answer.status, 200, "{path}");
            assert!(answer.headers["content-security-policy"].starts_with("default-src 'none'"));
            assert_eq!(answer.headers["connection"], "close");
            assert_eq!(answer.headers.get("access-control-allow-origin"), None);
            assert_eq!(send(port, "POST", path, &[], "").status, 405);
        }
        for foreign in [
            ("origin", "http://other.example"),
            ("sec-fetch-site", "same-site"),
        ] {
            assert_eq!(
                send(port, "GET", "/console/data", &[foreign], "").status,
                403
            );
            assert_eq!(send(port, "GET", "/console", &[foreign], "").status, 200);
        }
        assert_eq!(
            send(port, "GET", "/console/", &[], "").headers["location"],
            "../console"
        );
        assert_eq!(get(port, "/console/reading").0, 404);
        let rebound = [("host", "other.example")];
        assert_eq!(send(port, "GET", "/console/data", &rebound, "").status, 421);
    }
    assert_eq!(get(ports.peer, "/console/data").0, 404);
    let posted = send(ports.peer, "POST", "/console/reading", &[], "");
    assert_eq!(posted.status, 405);

    expect(ports.metrics, "named", |data| data["observer"] == "m");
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
    expect(ports.metrics, "nameless", |data| {
        let own = &data["members"][0];
        data["observer"] == own["id"] && own["name"] == own["id"]
    });
    let login = r#"{"name":"root","password":"secret"}"#;
    let login = send(ports.client, "POST", "/v3/auth/authenticate", &[], login).text();
    let login: Value = serde_json::from_str(&login).unwrap();
    // Answers are shared for a while, but never between viewers with different rights.
    for (token, has_names) in [
        (login["token"].as_str().unwrap(), true),
        ("wrong.1", false),
        ("", false),
    ] {
        for port in [ports.client, ports.metrics] {
            let mut answer = send(
                port,
                "GET",
                "/console/data",
                &[("authorization", token)],
                "",
            );
            let data: Value = serde_json::from_str(&answer.text()).unwrap();
            assert_eq!(data["has_names"], has_names, "{token}");
            assert_eq!(data["members"][0]["name"] == "m", has_names, "{token}");
        }
    }
}

#[test]
fn it_shows_all_members_and_a_bad_answer_costs_the_cells_of_one() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let ports = cluster.ports.clone();
    // As with Go's server, the others have only its metrics.
    drop(members.remove(1));
    let mut without = cluster.command(1);
    without.arg("--enable-console=false");
    let _without = MemberProcess::serving(without, ports[1]);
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
    expect(port, "complete", |data| {
        let is_whole = |at: usize| {
            let link = link(data, at, (at + 1) % 3);
            is_fresh(data, at)
                && data["members"][at]["note"].is_null()
                && link["round_trip"].is_number()
        };
        (0..3).all(is_whole) && data["members"][2]["numbers"]["leases"] == json!(0.0)
    });

    drop(members.pop());
    expect(port, "without n2", |data| {
        let is_old = data["members"][2]["numbers"]["age"].is_number();
        finds(data, "reach", "n2") && is_old && link(data, 0, 2)["state"] == "down"
    });

    let impostor = TcpListener::bind(("127.0.0.1", ports[2].peer)).unwrap();
    impostor.set_nonblocking(true).unwrap();
    let answer = |length: usize, body: &str| {
        format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}")
    };
    let other = r#"{"format":1,"now":{"id":"1"}}"#;
    for (answer, note) in [
        (answer(5, "<img>"), "malformed"),
        (answer(2 << 20, &" ".repeat(2 << 20)), "1048576"),
        (answer(other.len(), other), "a different member"),
        (answer(100, "{"), "within 2s"),
    ] {
        let (runs, has_ended) = mpsc::channel::<()>();
        thread::scope(|threads| {
            let impostor = &impostor;
            let answer = &answer;
            let _runs = runs;
            threads.spawn(move || answer_readings(impostor, answer, &has_ended));
            expect(port, note, |data| {
                let says = data["members"][2]["note"].as_str().unwrap_or_default();
                says.contains(note) && is_fresh(data, 0) && is_fresh(data, 1)
            });
        });
    }
}

#[test]
fn requests_that_wait_for_a_silent_member_leave_connections_for_probes() {
    let member = MemberProcess::fresh(&[]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let add = request::add_learner(url(silent.local_addr().unwrap().port()));
    member.call(add).unwrap();
    let port = member.ports.metrics;
    patiently("turned away", || {
        let statuses = thread::scope(|threads| {
            let asked = [(); 8].map(|()| threads.spawn(|| get(port, "/console/data").0));
            asked.map(|one| one.join().unwrap())
        });
        statuses.contains(&200) && statuses.contains(&503)
    });
}

/// Sends this answer to each request for a reading, and keeps its connection open. Closes all others.
fn answer_readings(listener: &TcpListener, answer: &str, has_ended: &mpsc::Receiver<()>) {
    let mut open = Vec::new();
    let timeout = Some(Duration::from_secs(1));
    while has_ended.try_recv() == Err(TryRecvError::Empty) {
        let Ok((mut stream, _)) = listener.accept() else {
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        stream.set_read_timeout(timeout).unwrap();
        stream.set_write_timeout(timeout).unwrap();
        let first = BufReader::new(&stream).lines().next();
        if first.is_some_and(|line| line.is_ok_and(|line| line.contains("/console/reading"))) {
            // The member stops reading at its limit.
            let _ = stream.write_all(
                answer
                    .replacen("\r\n", "\r\nconnection: close\r\n", 1)
                    .as_bytes(),
            );
            open.push(stream);
        }
    }
}
