//! The HTTP endpoints on the client and metrics URLs: version, health and metrics (etcd: api/etcdhttp).
//!
//! Invariant: `/livez` uses only local state, so that a member without quorum is not restarted.

use std::{future::Future, io, sync::Arc};

use axum::{
    Router,
    extract::{Query, Request},
    middleware,
    response::Response,
};
use go_fmt::quoted_list;
use http::{HeaderValue, Method, StatusCode, header, request::Parts};
use kvstore::{
    membership::json,
    pb::etcdserverpb::{AlarmType, RangeRequest},
};
use node_go::http::{
    JSON, TEXT, accepts_gzip, build_response, error, gzip, method_not_allowed, not_found,
    redirect_to_clean_path,
};
use node_member_core::{
    backend::ServerBackend, error::ServerError, peers::versions::Versions,
    readiness::ReadinessGate, server::RunningMember,
};
use node_telemetry::metrics::{self, HealthCheck, Metrics, ServerMetrics};
use raft_node::Role;

use super::access;

pub use super::access::Access;

/// The member state that the endpoints need.
pub trait ClientState: Send + Sync + 'static {
    /// Whether there is a leader.
    fn has_leader(&self) -> bool;
    /// Whether this member is a learner.
    fn is_learner(&self) -> bool;
    /// The active alarms.
    fn alarms(&self) -> Vec<AlarmType>;
    /// The versions reported by `/version`.
    fn versions(&self) -> Versions;
    /// Performs a test read as root, which is linearizable unless `serializable` is set. It completes within the
    /// request timeout, and returns an error message on failure.
    fn read(&self, serializable: bool) -> impl Future<Output = Result<(), String>> + Send;
    /// Raft's view of the cluster, for `/debug/vars`.
    fn raft_status(&self) -> serde_json::Value;
}

impl ClientState for RunningMember {
    fn has_leader(&self) -> bool {
        self.node.status().leader.is_some() || self.node.expects_leader()
    }

    fn is_learner(&self) -> bool {
        ServerBackend::is_learner(self)
    }

    fn alarms(&self) -> Vec<AlarmType> {
        let alarms = self.reader.alarms().into_iter();
        let kinds = alarms.filter_map(|alarm| AlarmType::try_from(alarm.alarm).ok());
        kinds.filter(|kind| *kind != AlarmType::None).collect()
    }

    fn versions(&self) -> Versions {
        self.versions()
    }

    async fn read(&self, serializable: bool) -> Result<(), String> {
        if !serializable {
            // Only linearizable health checks fail when the member has a fault such as a full disk. Local reads still
            // work, and a restart would not help.
            if let Some(fault) = self.fault() {
                return Err(ServerError::from(fault).to_string());
            }
            self.wait_linearizable()
                .await
                .map_err(|error| error.to_string())?;
        }
        let request = RangeRequest {
            // The key does not have to exist.
            key: "health".into(),
            // Only the index is read, so a probe never waits for the disk.
            count_only: true,
            ..Default::default()
        };
        self.reader
            .range(&request)
            .map(drop)
            .map_err(|error| error.to_string())
    }

    fn raft_status(&self) -> serde_json::Value {
        let status = self.node.status();
        serde_json::json!({
            "id": status.id.to_string(),
            "term": status.term,
            "lead": status.leader.unwrap_or_default().to_string(),
            "raftState": match status.role {
                Role::Follower => "StateFollower",
                Role::PreCandidate => "StatePreCandidate",
                Role::Candidate => "StateCandidate",
                Role::Leader => "StateLeader",
            },
            "commit": status.committed,
            "applied": status.applied,
        })
    }
}

/// A member whose linearizable health checks fail until it has passed its readiness gate.
pub struct GatedMember {
    /// The member.
    pub member: Arc<RunningMember>,
    /// Its readiness gate.
    pub gate: Arc<ReadinessGate>,
}

impl ClientState for GatedMember {
    fn has_leader(&self) -> bool {
        self.member.has_leader()
    }

    fn is_learner(&self) -> bool {
        ClientState::is_learner(&*self.member)
    }

    fn alarms(&self) -> Vec<AlarmType> {
        ClientState::alarms(&*self.member)
    }

    fn versions(&self) -> Versions {
        self.member.versions()
    }

    async fn read(&self, serializable: bool) -> Result<(), String> {
        // A local fault is the more useful reason, and the member reports it itself.
        if !serializable && self.member.fault().is_none() {
            if let Some(reason) = self.gate.blocked_reason() {
                return Err(format!("members file: {reason}"));
            }
            if self.gate.unconfirmed_revision().is_some() {
                return Err("waiting for a majority to confirm the restored data".into());
            }
            if self.gate.awaits_promotion(&self.member) {
                return Err("healing: this member does not vote yet".into());
            }
        }
        ClientState::read(&*self.member, serializable).await
    }

