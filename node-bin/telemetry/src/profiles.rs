//! Serves profiles under `/debug/pprof/` for `go tool pprof` and profile scrapers (etcd: pkg/debugutil/pprof.go).
//!
//! Only the CPU profile contains samples. The others are valid but empty, and exist because scrapers request them too.

mod format;
mod recording;

use std::{
    collections::HashMap,
    path::Path,
    sync::{Arc, mpsc},
    time::Duration,
};

use axum::{
    Router,
    extract::{Query, State},
    response::{Html, Response},
    routing::{any, get},
};
use http::{HeaderValue, StatusCode, header};
use node_go::http::{TEXT, build_response, error, gzip};
use tokio::task::spawn_blocking;

use self::format::Recording;

/// The prefix of all paths.
pub const PATH: &str = "/debug/pprof/";
/// Default profile duration, as in Go.
const DEFAULT_SECONDS: u64 = 30;
const MAX_SECONDS: u64 = 600;
/// Profiles that are specific to the Go runtime.
const EMPTY_PROFILES: [&str; 6] = [
    "allocs",
    "block",
    "goroutine",
    "heap",
    "mutex",
    "threadcreate",
];

/// Returns the profiling routes. On a system without a temporary directory, such as some containers, the first CPU profile
/// creates an empty directory at `fallback_dir`, replacing any existing one, and uses it for temporary files.
pub fn router(fallback_dir: &Path) -> Router {
    let fallback_dir = Some(Arc::from(fallback_dir));
    let routes = Router::new()
        .route(PATH, get(index))
        .route(&path("profile"), get(cpu).with_state(fallback_dir))
        .route(&path("cmdline"), get(command_line))
        .route(&path("symbol"), any(symbol));
    EMPTY_PROFILES.iter().fold(routes, |routes, name| {
        routes.route(
            &path(name),
            get(async || profile_response(&Recording::default())),
        )
    })
}

fn path(name: &str) -> String {
    format!("{PATH}{name}")
}

async fn index() -> Html<&'static str> {
    Html(
        "<!doctype html><title>Profiles</title>\n\
         <p><a href=\"profile?seconds=10\">CPU profile of the next 10 seconds</a>, for <code>go tool pprof</code></p>\n",
    )
}

/// The program and its arguments, separated by NULs.
async fn command_line() -> Response {
    build_response(
        StatusCode::OK,
        TEXT,
        crate::secrets::command_line().join("\0"),
    )
}

/// Reports that symbols are available. The profiles already contain function names.
async fn symbol() -> Response {
    build_response(StatusCode::OK, TEXT, "num_symbols: 1\n")
}

/// Records a CPU profile. Stops early if the client disconnects.
async fn cpu(
    State(fallback_dir): State<Option<Arc<Path>>>,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    let seconds = query.get("seconds").and_then(|text| text.parse().ok());
    let seconds = seconds
        .filter(|seconds| *seconds > 0)
        .unwrap_or(DEFAULT_SECONDS);
    let duration = Duration::from_secs(seconds.min(MAX_SECONDS));
    let (_cancel_tx, cancel_rx) = mpsc::channel();
    let response = spawn_blocking(move || {
        let recording = recording::record(duration, fallback_dir.as_deref(), &cancel_rx);
        recording.map_or_else(
            |cause| error_response(&cause),
            |recording| profile_response(&recording),
        )
    });
    response
        .await
        .unwrap_or_else(|cause| error_response(&cause))
}

fn error_response(cause: &dyn std::error::Error) -> Response {
    let text = format!("Could not enable CPU profiling: {cause}");
    error(StatusCode::INTERNAL_SERVER_ERROR, &text)
}

fn profile_response(recording: &Recording) -> Response {
    match gzip(&format::encode(recording)) {
        Ok(file) => {
            let content_type = HeaderValue::from_static("application/octet-stream");
            let mut response = build_response(StatusCode::OK, content_type, file);
            let disposition = HeaderValue::from_static("attachment; filename=\"profile\"");
            response
                .headers_mut()
                .insert(header::CONTENT_DISPOSITION, disposition);
            response
        }
        Err(cause) => error_response(&cause),
    }
}
