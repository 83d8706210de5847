//! Tests of the handshake rules, using tables of cases and the headers of captured requests.

use http::{HeaderMap, HeaderValue, Method, StatusCode};
use transport_core::{ClusterId, MemberId, handshake::*};

use crate::support::captured_messages;

const LOCAL: MemberId = MemberId(0xb66b_2921_ec55_2136);
const PEER: MemberId = MemberId(0x8129_e037_1791_2765);
const CLUSTER: ClusterId = ClusterId(0x5d94_8785_6336_506b);

pub(crate) fn identity() -> Identity {
    Identity::new(LOCAL, CLUSTER, Version::new(3, 5, 1))
}

/// A cluster with one peer, which may be removed.
pub(crate) struct Members {
    pub removed: bool,
}

impl Membership for Members {
    fn is_removed(&self, id: MemberId) -> bool {
        self.removed && id == PEER
    }

    fn is_peer(&self, id: MemberId) -> bool {
        !self.removed && id == PEER
    }
}

#[test]
fn a_captured_stream_request_is_accepted_and_matches_the_generated_one() {
    for (name, version) in [
        ("stream-request-3.6.16.http", Version::new(3, 6, 16)),
        ("stream-request-3.7.3.http", Version::new(3, 7, 3)),
    ] {
        let request = captured_messages(name).remove(0);
        let captured_headers = Headers::new(&request.headers);
        let to: MemberId = captured_headers.raft_to().unwrap().parse().unwrap();
        let cluster: ClusterId = captured_headers.cluster_id().unwrap().parse().unwrap();
        let path = request.start_line.split(' ').nth(1).unwrap();

        struct AllPeers;
        impl Membership for AllPeers {
            fn is_removed(&self, _: MemberId) -> bool {
                false
            }
            fn is_peer(&self, _: MemberId) -> bool {
                true
            }
        }
        let local = Identity::new(to, cluster, Version::new(3, 6, 0));
        let accepted = check_stream(&local, &Method::GET, path, &request.headers, &AllPeers);
        let accepted = accepted.unwrap();
        assert_eq!(accepted.kind, StreamKind::MsgAppV2);
        assert_eq!(Some(accepted.from), captured_headers.server_from());

        let mut dialer = Identity::new(accepted.from, cluster, version);
        dialer.peer_urls = captured_headers.peer_urls();
        let generated = dialer.request_headers(Some(to));
        let mut expected = request.headers.clone();
        for name in ["host", "user-agent", "accept-encoding"] {
            expected.remove(name);
        }
        assert_eq!(generated, expected);
        assert_eq!(accepted.kind.path(dialer.id), path);
    }
}

#[test]
fn captured_posts_are_accepted_and_yield_the_sender_id_and_urls() {
    for name in [
        "pipeline-posts-from-3.5.1.http",
        "snapshot-post-head-3.7.3.http",
        "probing-3.6.16.http",
        "probing-3.7.3.http",
    ] {
        for request in captured_messages(name) {
            let mut parts = request.start_line.split(' ');
            if parts.next() != Some("POST") || parts.next() == Some(PROBING_PATH) {
                continue;
            }
            let captured_headers = Headers::new(&request.headers);
            let cluster = captured_headers.cluster_id().unwrap().parse().unwrap();
            let local = Identity::new(LOCAL, cluster, Version::new(3, 6, 0));
            let sender_info = check_post(&local, &Method::POST, &request.headers).unwrap();
            let sender_info = sender_info.unwrap();
            assert_eq!(Some(sender_info.id), captured_headers.server_from());
            assert_eq!(sender_info.urls.len(), 1);
        }
    }
}

/// Headers of an acceptable request. `changes` replace headers, or remove them if the value is empty.
fn headers(changes: &[(&str, &str)]) -> HeaderMap {
    let sender = Identity::new(PEER, CLUSTER, Version::new(3, 6, 0));
    let mut headers = sender.request_headers(Some(LOCAL));
    for (name, value) in changes {
        let name: http::HeaderName = name.parse().unwrap();
        headers.remove(&name);
        if !value.is_empty() {
            headers.insert(name, HeaderValue::from_str(value).unwrap());
        }
    }
    headers
}

fn check_stream_request(path: &str, changes: &[(&str, &str)]) -> Result<StreamRequest, Verdict> {
    let members = Members { removed: false };
    check_stream(&identity(), &Method::GET, path, &headers(changes), &members)
}

