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
    let mut all = [
        load(),
        unary(),
        streams(protocol),
        auth(),
        membership(),
        stops(),
    ]
    .concat();
    all.splice(0..0, methods().map(|method| rejected(method, protocol)));
    if protocol == Protocol::Grpc {
        all.extend(only_grpc());
        return all;
    }
    all.retain_mut(|scenario| {
        let target = gateway_target(&scenario.target);
        target.map(|target| scenario.target = target).is_some()
    });
    all.extend(only_http1());
    all
}

/// The scenarios for `RangeStream`.
pub fn added_in_3_7() -> Vec<Scenario> {
    let future = json!({"key": bytes("a"), "revision": "1000"});
    let late = [Send(large_range()), HalfClose, Receive(1), ReadLate, End];
    let streams = vec![
        rejected(RANGE_STREAM, Protocol::Grpc),
        call(RANGE_STREAM, "error", future),
        success(RANGE_STREAM, large_range()),
        scenario(RANGE_STREAM, "timeout after a message", late).with(TIMEOUT),
    ];
    [load(), streams].concat()
}

/// The methods that etcd 3.6 has.
fn methods() -> impl Iterator<Item = &'static str> {
    let paths = METHODS.iter().map(|(path, _)| *path);
    let paths =
        paths.filter(|path| !path.starts_with("/nodebinpb.") && !path.ends_with(RANGE_STREAM));
    paths.filter_map(|path| path.rsplit('.').next())
}

fn scenario(method: &str, what: &str, steps: impl Into<Vec<Step>>) -> Scenario {
    let mut paths = METHODS.iter().map(|(path, _)| *path);
    let path = paths.find(|path| path.ends_with(&format!(".{method}")));
    Scenario {
        name: format!("{method}, {what}"),
        target: path.unwrap_or(method).into(),
        headers: Vec::new(),
        steps: steps.into(),
        succeeds: false,
    }
}

fn call(method: &str, what: &str, request: Value) -> Scenario {
    scenario(method, what, [Send(request), HalfClose, End])
}

fn success(method: &str, request: Value) -> Scenario {
    call(method, "success", request).succeeding()
}

/// An error that every method returns before its first message.
fn rejected(method: &str, protocol: Protocol) -> Scenario {
    // etcd's gateway never responds to an invalid watch request.
    let end = if method == WATCH && protocol == Protocol::Http1 {
        Idle
    } else {
        End
    };
    let what = if is_bidirectional(method) {
        "invalid request in a stream"
    } else {
        "invalid request"
    };
    scenario(method, what, [SendInvalid, HalfClose, end])
}

fn is_bidirectional(method: &str) -> bool {
    [WATCH, KEEP_ALIVE].contains(&method)
}

impl Scenario {
    fn with(mut self, header: (&'static str, &'static str)) -> Scenario {
        self.headers.push(header);
        self
    }

    fn after(mut self, steps: impl IntoIterator<Item = Step>) -> Scenario {
        self.steps.splice(0..0, steps);
        self
    }

    fn succeeding(mut self) -> Scenario {
        self.succeeds = true;
        self
    }
}

fn bytes(text: &str) -> String {
    STANDARD.encode(text)
}

fn put(key: &str) -> Value {
    json!({"key": bytes(key), "value": bytes("1")})
}

fn large_range() -> Value {
    json!({"key": bytes("large/"), "range_end": bytes("large0")})
}

fn watch(key: &str) -> Step {
    Send(json!({"create_request": {"key": bytes(key)}}))
}

fn renewal() -> Step {
    Send(json!({"ID": "7"}))
}

/// Stores 6 MB, which the servers send in many frames and messages.
fn load() -> Vec<Scenario> {
    let value = bytes(&"v".repeat(100_000));
    let put = |number| json!({"key": bytes(&format!("large/{number}")), "value": value});
    let puts = (0..60).map(|number| Post("kv/put", put(number)));
    let few = json!({"key": bytes("large/0")});
    vec![
        call("KV/Range", "100 kB", few).after(puts).succeeding(),
        call("KV/Range", "6 MB", large_range()).succeeding(),
    ]
}

