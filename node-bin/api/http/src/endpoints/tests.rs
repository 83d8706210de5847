//! Tests of the client endpoints. The expected responses are those of etcd 3.6.18.

use std::sync::Mutex;

use axum::body::Body;
use http_body_util::BodyExt;
use node_config::{FeatureGates, version};
use testkit::scrape::Scrape;
use tower::ServiceExt;

use super::*;

struct FakeMember {
    has_leader: bool,
    is_learner: bool,
    alarms: Vec<AlarmType>,
    has_quorum: bool,
    reads: Mutex<Vec<bool>>,
}

impl Default for FakeMember {
    fn default() -> Self {
        FakeMember {
            has_leader: true,
            is_learner: false,
            alarms: Vec::new(),
            has_quorum: true,
            reads: Mutex::default(),
        }
    }
}

impl ClientState for FakeMember {
    fn has_leader(&self) -> bool {
        self.has_leader
    }

    fn is_learner(&self) -> bool {
        self.is_learner
    }

    fn alarms(&self) -> Vec<AlarmType> {
        self.alarms.clone()
    }

    fn versions(&self) -> Versions {
        Versions::new(version::ANNOUNCED, None, None)
    }

    async fn read(&self, serializable: bool) -> Result<(), String> {
        self.reads.lock().unwrap().push(serializable);
        if serializable || self.has_quorum {
            Ok(())
        } else {
            Err("etcdserver: request timed out".into())
        }
    }

    fn raft_status(&self) -> serde_json::Value {
        serde_json::json!({"id": 1})
    }
}

struct HttpResponse {
    status: u16,
    body: String,
    headers: http::HeaderMap,
}

impl HttpResponse {
    fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .map_or("", |value| value.to_str().unwrap())
    }
}

async fn send(router: Router, request: http::Request<Body>) -> HttpResponse {
    let (head, body) = router.oneshot(request).await.unwrap().into_parts();
    let body = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    HttpResponse {
        status: head.status.as_u16(),
        body,
        headers: head.headers,
    }
}

fn endpoints(state: Arc<FakeMember>) -> Endpoints<FakeMember> {
    let metrics = Metrics::new().unwrap();
    let features = FeatureGates::default();
    let server_metrics = ServerMetrics::register(metrics.recorder(), version::ANNOUNCED, &features);
    Endpoints {
        state,
        metrics,
        server: Arc::new(server_metrics),
    }
}

fn set(names: &[&str]) -> std::collections::BTreeSet<String> {
    names.iter().map(|name| name.to_string()).collect()
}

fn router(member: FakeMember, hosts: &[&str], origins: &[&str]) -> Router {
    let access = Access {
        hosts: set(hosts),
        origins: set(origins),
    };
    endpoints(Arc::new(member)).client_router(access, Router::new())
}

fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> http::Request<Body> {
    let builder = http::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "127.0.0.1:2379");
    headers
        .iter()
        .fold(builder, |builder, (name, value)| {
            builder.header(*name, *value)
        })
        .body(Body::empty())
        .unwrap()
}

async fn get(member: FakeMember, path: &str) -> (u16, String) {
    let response = send(router(member, &["*"], &["*"]), request("GET", path, &[])).await;
    (response.status, response.body)
}

#[tokio::test]
async fn unclean_paths_are_redirected_on_client_and_metrics_urls() {
    let client = || router(FakeMember::default(), &["127.0.0.1"], &["*"]);
    let response = send(client(), request("POST", "//v3/kv/put", &[])).await;
    assert_eq!(response.status, 307);
    assert_eq!(response.header("location"), "/v3/kv/put");
    assert_eq!(response.header("access-control-allow-origin"), "*");

    let metrics = endpoints(Arc::default()).metrics_router();
    let response = send(metrics, request("GET", "//metrics", &[])).await;
    assert_eq!(response.header("location"), "/metrics");
}

