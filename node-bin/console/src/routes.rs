//! HTTP routes for browsers and for other members.
//!
//! Invariant: other sites can link to the console but cannot read its data. The console page cannot load anything from
//! another host, and cannot interpret text as markup.

use std::sync::Arc;

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{Redirect, Response},
    routing::get,
};
use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderName, HeaderValue, Method, StatusCode, Version, header};
use node_go::http::{JSON, build_response, error, foreign_origin, method_not_allowed};
use node_member_core::peer_port::MoreEndpoints;
use tokio::sync::Semaphore;

use crate::{
    collect::{Collector, REPORT_PATH},
    local_metrics::LocalMetrics,
};

/// The path of the page. Its assets and data are served under this prefix.
const PATH: &str = "/console";
/// Maximum number of concurrent data requests from browsers; additional ones get a 503. These requests can take
/// seconds, and must not use up the ten connections that the metrics URLs allow, because health probes need them too.
const MAX_BROWSERS: usize = 4;
/// Maximum number of concurrent requests from other members; additional ones get a 503.
const MAX_MEMBERS: usize = 16;

const JS_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";
/// The path relative to [`PATH`], the content type and the content of each file.
const FILES: [(&str, &str, &str); 9] = [
    (
        "",
        "text/html; charset=utf-8",
        include_str!("../page/page.html"),
    ),
    (
        "/style.css",
        "text/css; charset=utf-8",
        include_str!("../page/style.css"),
    ),
    ("/app.js", JS_CONTENT_TYPE, include_str!("../page/app.js")),
    ("/dom.js", JS_CONTENT_TYPE, include_str!("../page/dom.js")),
    (
        "/names.js",
        JS_CONTENT_TYPE,
        include_str!("../page/names.js"),
    ),
    (
        "/plots.js",
        JS_CONTENT_TYPE,
        include_str!("../page/plots.js"),
    ),
    (
        "/summary.js",
        JS_CONTENT_TYPE,
        include_str!("../page/summary.js"),
    ),
    (
        "/tables.js",
        JS_CONTENT_TYPE,
        include_str!("../page/tables.js"),
    ),
    (
        "/units.js",
        JS_CONTENT_TYPE,
        include_str!("../page/units.js"),
    ),
];

const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

pub(crate) fn browser_router(collector: Arc<Collector>) -> Router {
    let permits = Arc::new(Semaphore::new(MAX_BROWSERS));
    let data = move |request: Request| async move {
        if is_from_other_site(&request) {
            return error(
                StatusCode::FORBIDDEN,
                "this data is available only to this member's /console page",
            );
        }
        let (head, _) = request.into_parts();
        respond_with_permit(&permits, collector.data(&head))
            .await
            .map(axum::body::Body::from)
    };
    // All links are relative, so the page also works behind a proxy that adds a path prefix.
    let mut router = Router::new()
        .route(&format!("{PATH}/data"), get(data))
        .route(
            &format!("{PATH}/"),
            get(async || Redirect::temporary("../console")),
        );
    for (name, content_type, text) in FILES {
        let file = move || async move {
            let response: Response =
                build_response(StatusCode::OK, HeaderValue::from_static(content_type), text);
            response
        };
        router = router.route(&format!("{PATH}{name}"), get(file));
    }
    router.route_layer(middleware::from_fn(add_headers))
}

pub(crate) fn peer_endpoints(local: Arc<LocalMetrics>) -> MoreEndpoints {
    let permits = Arc::new(Semaphore::new(MAX_MEMBERS));
    Arc::new(move |method, path| {
        (path == REPORT_PATH).then(|| {
            let local = local.clone();
            let permits = permits.clone();
            let is_get = method == Method::GET;
            let report = async move {
                let json = serde_json::to_vec(&local.report().await?);
                json.map(Bytes::from).map_err(|error| error.to_string())
            };
            let response = async move {
                if is_get {
                    respond_with_permit(&permits, report).await
                } else {
                    method_not_allowed("GET")
                }
            };
            response.boxed()
        })
    })
}

/// Responds with `json` if a permit is available, and with a 503 otherwise.
async fn respond_with_permit(
    permits: &Semaphore,
    json: impl Future<Output = Result<Bytes, String>>,
) -> http::Response<Bytes> {
    let Ok(_permit) = permits.try_acquire() else {
        let mut response = error(
            StatusCode::SERVICE_UNAVAILABLE,
            "too many requests for the console",
        );
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("5"));
        return response;
    };
    match json.await {
        Ok(json) => build_response(StatusCode::OK, JSON, json),
        Err(reason) => error(StatusCode::INTERNAL_SERVER_ERROR, &reason),
    }
}

fn is_from_other_site(request: &Request) -> bool {
    let site = request.headers().get("sec-fetch-site");
    site.is_some_and(|site| site != "same-origin" && site != "none")
        || foreign_origin(request).is_some()
}

async fn add_headers(request: Request, next: Next) -> Response {
    // Close HTTP/1 connections after the response. A browser would otherwise keep six of them open, and the metrics
    // URLs allow only ten connections, which are shared with health probes.
    let close = (request.version() < Version::HTTP_2).then_some((header::CONNECTION, "close"));
    let mut response = next.run(request).await;
    for (name, value) in HEADERS.into_iter().chain(close) {
        response
            .headers_mut()
            .insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small_and_uses_no_html_injection_sinks() {
        let all_sources = FILES.map(|(.., text)| text).concat();
        assert!(all_sources.len() < 60_000);
        for sink in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
        ] {
            assert!(!all_sources.contains(sink), "{sink}");
        }
    }

    #[test]
    fn a_request_without_a_permit_gets_retry_after() {
        let respond = |permits| {
            respond_with_permit(&Semaphore::new(permits), async { Ok("{}".into()) }).now_or_never()
        };
        assert_eq!(respond(1).unwrap().status(), StatusCode::OK);
        assert_eq!(respond(0).unwrap().headers()[header::RETRY_AFTER], "5");
    }
}
