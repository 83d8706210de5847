//! The scenarios. They run in order against one server, so each may depend on the state that earlier ones leave.

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use super::{
    request::{METHODS, gateway_target},
    scenario::{Protocol, Scenario, Step, Step::*},
};

const WATCH: &str = "Watch/Watch";
const KEEP_ALIVE: &str = "Lease/LeaseKeepAlive";
const OBSERVE: &str = "Election/Observe";
const HEALTH_WATCH: &str = "Health/Watch";
const SNAPSHOT: &str = "Maintenance/Snapshot";
const RANGE_STREAM: &str = "KV/RangeStream";
/// A timeout that leaves a busy machine enough time to send the first message.
const TIMEOUT: (&str, &str) = ("grpc-timeout", "2S");
const ROOT: (&str, &str) = ("authorization", "$TOKEN");

/// The scenarios for the methods of etcd 3.6.
pub fn scenarios(protocol: Protocol) -> Vec<Scenario> {
    let mut scenarios = [
        large_value_scenarios(),
        unary_scenarios(),
        stream_scenarios(protocol),
        auth_scenarios(),
        membership_scenarios(),
        graceful_shutdown_scenarios(),
    ]
    .concat();
    scenarios.splice(
        0..0,
        methods().map(|method| invalid_request_scenario(method, protocol)),
    );
    if protocol == Protocol::Grpc {
        scenarios.extend(grpc_only_scenarios());
        return scenarios;
    }
    scenarios.retain_mut(|scenario| {
        let target = gateway_target(&scenario.target);
        target.map(|target| scenario.target = target).is_some()
    });
    scenarios.extend(http1_only_scenarios());
    scenarios
}

/// The scenarios for `RangeStream`.
pub fn added_in_3_7() -> Vec<Scenario> {
    let future_revision_request = json!({"key": to_base64("a"), "revision": "1000"});
    let late_read_steps = [Send(large_range()), HalfClose, Receive(1), ReadLate, End];
    let streams = vec![
        invalid_request_scenario(RANGE_STREAM, Protocol::Grpc),
        single_request(RANGE_STREAM, "error", future_revision_request),
        success(RANGE_STREAM, large_range()),
        scenario(RANGE_STREAM, "timeout after a message", late_read_steps).with_header(TIMEOUT),
    ];
    [large_value_scenarios(), streams].concat()
}

/// The methods that etcd 3.6 has.
fn methods() -> impl Iterator<Item = &'static str> {
    let paths = METHODS.iter().map(|(path, _)| *path);
    let paths =
        paths.filter(|path| !path.starts_with("/nodebinpb.") && !path.ends_with(RANGE_STREAM));
    paths.filter_map(|path| path.rsplit('.').next())
}

fn scenario(method: &str, description: &str, steps: impl Into<Vec<Step>>) -> Scenario {
    let mut paths = METHODS.iter().map(|(path, _)| *path);
    let path = paths.find(|path| path.ends_with(&format!(".{method}")));
    Scenario {
        name: format!("{method}, {description}"),
        target: path.unwrap_or(method).into(),
        headers: Vec::new(),
        steps: steps.into(),
        expects_success: false,
    }
}

fn single_request(method: &str, description: &str, request: Value) -> Scenario {
    scenario(method, description, [Send(request), HalfClose, End])
}

fn success(method: &str, request: Value) -> Scenario {
    single_request(method, "success", request).expect_success()
}

/// An error that every method returns before its first message.
fn invalid_request_scenario(method: &str, protocol: Protocol) -> Scenario {
    // etcd's gateway never responds to an invalid watch request.
    let end = if method == WATCH && protocol == Protocol::Http1 {
        Idle
    } else {
        End
    };
    let description = if is_bidirectional(method) {
        "invalid request in a stream"
    } else {
        "invalid request"
    };
    scenario(method, description, [SendInvalid, HalfClose, end])
}

fn is_bidirectional(method: &str) -> bool {
    [WATCH, KEEP_ALIVE].contains(&method)
}

impl Scenario {
    fn with_header(mut self, header: (&'static str, &'static str)) -> Scenario {
        self.headers.push(header);
        self
    }

    fn preceded_by(mut self, steps: impl IntoIterator<Item = Step>) -> Scenario {
        self.steps.splice(0..0, steps);
        self
    }

    fn expect_success(mut self) -> Scenario {
        self.expects_success = true;
        self
    }
}

fn to_base64(text: &str) -> String {
    STANDARD.encode(text)
}

fn put(key: &str) -> Value {
    json!({"key": to_base64(key), "value": to_base64("1")})
}