#[tokio::test]
async fn health_reports_the_first_problem() {
    let healthy = (200, "{\"health\":\"true\",\"reason\":\"\"}".to_string());
    let unhealthy = |reason: &str| {
        (
            503,
            format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n"),
        )
    };
    let member_with_alarms = |alarms: &[AlarmType]| FakeMember {
        alarms: alarms.to_vec(),
        ..FakeMember::default()
    };
    let no_space = AlarmType::Nospace;
    let corrupt = AlarmType::Corrupt;
    assert_eq!(get(FakeMember::default(), "/health").await, healthy);
    assert_eq!(
        get(member_with_alarms(&[no_space]), "/health").await,
        unhealthy("ALARM NOSPACE")
    );
    assert_eq!(
        get(member_with_alarms(&[no_space]), "/health?exclude=NOSPACE").await,
        healthy
    );
    assert_eq!(
        get(
            member_with_alarms(&[no_space, corrupt]),
            "/health?exclude=NOSPACE"
        )
        .await,
        unhealthy("ALARM CORRUPT")
    );
    assert_eq!(
        get(
            member_with_alarms(&[no_space, corrupt]),
            "/health?exclude=NOSPACE&exclude=CORRUPT"
        )
        .await,
        healthy
    );
    let isolated = || FakeMember {
        has_leader: false,
        has_quorum: false,
        ..FakeMember::default()
    };
    assert_eq!(
        get(isolated(), "/health").await,
        unhealthy("RAFT NO LEADER")
    );
    assert_eq!(get(isolated(), "/health?serializable=true").await, healthy);
    let member_without_quorum = FakeMember {
        has_quorum: false,
        ..FakeMember::default()
    };
    assert_eq!(
        get(member_without_quorum, "/health?serializable=false").await,
        unhealthy("RANGE ERROR:etcdserver: request timed out")
    );
}

#[tokio::test]
async fn livez_needs_no_other_member() {
    let member = Arc::new(FakeMember {
        has_leader: false,
        has_quorum: false,
        ..FakeMember::default()
    });
    let router = endpoints(Arc::clone(&member)).metrics_router();
    let response = send(router, request("GET", "/livez?verbose", &[])).await;
    assert_eq!(
        (response.status, response.body.as_str()),
        (200, "[+]serializable_read ok\nok\n")
    );
    assert_eq!(response.header("x-content-type-options"), "nosniff");
    assert_eq!(*member.reads.lock().unwrap(), [true]);
}

#[tokio::test]
async fn readyz_reports_each_check() {
    assert_eq!(
        get(FakeMember::default(), "/readyz").await,
        (200, "ok\n".into())
    );
    let verbose = "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";
    assert_eq!(
        get(FakeMember::default(), "/readyz?verbose").await,
        (200, verbose.into())
    );
    let unhealthy = || FakeMember {
        alarms: vec![AlarmType::Corrupt],
        is_learner: true,
        has_quorum: false,
        ..FakeMember::default()
    };
    let report = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
                  [-]linearizable_read failed: etcdserver: request timed out\n\
                  [-]non_learner failed: not supported for learner\n\n";
    assert_eq!(get(unhealthy(), "/readyz").await, (503, report.into()));
    let path_with_exclusions = "/readyz?exclude=data_corruption&exclude=linearizable_read&exclude=non_learner&exclude=nope";
    assert_eq!(
        get(unhealthy(), path_with_exclusions).await,
        (200, "ok\n".into())
    );
    assert_eq!(get(unhealthy(), "/readyz/non_learner").await.0, 503);
    assert_eq!(
        get(unhealthy(), "/readyz/serializable_read?verbose").await,
        (200, "[+]serializable_read ok\nok\n".into())
    );
}

#[tokio::test]
async fn only_get_is_allowed_and_only_known_paths_exist() {
    for path in ["/health", "/livez", "/readyz/non_learner", "/version"] {
        for method in ["POST", "HEAD", "PUT"] {
            let response = send(
                router(FakeMember::default(), &["*"], &["*"]),
                request(method, path, &[]),
            )
            .await;
            assert_eq!(
                (response.status, response.header("allow")),
                (405, "GET"),
                "{method} {path}"
            );
            assert!(method == "HEAD" || response.body == "Method Not Allowed\n");
        }
    }
    for path in [
        "/",
        "/foo",
        "/v2/keys",
        "/readyz/foo",
        "/livez/",
        "/health/",
        "/livez/linearizable_read",
    ] {
        assert_eq!(
            get(FakeMember::default(), path).await,
            (404, "404 page not found\n".into()),
            "{path}"
        );
    }
}

