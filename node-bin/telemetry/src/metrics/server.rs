//! Server-level metrics: versions, features, health checks and client requests.
//!
//! Invariant: the client version label, whose values come from clients, has bounded cardinality.

use arc_swap::ArcSwap;
use node_config::{
    FeatureGates,
    features::GATES,
    version::{self, Version},
};
use transport_core::{
    MemberId,
    metrics::{Counter, Metric, SharedRecorder},
};

use super::declared::*;

/// Maximum number of client versions that get their own series. Further versions share the label `other`.
const MAX_CLIENT_VERSIONS: usize = 32;

/// Maximum length of a client version string that gets its own series.
const MAX_CLIENT_VERSION_LEN: usize = 32;

/// The label value shared by all other client versions.
const OTHER_VERSION: &str = "other";

/// Counts RPCs of one type from one client version.
#[derive(Clone)]
struct RequestCounter {
    kind: RequestKind,
    client_version: String,
    counter: Counter,
}

/// The two RPC types that etcd distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RequestKind {
    /// One request and one response.
    Unary,
    /// Any streaming RPC.
    Stream,
}

impl RequestKind {
    fn as_str(self) -> &'static str {
        match self {
            RequestKind::Unary => "unary",
            RequestKind::Stream => "stream",
        }
    }
}

/// The checks behind `/livez` and `/readyz`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    /// There is no corruption alarm.
    DataCorruption,
    /// A local read succeeds.
    SerializableRead,
    /// A linearizable read succeeds.
    LinearizableRead,
    /// This member is a voter.
    NonLearner,
}

impl HealthCheck {
    /// All checks in the order in which they run.
    pub const ALL: [HealthCheck; 4] = [
        HealthCheck::DataCorruption,
        HealthCheck::SerializableRead,
        HealthCheck::LinearizableRead,
        HealthCheck::NonLearner,
    ];

    /// Returns the name used in URL paths, responses and metric labels.
    pub fn as_str(self) -> &'static str {
        match self {
            HealthCheck::DataCorruption => "data_corruption",
            HealthCheck::SerializableRead => "serializable_read",
            HealthCheck::LinearizableRead => "linearizable_read",
            HealthCheck::NonLearner => "non_learner",
        }
    }
}

/// Server-level metrics. Handles for frequently updated metrics are cached; the others are looked up on each update.
pub struct ServerMetrics {
    recorder: SharedRecorder,
    /// Number of `/health` requests that reported the member as healthy.
    pub health_success: Counter,
    /// Number of `/health` requests that reported the member as unhealthy.
    pub health_failures: Counter,
    /// Number of learners promoted while this member was the leader.
    pub learner_promote_successes: Counter,
    /// Number of lease renewals handled while this member was the leader.
    pub leases_renewed: Counter,
    /// Number of leases that expired while this member was the leader.
    pub leases_expired: Counter,
    /// Request counters, one per combination of RPC type and client version. Most servers see only one or two
    /// combinations, so a list is faster to search than a map.
    requests: ArcSwap<Vec<RequestCounter>>,
}

impl ServerMetrics {
    /// Registers the metrics that are exported from startup.
    pub fn register(
        recorder: SharedRecorder,
        version: Version,
        features: &FeatureGates,
    ) -> ServerMetrics {
        let metrics = ServerMetrics {
            health_success: HEALTH_SUCCESS.counter(&recorder, &[]),
            health_failures: HEALTH_FAILURES.counter(&recorder, &[]),
            learner_promote_successes: PROMOTE_SUCCESSES.counter(&recorder, &[]),
            // The store declares these together with the other lease metrics.
            leases_renewed: recorder.counter("etcd_debugging_lease_renewed_total", &[]),
            leases_expired: recorder.counter("etcd_debugging_server_lease_expired_total", &[]),
            requests: ArcSwap::default(),
            recorder,
        };
        metrics.set(
            SERVER_VERSION,
            &[("server_version", &version.to_string())],
            1.0,
        );
        let compiler = format!("rust{}", version::COMPILER);
        let labels = [("server_go_version", &*compiler)];
        metrics.set(COMPILER_VERSION, &labels, 1.0);
        let labels = [
            ("version", env!("CARGO_PKG_VERSION")),
            ("revision", version::commit()),
        ];
        metrics.set(BUILD_INFO, &labels, 1.0);
        for gate in &GATES {
            let labels = [("name", gate.name), ("stage", gate.stage)];
            let is_enabled = f64::from(features.in_effect(gate));
            metrics.set(FEATURE_ENABLED, &labels, is_enabled);
        }
        metrics
    }

