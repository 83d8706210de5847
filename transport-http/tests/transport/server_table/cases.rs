//! The checks that all handlers share, probes, and paths without a handler.

use super::{
    CLUSTER_HEADER, CLUSTER_TEXT, NO_CLUSTER_HEADER, NO_VERSION_HEADER, PEER, VERSION_HEADER,
    case::{Case, PLAIN, Rule, case},
    stream_path,
};

/// The second check of each handler: versions and cluster.
pub(crate) fn compatibility() -> Vec<Case> {
    let mut cases = Vec::new();
    for (handler_rule, method, path, version_header) in [
        (
            Rule::Stream(2),
            "GET",
            stream_path("message", PEER),
            VERSION_HEADER,
        ),
        (
            Rule::Pipeline(2),
            "POST",
            "/raft".to_owned(),
            NO_VERSION_HEADER,
        ),
        (
            Rule::Snapshot(2),
            "POST",
            "/raft/snapshot".to_owned(),
            NO_VERSION_HEADER,
        ),
    ] {
        let rejected = |rule, name, text: &str| {
            case(rule, name, method, &path, 412, text)
                .expect_headers(&[CLUSTER_HEADER, version_header])
        };
        let too_old = |name| rejected(Rule::Compatibility(1), name, "incompatible version\n");
        let too_new = |name| rejected(Rule::Compatibility(2), name, "incompatible version\n");
        let wrong_cluster = |name| rejected(Rule::Compatibility(3), name, "cluster ID mismatch\n");
        cases.extend([
            too_old("sender below our minimum").header("X-Server-Version", "2.3.0"),
            too_old("no version means 2.0.0").header("X-Server-Version", ""),
            too_old("a version Go panics on").header("X-Server-Version", "3.6"),
            too_old("a version with a letter").header("X-Server-Version", "v3.6.0"),
            too_new("sender's minimum above us").header("X-Min-Cluster-Version", "3.9.0"),
            too_new("minimum a minor above us").header("X-Min-Cluster-Version", "3.7.0-alpha.0"),
            too_new("a minimum that is no version").header("X-Min-Cluster-Version", "\u{e4}"),
            wrong_cluster("another cluster").header("X-Etcd-Cluster-ID", "1"),
            wrong_cluster("no cluster").header("X-Etcd-Cluster-ID", ""),
            wrong_cluster("the cluster padded")
                .header("X-Etcd-Cluster-ID", format!("0{CLUSTER_TEXT}")),
            rejected(
                handler_rule,
                "before all that follows",
                "incompatible version\n",
            )
            .header("X-Server-Version", "2.3.0")
            .header("X-Etcd-Cluster-ID", "1")
            .header("X-Raft-To", "1"),
        ]);
    }
    cases
}

pub(crate) fn probing() -> Vec<Case> {
    let probe = |name, method| {
        case(Rule::Probing(1), name, method, "/raft/probing", 200, "")
            .expect_prefix_and_suffix("{\"OK\":true,\"Now\":\"20", "Z\"}\n")
            .expect_only_headers(&[PLAIN])
    };
    vec![
        probe("healthy, and the time", "GET"),
        probe("for every method", "POST"),
        probe("whatever the method", "PUT"),
        probe("no header is checked", "GET")
            .header("X-Etcd-Cluster-ID", "1")
            .header("X-Server-Version", "2.3.0"),
    ]
}

pub(crate) fn other_paths() -> Vec<Case> {
    let not_found = |name, method, path| {
        case(
            Rule::OtherPath(1),
            name,
            method,
            path,
            404,
            "404 page not found\n",
        )
    };
    let fallback_case = |name, path: &str| {
        let fallback = format!("fallback {path}\n");
        case(Rule::OtherPath(2), name, "GET", path, 418, fallback).expect_only_headers(&[])
    };
    vec![
        not_found("unknown under our prefix", "GET", "/raft/foo")
            .expect_headers(&[NO_CLUSTER_HEADER]),
        not_found("our prefix and a slash", "GET", "/raft/"),
        not_found("deeper than snapshot", "POST", "/raft/snapshot/x"),
        fallback_case("not ours", "/raftx"),
        fallback_case("not ours either", "/version"),
    ]
}