    fn raft_status(&self) -> serde_json::Value {
        self.member.raft_status()
    }
}

/// The HTTP endpoints and the state that they report on.
pub struct Endpoints<S> {
    /// The member.
    pub state: Arc<S>,
    /// All metrics, for `/metrics`.
    pub metrics: Metrics,
    /// Metrics that the health checks record.
    pub server: Arc<ServerMetrics>,
}

const LIVEZ: &[HealthCheck] = &[HealthCheck::SerializableRead];
const READYZ: &[HealthCheck] = &HealthCheck::ALL;

impl<S: ClientState> Endpoints<S> {
    /// Builds the router for a client URL. The routes in `extra_routes` are subject to the same access control.
    pub fn client_router(self, access: Access, extra_routes: Router) -> Router {
        let endpoints = Arc::new(self);
        let access = Arc::new(access);
        Router::new()
            .fallback(move |request| endpoints.clone().handle(request))
            .merge(extra_routes)
            .layer(middleware::from_fn_with_state(
                access,
                access::enforce_access,
            ))
    }

    /// Builds the router for a metrics URL.
    pub fn metrics_router(self) -> Router {
        let endpoints = Arc::new(self);
        Router::new().fallback(move |request| endpoints.clone().handle_probe(request))
    }

    async fn handle(self: Arc<Self>, request: Request) -> Response {
        match request.uri().path() {
            "/version" if request.method() != Method::GET => method_not_allowed("GET"),
            "/version" => build_response(StatusCode::OK, JSON, self.state.versions().json()),
            "/debug/vars" => self.debug_vars(),
            _ => self.handle_probe(request).await,
        }
    }

    /// Serves the monitoring endpoints: metrics and health checks.
    async fn handle_probe(self: Arc<Self>, request: Request) -> Response {
        let (head, _) = request.into_parts();
        if let Some(redirect) = redirect_to_clean_path(&head.uri) {
            return redirect;
        }
        let path = head.uri.path().strip_prefix('/').unwrap_or_default();
        let (endpoint, check_name) = match path.split_once('/') {
            Some((endpoint, check)) => (endpoint, Some(check)),
            None => (path, None),
        };
        match (endpoint, check_name) {
            ("metrics", None) => self.scrape(accepts_gzip(&head.headers)).await,
            ("health", None) => self.health(&head).await,
            ("livez", _) => self.run_checks(&head, "livez", LIVEZ, check_name).await,
            ("readyz", _) => self.run_checks(&head, "readyz", READYZ, check_name).await,
            _ => not_found(),
        }
    }

    async fn scrape(&self, use_gzip: bool) -> Response {
        let metrics = self.metrics.clone();
        // Rendering takes milliseconds, which would delay other requests.
        let render_task = tokio::task::spawn_blocking(move || match metrics.render() {
            text if use_gzip => gzip(text.as_bytes()),
            text => Ok(text.into_bytes()),
        });
        let body = match render_task.await.map_err(io::Error::other).flatten() {
            Ok(body) => body,
            Err(failure) => return error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
        };
        let content_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
        let mut response = build_response(StatusCode::OK, content_type, body);
        if use_gzip {
            let gzip = HeaderValue::from_static("gzip");
            response
                .headers_mut()
                .insert(header::CONTENT_ENCODING, gzip);
        }
        response
    }

    fn debug_vars(&self) -> Response {
        let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let vars = serde_json::json!({
            "cmdline": node_telemetry::secrets::command_line(),
            "file_descriptor_limit": limit,
            "raft.status": self.state.raft_status(),
        });
        let json = HeaderValue::from_static("application/json; charset=utf-8");
        build_response(StatusCode::OK, json, vars.to_string())
    }

    async fn health(&self, head: &Parts) -> Response {
        if head.method != Method::GET {
            tracing::warn!(status_code = 405, "/health error");
            return method_not_allowed("GET");
        }
        let query = query(head);
        let serializable = query
            .iter()
            .find(|(name, _)| name == "serializable")
            .is_some_and(|(_, value)| value == "true");
        let excluded = query_values(&query, "exclude");
        let reason = unhealthy_reason(&*self.state, &excluded, serializable).await;
        match reason {
            None => self.server.health_success.increment(1),
            Some(_) => self.server.health_failures.increment(1),
        }
        health(&reason.unwrap_or_default())
    }

