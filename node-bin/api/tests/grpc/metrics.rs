//! Compares the server and gRPC metrics with those of etcd.

use node_api::grpc::{methods::METHODS, metrics::GrpcMetrics};
use node_config::{FeatureGates, MetricsDetail, version};
use node_telemetry::metrics::{Metrics, RequestKind, ServerMetrics};
use testkit::scrape::{self, Scrape};

const FIXTURE: &str = include_str!("../../../tests/fixtures/metrics-3.6.16.txt");

/// Registers all server metrics, and records a sample for each metric whose label values are not fixed.
fn render_metrics() -> Scrape {
    let metrics = Metrics::new().unwrap();
    let server = ServerMetrics::register(
        metrics.recorder(),
        version::ANNOUNCED,
        &FeatureGates::default(),
    );
    server.identify(transport_core::MemberId(0xa1));
    server.request(RequestKind::Unary, "3.6");
    let _grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Extensive);
    Scrape::parse(&metrics.render()).unwrap()
}

fn is_api_metric(name: &str) -> bool {
    const API_METRICS: [&str; 13] = [
        "etcd_server_client_requests_total",
        "etcd_server_feature_enabled",
        "etcd_server_go_version",
        "etcd_server_health_failures",
        "etcd_server_health_success",
        "etcd_server_id",
        "etcd_server_version",
        "etcd_server_learner_promote_successes",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        "os_fd_limit",
        "os_fd_used",
        "etcd_server_version",
    ];
    API_METRICS.contains(&name) || name.starts_with("grpc_server_") || name.starts_with("process_")
}

#[test]
fn metric_names_types_labels_and_buckets_match_etcd() {
    let expected = scrape::parse_families(FIXTURE).unwrap();
    let api_families: Vec<_> = expected
        .into_iter()
        .filter(|family| is_api_metric(&family.name))
        .collect();
    assert_eq!(api_families.len(), 12 + 5 + 9);
    assert_eq!(render_metrics().differences(&api_families), [""; 0]);
}
