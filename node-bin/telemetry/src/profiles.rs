//! Profiles below `/debug/pprof/`, which `go tool pprof` and scrapers read (etcd: pkg/debugutil/pprof.go).
//!
//! Only the CPU profile has samples: of Rust code, because the C library cannot be unwound safely from a signal. The others
//! are valid and empty, because scrapers ask for them too.

mod format;

use std::{
    collections::HashMap,
    io,
    time::{Duration, SystemTime},
};

use axum::{
    Router,
    extract::Query,
    response::{Html, Response},
    routing::{any, get},
};
use http::{HeaderValue, StatusCode, header};
use node_go::http::{TEXT, build_response, error, gzip};
use pprof::ProfilerGuardBuilder;
use tokio::{task::spawn_blocking, time::sleep};

use self::format::{Recorded, Stack};

/// The prefix of all paths.
pub const PATH: &str = "/debug/pprof/";
/// Samples per second of CPU time. Go takes 100; one less does not run in step with timers.
const FREQUENCY: i32 = 99;
/// Length of a profile if the request has none, as in Go.
const SECONDS: u64 = 30;
const SECONDS_MAX: u64 = 600;
/// Libraries without samples.
const NOT_UNWOUND: [&str; 4] = ["libc", "libgcc", "pthread", "vdso"];
/// Profiles of Go's runtime.
const EMPTY: [&str; 6] = [
    "allocs",
    "block",
    "goroutine",
    "heap",
    "mutex",
    "threadcreate",
];

/// The routes of the profiles.
pub fn router() -> Router {
    let routes = Router::new()
        .route(PATH, get(index))
        .route(&path("profile"), get(cpu))
        .route(&path("cmdline"), get(command_line))
        .route(&path("symbol"), any(symbol));
    EMPTY.iter().fold(routes, |routes, name| {
        routes.route(&path(name), get(async || answer(&Recorded::default())))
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
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    build_response(StatusCode::OK, TEXT, words.collect::<Vec<_>>().join("\0"))
}

/// Says that symbols exist. The profiles have the names of functions already.
async fn symbol() -> Response {
    build_response(StatusCode::OK, TEXT, "num_symbols: 1\n")
}

/// Records where the process spends CPU time. It ends early if the client leaves.
async fn cpu(Query(query): Query<HashMap<String, String>>) -> Response {
    let seconds = query.get("seconds").and_then(|text| text.parse().ok());
    let seconds = seconds.filter(|seconds| *seconds > 0).unwrap_or(SECONDS);
    let length = Duration::from_secs(seconds.min(SECONDS_MAX));
    let began = SystemTime::now();
    let profiler = ProfilerGuardBuilder::default()
        .frequency(FREQUENCY)
        .blocklist(&NOT_UNWOUND)
        .build();
    let profiler = match profiler {
        Ok(profiler) => profiler,
        Err(reason) => return failed(&reason),
    };
    sleep(length).await;
    // Finding the names of functions takes long.
    let recorded = spawn_blocking(move || {
        let report = profiler.report().build().map_err(io::Error::other)?;
        let stacks = report.data.into_iter().map(|(frames, count)| Stack {
            functions: frames
                .frames
                .iter()
                .flatten()
                .map(pprof::Symbol::name)
                .collect(),
            count: count as i64,
        });
        Ok(Recorded {
            began: Some(began),
            length,
            period: Duration::from_secs(1) / FREQUENCY as u32,
            stacks: stacks.collect(),
        })
    });
    match recorded.await.map_err(io::Error::other).flatten() {
        Ok(recorded) => answer(&recorded),
        Err(reason) => failed(&reason),
    }
}

fn failed(reason: &dyn std::error::Error) -> Response {
    let text = format!("Could not enable CPU profiling: {reason}");
    error(StatusCode::INTERNAL_SERVER_ERROR, &text)
}

fn answer(recorded: &Recorded) -> Response {
    match gzip(&format::encode(recorded)) {
        Ok(file) => {
            let content_type = HeaderValue::from_static("application/octet-stream");
            let mut response = build_response(StatusCode::OK, content_type, file);
            let save = HeaderValue::from_static("attachment; filename=\"profile\"");
            response
                .headers_mut()
                .insert(header::CONTENT_DISPOSITION, save);
            response
        }
        Err(reason) => failed(&reason),
    }
}