    /// Runs all of an endpoint's checks, or only the one named by `check_name`, and reports the result. The body lists the
    /// individual checks if `verbose` is set or any of them failed.
    async fn run_checks(
        &self,
        head: &Parts,
        endpoint: &'static str,
        all_checks: &[HealthCheck],
        check_name: Option<&str>,
    ) -> Response {
        let checks = all_checks
            .iter()
            .filter(|check| check_name.is_none_or(|check_name| check_name == check.as_str()));
        let checks: Vec<HealthCheck> = checks.copied().collect();
        let path = head.uri.path();
        if checks.is_empty() {
            return not_found();
        }
        if head.method != Method::GET {
            tracing::warn!(path, status_code = 405, "Health request error");
            return method_not_allowed("GET");
        }
        let query = query(head);
        // `exclude` is ignored when a single check is requested.
        let excluded = if check_name.is_none() {
            query_values(&query, "exclude")
        } else {
            Vec::new()
        };
        let mut report = String::new();
        let mut has_failed = false;
        for check in checks
            .iter()
            .filter(|check| !excluded.contains(&check.as_str()))
        {
            let result = run_check(&*self.state, *check).await;
            self.server.checked(endpoint, *check, result.is_ok());
            report += &match result {
                Ok(()) => format!("[+]{} ok\n", check.as_str()),
                Err(error) => {
                    has_failed = true;
                    format!("[-]{} failed: {error}\n", check.as_str())
                }
            };
        }
        let unknown_checks: Vec<_> = excluded
            .iter()
            .filter(|name| !checks.iter().any(|check| check.as_str() == **name))
            .collect();
        if !unknown_checks.is_empty() {
            tracing::warn!(
                missing_health_checks = %quoted_list(&unknown_checks),
                "cannot exclude unknown health checks"
            );
        }
        if has_failed {
            tracing::error!(
                path,
                reason = report,
                status_code = 503,
                "Health check error"
            );
            return error(StatusCode::SERVICE_UNAVAILABLE, &report);
        }
        let verbose = query.iter().any(|(name, _)| name == "verbose");
        let mut response = build_response(
            StatusCode::OK,
            TEXT,
            if verbose {
                report + "ok\n"
            } else {
                "ok\n".into()
            },
        );
        response.headers_mut().insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        response
    }
}

/// Builds the response for `/health`. An empty `reason` means healthy.
pub fn health(reason: &str) -> Response {
    let is_healthy = reason.is_empty();
    let reason = json::text(reason);
    let output = format!("{{\"health\":\"{is_healthy}\",\"reason\":{reason}}}");
    if is_healthy {
        return build_response(StatusCode::OK, TEXT, output);
    }
    tracing::warn!(output, status_code = 503, "/health error");
    error(StatusCode::SERVICE_UNAVAILABLE, &output)
}

/// Returns the first reason why the member is unhealthy, or `None` if it is healthy.
async fn unhealthy_reason<S: ClientState>(
    state: &S,
    excluded: &[&str],
    serializable: bool,
) -> Option<String> {
    if let Some(alarm) = state
        .alarms()
        .into_iter()
        .find(|alarm| !excluded.contains(&alarm.as_str_name()))
    {
        return Some(format!("ALARM {}", alarm.as_str_name()));
    }
    if !serializable && !state.has_leader() {
        tracing::warn!("serving /health false; no leader");
        return Some("RAFT NO LEADER".into());
    }
    state
        .read(serializable)
        .await
        .err()
        .map(|error| format!("RANGE ERROR:{error}"))
}

async fn run_check<S: ClientState>(state: &S, check: HealthCheck) -> Result<(), String> {
    match check {
        HealthCheck::DataCorruption if state.alarms().contains(&AlarmType::Corrupt) => {
            Err("alarm activated: CORRUPT".into())
        }
        HealthCheck::DataCorruption => Ok(()),
        HealthCheck::SerializableRead => state.read(true).await,
        HealthCheck::LinearizableRead => state.read(false).await,
        HealthCheck::NonLearner if state.is_learner() => Err("not supported for learner".into()),
        HealthCheck::NonLearner => Ok(()),
    }
}

/// Returns a request's query parameters. As in etcd, a malformed query is treated as empty.
fn query(head: &Parts) -> Vec<(String, String)> {
    Query::try_from_uri(&head.uri)
        .map(|Query(pairs)| pairs)
        .unwrap_or_default()
}

fn query_values<'a>(query: &'a [(String, String)], name: &str) -> Vec<&'a str> {
    let pairs = query
        .iter()
        .filter(|(parameter, value)| parameter == name && !value.is_empty());
    pairs.map(|(_, value)| value.as_str()).collect()
}

#[cfg(test)]
mod tests;