fn large_range() -> Value {
    json!({"key": to_base64("large/"), "range_end": to_base64("large0")})
}

fn watch(key: &str) -> Step {
    Send(json!({"create_request": {"key": to_base64(key)}}))
}

fn renewal() -> Step {
    Send(json!({"ID": "7"}))
}

/// Stores 6 MB, which the servers send in many frames and messages.
fn large_value_scenarios() -> Vec<Scenario> {
    let value = to_base64(&"v".repeat(100_000));
    let put = |number| json!({"key": to_base64(&format!("large/{number}")), "value": value});
    let puts = (0..60).map(|number| Post("kv/put", put(number)));
    let single_key = json!({"key": to_base64("large/0")});
    vec![
        single_request("KV/Range", "100 kB", single_key)
            .preceded_by(puts)
            .expect_success(),
        single_request("KV/Range", "6 MB", large_range()).expect_success(),
    ]
}

fn unary_scenarios() -> Vec<Scenario> {
    let key = json!({"key": to_base64("a")});
    let election = json!({"name": to_base64("e")});
    let leader =
        json!({"name": to_base64("e"), "key": to_base64("e/7"), "rev": "$REVISION", "lease": "7"});
    let campaign = json!({"name": to_base64("e"), "lease": "7"});
    vec![
        success("KV/Put", put("a")),
        success("KV/Range", key.clone()),
        success("KV/Txn", json!({"success": [{"request_put": put("a")}]})),
        success("KV/DeleteRange", key),
        success(
            "KV/Compact",
            json!({"revision": "$REVISION", "physical": true}),
        ),
        single_request(
            "KV/Range",
            "compacted",
            json!({"key": to_base64("a"), "revision": "2"}),
        ),
        success("Lease/LeaseGrant", json!({"ID": "7", "TTL": "3600"})),
        success("Lease/LeaseGrant", json!({"ID": "8", "TTL": "3600"})),
        success("Lease/LeaseTimeToLive", json!({"ID": "7"})),
        success("Lease/LeaseLeases", json!({})),
        success("Lease/LeaseRevoke", json!({"ID": "8"})),
        success("Lock/Lock", json!({"name": to_base64("l"), "lease": "7"})),
        success("Lock/Unlock", json!({"key": to_base64("l/7")})),
        single_request("Election/Leader", "no leader", election.clone()),
        single_request("Election/Resign", "no key", json!({})),
        success("Election/Campaign", campaign.clone()),
        success("Election/Proclaim", json!({"leader": leader})),
        success("Election/Leader", election),
        success("Election/Resign", json!({"leader": leader})),
        single_request("Election/Campaign", "again", campaign).expect_success(),
        success("Maintenance/Alarm", json!({})),
        success("Maintenance/Status", json!({})),
        success("Maintenance/Hash", json!({})),
        success("Maintenance/HashKV", json!({})),
        success("Maintenance/MoveLeader", json!({"targetID": "$MEMBER"})),
        success("Maintenance/Defragment", json!({})),
        success("Maintenance/Downgrade", json!({"version": "3.5"})),
        success("Health/Check", json!({})),
        success("Health/List", json!({})),
    ]
}