    fn set(&self, gauge: Metric, labels: &[(&'static str, &str)], value: f64) {
        gauge.gauge(&self.recorder, labels).set(value);
    }

    /// Sets the metric with this member's ID.
    pub fn identify(&self, id: MemberId) {
        self.set(SERVER_ID, &[("server_id", &id.to_string())], 1.0);
    }

    /// Counts an RPC from a client with this API version.
    pub fn request(&self, kind: RequestKind, client_version: &str) {
        let requests = self.requests.load();
        if let Some(existing) = find_counter(
            &requests,
            kind,
            version_label(&requests, kind, client_version),
        ) {
            return existing.counter.increment(1);
        }
        self.requests.rcu(|requests| {
            let mut requests = Vec::clone(requests);
            let version = version_label(&requests, kind, client_version);
            let labels = [("type", kind.as_str()), ("client_api_version", version)];
            if find_counter(&requests, kind, version).is_none() {
                requests.push(RequestCounter {
                    kind,
                    client_version: version.into(),
                    counter: CLIENT_REQUESTS.counter(&self.recorder, &labels),
                });
            }
            requests
        });
        self.request(kind, client_version);
    }

    /// Records the result of a check for `livez` or `readyz`.
    pub fn checked(&self, endpoint: &'static str, check: HealthCheck, passed: bool) {
        let kind = ("type", endpoint);
        let name = ("name", check.as_str());
        self.set(HEALTH_CHECK, &[kind, name], f64::from(passed));
        let status = ("status", if passed { "success" } else { "error" });
        HEALTH_CHECKS
            .counter(&self.recorder, &[kind, name, status])
            .increment(1);
    }

    /// Counts a failed promotion.
    pub fn learner_promote_failed(&self, reason: &str) {
        PROMOTE_FAILURES
            .counter(&self.recorder, &[("Reason", reason)])
            .increment(1);
    }

    /// Counts a broken stream. `direction` is `send` or `receive`; `api` is `watch`, `lease-keepalive` or `snapshot`.
    pub fn stream_failed(&self, direction: &'static str, api: &'static str) {
        let labels = [("Type", direction), ("API", api)];
        STREAM_FAILURES
            .counter(&self.recorder, &labels)
            .increment(1);
    }
}

fn find_counter<'r>(
    counters: &'r [RequestCounter],
    kind: RequestKind,
    version: &str,
) -> Option<&'r RequestCounter> {
    let mut same_kind = counters.iter().filter(|counter| counter.kind == kind);
    same_kind.find(|counter| counter.client_version == version)
}

/// Returns the client version label under which an RPC is counted.
fn version_label<'v>(counters: &[RequestCounter], kind: RequestKind, version: &'v str) -> &'v str {
    if find_counter(counters, kind, version).is_some() {
        return version;
    }
    let same_kind = counters.iter().filter(|counter| counter.kind == kind);
    if same_kind.count() >= MAX_CLIENT_VERSIONS || version.len() > MAX_CLIENT_VERSION_LEN {
        OTHER_VERSION
    } else {
        version
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;
    use testkit::scrape::Scrape;

    #[test]
    fn the_number_of_client_versions_is_limited() {
        let metrics = Metrics::new().unwrap();
        let server = ServerMetrics::register(
            metrics.recorder(),
            version::ANNOUNCED,
            &FeatureGates::default(),
        );
        for number in 0..100 {
            server.request(RequestKind::Unary, &format!("3.{number}"));
        }
        server.request(RequestKind::Unary, "3.0");
        server.request(RequestKind::Stream, &"x".repeat(1000));
        let scrape = Scrape::parse(&metrics.render()).unwrap();
        let values: Vec<_> = scrape.values(CLIENT_REQUESTS.name).collect();
        assert!(
            values.len() <= 2 * (MAX_CLIENT_VERSIONS + 1),
            "{}",
            values.len()
        );
        assert_eq!(values.iter().map(|sample| sample.value).sum::<f64>(), 102.0);
        let sample_for = |version| {
            values
                .iter()
                .find(|sample| sample.label("client_api_version") == Some(version))
                .unwrap()
        };
        assert_eq!(sample_for("3.0").value, 2.0);
    }

    #[test]
    fn health_check_and_failure_labels_match_etcd() {
        let metrics = Metrics::new().unwrap();
        let server = ServerMetrics::register(
            metrics.recorder(),
            version::ANNOUNCED,
            &FeatureGates::default(),
        );
        server.checked("readyz", HealthCheck::NonLearner, false);
        server.learner_promote_failed("not ready");
        server.stream_failed("send", "watch");
        let text = metrics.render();
        for line in [
            "etcd_server_healthcheck{name=\"non_learner\",type=\"readyz\"} 0",
            "etcd_server_healthchecks_total{name=\"non_learner\",status=\"error\",type=\"readyz\"} 1",
            "etcd_server_learner_promote_failures{Reason=\"not ready\"} 1",
            "etcd_network_server_stream_failures_total{API=\"watch\",Type=\"send\"} 1",
        ] {
            assert!(text.contains(line), "{line}\n{text}");
        }
    }
}