#[test]
fn stream_requests_are_validated_as_in_etcd() {
    let valid_path = "/raft/stream/message/8129e03717912765";
    let accepted = |kind| Ok(StreamRequest { kind, from: PEER });
    let sender_info = Introduction {
        id: MemberId(0x1234),
        urls: vec!["http://a:1".into(), "http://b:2".into()],
    };
    let incompatible = || Err(Verdict::IncompatibleVersion);
    let message = || accepted(StreamKind::Message);
    for (path, changes, expected) in [
        (valid_path, &[][..], message()),
        (
            "/raft/stream/msgapp/8129e03717912765",
            &[],
            accepted(StreamKind::MsgAppV2),
        ),
        ("/raft/stream/message/008129E03717912765", &[], message()),
        (
            "/raft/stream/message/0x8129e03717912765",
            &[],
            Err(Verdict::InvalidFrom),
        ),
        (
            "/raft/stream/message/+8129e03717912765",
            &[],
            Err(Verdict::InvalidFrom),
        ),
        ("/raft/stream/message", &[], Err(Verdict::InvalidPath)),
        ("/raft/stream/", &[], Err(Verdict::InvalidPath)),
        ("/raft/stream", &[], Err(Verdict::InvalidPath)),
        (
            "/raft/streams/message/8129e03717912765",
            &[],
            Err(Verdict::InvalidPath),
        ),
        (
            "/raft/streammessage/8129e03717912765",
            &[],
            Err(Verdict::InvalidPath),
        ),
        (
            "/raft/stream/message/x/8129e03717912765",
            &[],
            Err(Verdict::InvalidPath),
        ),
        (
            "/raft/stream/message/1234",
            &[],
            Err(Verdict::SenderNotFound(None)),
        ),
        (
            "/raft/stream/message/1234",
            &[("x-peerurls", "http://a:1,http://b:2")],
            Err(Verdict::SenderNotFound(Some(sender_info))),
        ),
        (
            valid_path,
            &[("x-raft-to", "")],
            Err(Verdict::ToFieldMismatch),
        ),
        (
            valid_path,
            &[("x-raft-to", "B66B2921EC552136")],
            Err(Verdict::ToFieldMismatch),
        ),
        (
            valid_path,
            &[("x-etcd-cluster-id", "")],
            Err(Verdict::ClusterIdMismatch),
        ),
        (
            valid_path,
            &[("x-etcd-cluster-id", "05d9487856336506b")],
            Err(Verdict::ClusterIdMismatch),
        ),
        // The local version is 3.5.1 with a minimum of 3.0.0. Only major and minor are compared.
        (
            valid_path,
            &[("x-server-version", "3.0.0-alpha")],
            message(),
        ),
        (valid_path, &[("x-server-version", "4.9.9")], message()),
        (valid_path, &[("x-server-version", "2.9.9")], incompatible()),
        (valid_path, &[("x-server-version", "")], incompatible()),
        (
            valid_path,
            &[("x-server-version", "v3.5.0")],
            incompatible(),
        ),
        (valid_path, &[("x-min-cluster-version", "")], message()),
        (
            valid_path,
            &[("x-min-cluster-version", "3.5.99")],
            message(),
        ),
        (
            valid_path,
            &[("x-min-cluster-version", "3.6.0")],
            incompatible(),
        ),
        (
            valid_path,
            &[("x-min-cluster-version", "3")],
            incompatible(),
        ),
    ] {
        assert_eq!(
            check_stream_request(path, changes),
            expected,
            "{path} {changes:?}"
        );
    }
}

#[test]
fn a_post_identifies_its_sender_only_with_both_an_id_and_peer_urls() {
    let post = |changes: &[(&str, &str)]| check_post(&identity(), &Method::POST, &headers(changes));
    assert_eq!(post(&[]), Ok(None));
    assert_eq!(
        post(&[("x-peerurls", ","), ("x-server-from", "1")]),
        Ok(None)
    );
    assert_eq!(
        post(&[("x-peerurls", "http://a:1"), ("x-server-from", "z")]),
        Ok(None)
    );
    let sender_info = post(&[("x-peerurls", "http://a:1")]).unwrap().unwrap();
    assert_eq!(
        (sender_info.id, &sender_info.urls[..]),
        (PEER, &["http://a:1".to_owned()][..])
    );
    let too_many_urls = "http://a:1,".repeat(1000);
    let bounded = post(&[("x-peerurls", &too_many_urls)]).unwrap().unwrap();
    assert_eq!(bounded.urls.len(), 32);
}