/// For each unbounded stream, a first request that gets an immediate response.
fn unbounded_streams() -> [(&'static str, Step); 4] {
    [
        (WATCH, watch("w")),
        (KEEP_ALIVE, renewal()),
        (OBSERVE, Send(json!({"name": to_base64("e")}))),
        (HEALTH_WATCH, Send(json!({}))),
    ]
}

/// Opens a stream from [`unbounded_streams`] and waits for its first message.
fn opening_steps(method: &str, request: Step) -> Vec<Step> {
    if is_bidirectional(method) {
        vec![request, Receive(1)]
    } else {
        vec![request, HalfClose, Receive(1)]
    }
}

fn stream_scenarios(protocol: Protocol) -> Vec<Scenario> {
    // Go discards the unread part of an HTTP/1 request when the response starts, and its first read is 512 bytes.
    let watcher_count = if protocol == Protocol::Grpc { 100 } else { 10 };
    let watchers = |count: usize, key: &str, value: Value| {
        let mut steps = vec![watch(key); count];
        steps.extend([
            Receive(count),
            Post("kv/put", value),
            Receive(2 * count),
            Idle,
        ]);
        steps
    };
    let put_of_size = |size| json!({"key": to_base64("w"), "value": to_base64(&"v".repeat(size))});
    let compacted_watch =
        Send(json!({"create_request": {"key": to_base64("a"), "start_revision": "2"}}));
    let cancel = Send(json!({"cancel_request": {}}));
    let progress = Send(json!({"progress_request": {}}));
    let unknown_election = Send(json!({"name": to_base64("nobody")}));
    let mut renewals = vec![renewal(); 20];
    renewals.extend([HalfClose, End]);
    let mut scenarios = vec![
        single_request(SNAPSHOT, "large messages", json!({})).expect_success(),
        scenario(
            WATCH,
            "events for many watchers",
            watchers(watcher_count, "w", put_of_size(700)),
        )
        .expect_success(),
        scenario(
            WATCH,
            "large events",
            watchers(2, "w", put_of_size(400_000)),
        )
        .expect_success(),
        scenario(
            WATCH,
            "compacted",
            [compacted_watch, HalfClose, Receive(2), Idle],
        ),
        scenario(
            WATCH,
            "canceled",
            [watch("w"), cancel, HalfClose, Receive(2), Idle],
        ),
        scenario(WATCH, "no response", [progress, Idle]),
        scenario(WATCH, "half-closed without a request", [HalfClose, Idle]),
        scenario(
            WATCH,
            "half-closed",
            [
                watch("w"),
                HalfClose,
                Receive(1),
                Post("kv/put", put("w")),
                Receive(2),
                Idle,
            ],
        ),
        scenario(KEEP_ALIVE, "20 renewals", renewals).expect_success(),
        scenario(
            KEEP_ALIVE,
            "half-closed without a request",
            [HalfClose, End],
        ),
        scenario(OBSERVE, "no leader", [unknown_election, HalfClose, Idle]),
    ];
    for (method, request) in unbounded_streams() {
        let open_steps = opening_steps(method, request);
        let after_opening = |description, step| {
            scenario(method, description, [step]).preceded_by(open_steps.clone())
        };
        scenarios.push(after_opening("success", Idle).expect_success());
        scenarios.push(after_opening("timeout after a message", End).with_header(TIMEOUT));
        let mut half_closed = after_opening("socket half-closed", HalfCloseSocket);
        half_closed.steps.push(Closed);
        scenarios.push(half_closed);
    }
    scenarios
}

fn auth_scenarios() -> Vec<Scenario> {
    let user = json!({"name": "u", "password": "p"});
    let root = json!({"name": "root", "password": "secret"});
    let permission = json!({"name": "r", "perm": {"key": to_base64("a")}});
    let mut scenarios = vec![
        success("Auth/UserAdd", user.clone()),
        success("Auth/UserGet", json!({"name": "u"})),
        success("Auth/UserList", json!({})),
        success("Auth/UserChangePassword", user),
        success("Auth/RoleAdd", json!({"name": "r"})),
        success("Auth/RoleGet", json!({"role": "r"})),
        success("Auth/RoleList", json!({})),
        success("Auth/RoleGrantPermission", permission),
        success(
            "Auth/RoleRevokePermission",
            json!({"role": "r", "key": to_base64("a")}),
        ),
        success("Auth/UserGrantRole", json!({"user": "u", "role": "r"})),
        success("Auth/UserRevokeRole", json!({"name": "u", "role": "r"})),
        success("Auth/RoleDelete", json!({"role": "r"})),
        success("Auth/UserDelete", json!({"name": "u"})),
        success("Auth/AuthStatus", json!({})),
        success("Auth/UserAdd", root.clone()),
        success(
            "Auth/UserGrantRole",
            json!({"user": "root", "role": "root"}),
        ),
        success("Auth/AuthEnable", json!({})),
        success("Auth/Authenticate", root),
    ];
    let expired_token_scenarios = [
        single_request("KV/Put", "expired token", put("a")),
        single_request(SNAPSHOT, "expired token", json!({})),
        single_request(OBSERVE, "expired token", json!({"name": to_base64("e")})),
        scenario(KEEP_ALIVE, "expired token", [renewal(), End]),
        scenario(
            WATCH,
            "expired token",
            [watch("w"), HalfClose, Receive(1), Idle],
        ),
    ];
    scenarios.extend(
        expired_token_scenarios
            .map(|scenario| scenario.with_header(("authorization", "expired.1"))),
    );
    scenarios.push(success("Auth/AuthDisable", json!({})).with_header(ROOT));
    scenarios
}

fn membership_scenarios() -> Vec<Scenario> {
    let learner = json!({"ID": "$LEARNER"});
    vec![
        success("Cluster/MemberList", json!({})),
        success(
            "Cluster/MemberAdd",
            json!({"peerURLs": ["$PEER_URL"], "isLearner": true}),
        ),
        success("Cluster/MemberPromote", learner.clone()).preceded_by([StartLearner]),
        success(
            "Cluster/MemberUpdate",
            json!({"ID": "$LEARNER", "peerURLs": ["$PEER_URL"]}),
        ),
        success("Cluster/MemberRemove", learner),
    ]
}

fn graceful_shutdown_scenarios() -> Vec<Scenario> {
    let stop = |(method, request)| {
        scenario(method, "graceful stop", [Terminate, Closed])
            .preceded_by(opening_steps(method, request))
    };
    let mut scenarios: Vec<_> = unbounded_streams().map(stop).into();
    scenarios.push(
        scenario("Lock/Lock", "graceful stop", [Terminate, Closed])
            .preceded_by(blocked_lock_steps("9")),
    );
    scenarios
}

/// Requests a lock that the election's leader holds.
fn blocked_lock_steps(lease: &str) -> [Step; 4] {
    let grant = Post("lease/grant", json!({"ID": lease, "TTL": "3600"}));
    [
        grant,
        Send(json!({"name": to_base64("e"), "lease": lease})),
        HalfClose,
        Idle,
    ]
}

fn grpc_only_scenarios() -> Vec<Scenario> {
    let subtype = ("content-type", "application/grpc+proto");
    let late_read_steps = [Send(json!({})), HalfClose, Receive(1), ReadLate, End];
    let mut scenarios = vec![
        single_request("Health/Check", "settings", json!({})).preceded_by([Settings]),
        single_request("/etcdserverpb.KV/Unknown", "unknown method", json!({})),
        single_request("/unknown.Service/Method", "unknown service", json!({})),
        single_request("KV/Put", "content subtype", put("a")).with_header(subtype),
        single_request("KV/Put", "content subtype and error", json!({})).with_header(subtype),
        scenario(WATCH, "content subtype", [watch("w"), Receive(1)]).with_header(subtype),
        scenario(SNAPSHOT, "timeout after a message", late_read_steps).with_header(TIMEOUT),
    ];
    for (method, request) in [(WATCH, watch("w")), (KEEP_ALIVE, renewal())] {
        scenarios.extend([
            scenario(
                method,
                "late first request",
                [Idle, request.clone(), Receive(1)],
            ),
            scenario(method, "invalid first request", [SendInvalid, End]),
            scenario(
                method,
                "error after a message",
                [request, Receive(1), SendInvalid, End],
            ),
        ]);
    }
    scenarios
}

fn http1_only_scenarios() -> Vec<Scenario> {
    let targets = [
        "GET /health",
        "GET /livez",
        "GET /readyz",
        "GET /version",
        "GET /metrics",
        "GET /unknown",
        "GET /health/",
        "POST /version",
        "GET /v3/kv/range",
        "POST /v3/unknown",
        "POST /v3beta/maintenance/status",
        "GET /v3",
        "GET //health?serializable=true",
        "GET /a/../version",
        "GET /./metrics",
        "GET //other.example/",
        "POST //v3/maintenance/status",
        "POST /v3//maintenance/status",
        "OPTIONS //health",
    ];
    let mut scenarios: Vec<_> = targets
        .map(|target| scenario(target, "no body", [End]))
        .into();
    scenarios.extend([
        scenario(
            "GET /version",
            "probe that half-closes its socket",
            [HalfCloseSocket, Closed],
        ),
        scenario(
            "POST /v3/lock/lock",
            "socket half-closed",
            [HalfCloseSocket, Closed],
        )
        .preceded_by(blocked_lock_steps("10")),
        scenario(
            "POST /v3/watch",
            "invalid request in a stream",
            [watch("w"), SendInvalid, Receive(1), Idle],
        ),
        scenario(
            "POST /v3/lease/keepalive",
            "invalid request in a stream",
            [renewal(), SendInvalid, End],
        ),
    ]);
    scenarios
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_etcd_method_has_a_success_and_an_error_scenario() {
        let scenarios = [scenarios(Protocol::Grpc), added_in_3_7()].concat();
        for (path, _) in METHODS
            .iter()
            .filter(|(path, _)| !path.starts_with("/nodebinpb."))
        {
            let has_scenario = |predicate: fn(&Scenario) -> bool| {
                scenarios
                    .iter()
                    .any(|scenario| scenario.target == *path && predicate(scenario))
            };
            assert!(has_scenario(|scenario| scenario.expects_success), "{path}");
            assert!(
                has_scenario(|scenario| scenario.steps.contains(&SendInvalid)),
                "{path}"
            );
        }
    }
}