#[tokio::test]
async fn version_and_metrics_have_the_expected_content_types() {
    let response = send(
        router(FakeMember::default(), &["*"], &["*"]),
        request("GET", "/version", &[]),
    )
    .await;
    assert_eq!(
        response.body,
        format!(
            r#"{{"etcdserver":"{}","etcdcluster":"not_decided","storage":"unknown"}}"#,
            version::ANNOUNCED
        )
    );
    assert_eq!(response.header("content-type"), "application/json");
    let response = send(
        router(FakeMember::default(), &["*"], &["*"]),
        request("GET", "/metrics", &[]),
    )
    .await;
    assert!(
        response
            .header("content-type")
            .starts_with("text/plain; version=0.0.4")
    );
    assert!(
        Scrape::parse(&response.body)
            .unwrap()
            .families
            .contains_key("etcd_server_version")
    );
    let (status, body) = get(FakeMember::default(), "/debug/vars").await;
    let vars: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert!(status == 200 && vars["raft.status"]["id"] == 1 && vars["cmdline"].is_array());
}

#[tokio::test]
async fn metrics_urls_do_not_serve_version() {
    let router = endpoints(Arc::new(FakeMember::default())).metrics_router();
    assert_eq!(
        send(router.clone(), request("GET", "/version", &[]))
            .await
            .status,
        404
    );
    assert_eq!(
        send(router.clone(), request("GET", "/health", &[]))
            .await
            .status,
        200
    );
    let text = send(router, request("GET", "/metrics", &[])).await.body;
    assert!(text.contains("etcd_server_health_success 1\n"), "{text}");
}

#[tokio::test]
async fn unknown_hosts_are_rejected() {
    let router = router(FakeMember::default(), &["a", "b"], &["*"]);
    let response = send(router.clone(), request("GET", "/health", &[])).await;
    assert!(
        response.status == 421 && response.body.contains("\"127.0.0.1\""),
        "{}",
        response.body
    );
    for host in ["a", "b:2379"] {
        let mut request = request("GET", "/health", &[]);
        request.headers_mut().insert("host", host.parse().unwrap());
        assert_eq!(send(router.clone(), request).await.status, 200, "{host}");
    }
}

#[tokio::test]
async fn cors_headers_name_the_allowed_origin() {
    let unrestricted_router = router(FakeMember::default(), &["*"], &["*"]);
    let response = send(
        unrestricted_router.clone(),
        request("OPTIONS", "/health", &[]),
    )
    .await;
    assert_eq!(
        (
            response.status,
            response.body.as_str(),
            response.header("access-control-allow-origin")
        ),
        (200, "", "*")
    );
    let restricted_router = router(FakeMember::default(), &["*"], &["http://x:1"]);
    let get_from_origin = async |origin| {
        send(
            restricted_router.clone(),
            request("GET", "/health", &[("origin", origin)]),
        )
        .await
    };
    assert_eq!(
        get_from_origin("http://x:1")
            .await
            .header("access-control-allow-origin"),
        "http://x:1"
    );
    let other_origin_response = get_from_origin("http://y:1").await;
    assert_eq!(
        (
            other_origin_response.status,
            other_origin_response.header("access-control-allow-origin")
        ),
        (200, "")
    );
}

#[tokio::test]
async fn cors_headers_depend_on_the_path_and_ignore_a_default_port() {
    for (origins, path, allowed) in [
        (&[][..], "/etcdserverpb.KV/Put", ""),
        (&[], "/debug/vars", ""),
        (&[], "/health", "*"),
        (&["https://UI.example:443"], "/health", "https://ui.example"),
        (&["https://ui.example:8443"], "/health", ""),
        (&["*"], "/etcdserverpb.KV/Put", "*"),
    ] {
        let router = router(FakeMember::default(), &["*"], origins);
        let response = send(
            router,
            request("OPTIONS", path, &[("origin", "https://ui.example")]),
        )
        .await;
        assert_eq!(response.header("access-control-allow-origin"), allowed);
    }
}