fn unary() -> Vec<Scenario> {
    let key = json!({"key": bytes("a")});
    let election = json!({"name": bytes("e")});
    let leader = json!({"name": bytes("e"), "key": bytes("e/7"), "rev": "$REVISION", "lease": "7"});
    let campaign = json!({"name": bytes("e"), "lease": "7"});
    vec![
        success("KV/Put", put("a")),
        success("KV/Range", key.clone()),
        success("KV/Txn", json!({"success": [{"request_put": put("a")}]})),
        success("KV/DeleteRange", key),
        success(
            "KV/Compact",
            json!({"revision": "$REVISION", "physical": true}),
        ),
        call(
            "KV/Range",
            "compacted",
            json!({"key": bytes("a"), "revision": "2"}),
        ),
        success("Lease/LeaseGrant", json!({"ID": "7", "TTL": "3600"})),
        success("Lease/LeaseGrant", json!({"ID": "8", "TTL": "3600"})),
        success("Lease/LeaseTimeToLive", json!({"ID": "7"})),
        success("Lease/LeaseLeases", json!({})),
        success("Lease/LeaseRevoke", json!({"ID": "8"})),
        success("Lock/Lock", json!({"name": bytes("l"), "lease": "7"})),
        success("Lock/Unlock", json!({"key": bytes("l/7")})),
        call("Election/Leader", "no leader", election.clone()),
        call("Election/Resign", "no key", json!({})),
        success("Election/Campaign", campaign.clone()),
        success("Election/Proclaim", json!({"leader": leader})),
        success("Election/Leader", election),
        success("Election/Resign", json!({"leader": leader})),
        call("Election/Campaign", "again", campaign).succeeding(),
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

/// The first request of each stream that has no end, and that gets a response immediately.
fn open_ended() -> [(&'static str, Step); 4] {
    [
        (WATCH, watch("w")),
        (KEEP_ALIVE, renewal()),
        (OBSERVE, Send(json!({"name": bytes("e")}))),
        (HEALTH_WATCH, Send(json!({}))),
    ]
}

/// Opens a stream from [`open_ended`] and waits for its first message.
fn opened(method: &str, request: Step) -> Vec<Step> {
    if is_bidirectional(method) {
        vec![request, Receive(1)]
    } else {
        vec![request, HalfClose, Receive(1)]
    }
}

fn streams(protocol: Protocol) -> Vec<Scenario> {
    // Go discards the unread part of an HTTP/1 request when the response starts, and its first read is 512 bytes.
    let many = if protocol == Protocol::Grpc { 100 } else { 10 };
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
    let sized = |size| json!({"key": bytes("w"), "value": bytes(&"v".repeat(size))});
    let compacted = Send(json!({"create_request": {"key": bytes("a"), "start_revision": "2"}}));
    let cancel = Send(json!({"cancel_request": {}}));
    let progress = Send(json!({"progress_request": {}}));
    let nobody = Send(json!({"name": bytes("nobody")}));
    let mut renewals = vec![renewal(); 20];
    renewals.extend([HalfClose, End]);
    let mut all = vec![
        call(SNAPSHOT, "large messages", json!({})).succeeding(),
        scenario(
            WATCH,
            "events for many watchers",
            watchers(many, "w", sized(700)),
        )
        .succeeding(),
        scenario(WATCH, "large events", watchers(2, "w", sized(400_000))).succeeding(),
        scenario(WATCH, "compacted", [compacted, HalfClose, Receive(2), Idle]),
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
        scenario(KEEP_ALIVE, "20 renewals", renewals).succeeding(),
        scenario(
            KEEP_ALIVE,
            "half-closed without a request",
            [HalfClose, End],
        ),
        scenario(OBSERVE, "no leader", [nobody, HalfClose, Idle]),
    ];
    for (method, request) in open_ended() {
        let opened = opened(method, request);
        let then = |what, step| scenario(method, what, [step]).after(opened.clone());
        all.push(then("success", Idle).succeeding());
        all.push(then("timeout after a message", End).with(TIMEOUT));
        let mut half_closed = then("socket half-closed", HalfCloseSocket);
        half_closed.steps.push(Closed);
        all.push(half_closed);
    }
    all
}

fn auth() -> Vec<Scenario> {
    let user = json!({"name": "u", "password": "p"});
    let root = json!({"name": "root", "password": "secret"});
    let permission = json!({"name": "r", "perm": {"key": bytes("a")}});
    let mut all = vec![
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
            json!({"role": "r", "key": bytes("a")}),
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
    let expired = [
        call("KV/Put", "expired token", put("a")),
        call(SNAPSHOT, "expired token", json!({})),
        call(OBSERVE, "expired token", json!({"name": bytes("e")})),
        scenario(KEEP_ALIVE, "expired token", [renewal(), End]),
        scenario(
            WATCH,
            "expired token",
            [watch("w"), HalfClose, Receive(1), Idle],
        ),
    ];
    all.extend(expired.map(|scenario| scenario.with(("authorization", "expired.1"))));
    all.push(success("Auth/AuthDisable", json!({})).with(ROOT));
    all
}

fn membership() -> Vec<Scenario> {
    let learner = json!({"ID": "$LEARNER"});
    vec![
        success("Cluster/MemberList", json!({})),
        success(
            "Cluster/MemberAdd",
            json!({"peerURLs": ["$PEER_URL"], "isLearner": true}),
        ),
        success("Cluster/MemberPromote", learner.clone()).after([StartLearner]),
        success(
            "Cluster/MemberUpdate",
            json!({"ID": "$LEARNER", "peerURLs": ["$PEER_URL"]}),
        ),
        success("Cluster/MemberRemove", learner),
    ]
}

fn stops() -> Vec<Scenario> {
    let stop = |(method, request)| {
        scenario(method, "graceful stop", [Terminate, Closed]).after(opened(method, request))
    };
    let mut all: Vec<_> = open_ended().map(stop).into();
    all.push(scenario("Lock/Lock", "graceful stop", [Terminate, Closed]).after(waiting_lock("9")));
    all
}

/// Requests a lock that the election's leader holds.
fn waiting_lock(lease: &str) -> [Step; 4] {
    let grant = Post("lease/grant", json!({"ID": lease, "TTL": "3600"}));
    [
        grant,
        Send(json!({"name": bytes("e"), "lease": lease})),
        HalfClose,
        Idle,
    ]
}

fn only_grpc() -> Vec<Scenario> {
    let subtype = ("content-type", "application/grpc+proto");
    let late = [Send(json!({})), HalfClose, Receive(1), ReadLate, End];
    let mut all = vec![
        call("Health/Check", "settings", json!({})).after([Settings]),
        call("/etcdserverpb.KV/Unknown", "unknown method", json!({})),
        call("/unknown.Service/Method", "unknown service", json!({})),
        call("KV/Put", "content subtype", put("a")).with(subtype),
        call("KV/Put", "content subtype and error", json!({})).with(subtype),
        scenario(WATCH, "content subtype", [watch("w"), Receive(1)]).with(subtype),
        scenario(SNAPSHOT, "timeout after a message", late).with(TIMEOUT),
    ];
    for (method, request) in [(WATCH, watch("w")), (KEEP_ALIVE, renewal())] {
        all.extend([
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
    all
}

fn only_http1() -> Vec<Scenario> {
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
    let mut all: Vec<_> = targets
        .map(|target| scenario(target, "no body", [End]))
        .into();
    all.extend([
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
        .after(waiting_lock("10")),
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
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_of_etcd_has_a_success_and_an_error() {
        let all = [scenarios(Protocol::Grpc), added_in_3_7()].concat();
        for (path, _) in METHODS
            .iter()
            .filter(|(path, _)| !path.starts_with("/nodebinpb."))
        {
            let has = |wanted: fn(&Scenario) -> bool| {
                all.iter().any(|it| it.target == *path && wanted(it))
            };
            assert!(has(|scenario| scenario.succeeds), "{path}");
            assert!(
                has(|scenario| scenario.steps.contains(&SendInvalid)),
                "{path}"
            );
        }
    }
}