#[test]
fn no_rejection_has_status_403_and_each_body_ends_in_one_newline() {
    let cause = || "x".to_owned();
    for verdict in [
        Verdict::MethodNotAllowed { allow: "GET" },
        Verdict::IncompatibleVersion,
        Verdict::ClusterIdMismatch,
        Verdict::InvalidPath,
        Verdict::InvalidFrom,
        Verdict::RemovedMember,
        Verdict::SenderNotFound(None),
        Verdict::ToFieldMismatch,
        Verdict::MessageUnreadable,
        Verdict::MessageMalformed,
        Verdict::MessageRefused,
        Verdict::SnapshotMalformed { cause: cause() },
        Verdict::SnapshotWrongType,
        Verdict::SnapshotUnsaved { cause: cause() },
        Verdict::SnapshotRefused { cause: cause() },
    ] {
        assert_ne!(verdict.status(), StatusCode::FORBIDDEN);
        assert!(verdict.status().is_client_error() || verdict.status().is_server_error());
        assert_eq!(verdict.body(), format!("{}\n", verdict.text()));
        assert_eq!(verdict.aborts(), verdict == Verdict::MessageRefused);
        assert_eq!(
            verdict.status() == StatusCode::GONE,
            verdict == Verdict::RemovedMember
        );
    }
}

#[test]
fn stream_dial_responses_are_classified_by_status_version_and_body() {
    let local = Version::new(3, 6, 0);
    let code = |code| StatusCode::from_u16(code).unwrap();
    for (version, status, body, expected) in [
        ("3.6.0", 200, "", DialVerdict::Accepted),
        ("3.7.3", 200, "", DialVerdict::Accepted),
        ("4.0.0", 200, "", DialVerdict::Accepted),
        ("3.0.0", 200, "", DialVerdict::Accepted),
        ("2.3.8", 200, "", DialVerdict::Accepted),
        ("2.1.0", 200, "", DialVerdict::Accepted),
        ("2.0.0", 200, "", DialVerdict::Unsupported),
        ("2.4.0", 200, "", DialVerdict::Unsupported),
        ("1.0.0", 200, "", DialVerdict::Unsupported),
        ("", 200, "", DialVerdict::Unsupported),
        ("", 404, "", DialVerdict::Unsupported),
        ("3.6", 200, "", DialVerdict::Unsupported),
        ("3.6.0", 410, "removed member\n", DialVerdict::Removed),
        (
            "3.6.0",
            404,
            "error sender not found\n",
            DialVerdict::NotFound,
        ),
        (
            "3.6.0",
            412,
            "incompatible version\n",
            DialVerdict::IncompatibleVersion,
        ),
        (
            "3.6.0",
            412,
            "cluster ID mismatch",
            DialVerdict::ClusterIdMismatch,
        ),
        (
            "3.6.0",
            412,
            "to field mismatch\n",
            DialVerdict::PreconditionFailed,
        ),
        (
            "3.6.0",
            412,
            "cluster ID mismatch\n\n",
            DialVerdict::PreconditionFailed,
        ),
        ("3.6.0", 412, "", DialVerdict::PreconditionFailed),
        ("3.6.0", 204, "", DialVerdict::Unexpected(code(204))),
        ("3.6.0", 403, "", DialVerdict::Unexpected(code(403))),
        ("3.6.0", 301, "", DialVerdict::Unexpected(code(301))),
        ("3.6.0", 500, "", DialVerdict::Unexpected(code(500))),
    ] {
        let headers = headers(&[("x-server-version", version)]);
        for kind in StreamKind::ALL {
            let verdict = DialVerdict::read(local, kind, code(status), &headers, body.as_bytes());
            assert_eq!(verdict, expected, "{version} {status} {body:?}");
        }
        assert_eq!(DialVerdict::needs_body(code(status)), status == 412);
    }
}

#[test]
fn post_responses_are_classified_by_status_and_body() {
    let code = |code| StatusCode::from_u16(code).unwrap();
    for (status, body, expected) in [
        (204, "", PostVerdict::Delivered),
        (200, "", PostVerdict::Unexpected(code(200))),
        (201, "", PostVerdict::Unexpected(code(201))),
        (403, "", PostVerdict::Removed),
        (
            412,
            "incompatible version\n",
            PostVerdict::IncompatibleVersion,
        ),
        (412, "cluster ID mismatch\n", PostVerdict::ClusterIdMismatch),
        (412, "to field mismatch\n", PostVerdict::PreconditionFailed),
        (
            500,
            "error processing raft message\n",
            PostVerdict::Unexpected(code(500)),
        ),
    ] {
        assert_eq!(
            PostVerdict::read(code(status), body.as_bytes()),
            expected,
            "{status}"
        );
    }
}
