//! HTTP responses formatted like those of Go's `net/http`, for clients and peers.

use std::io::{self, Write};

use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri, header};

/// A boxed HTTP body error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The content type of plain text.
pub const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// The content type of JSON.
pub const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A response with the given content type.
pub fn build_response<B: From<Bytes>>(
    status: StatusCode,
    content_type: HeaderValue,
    body: impl Into<Bytes>,
) -> Response<B> {
    let mut response = Response::new(body.into().into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    response
}

/// Builds an error response as Go does: plain text with a trailing newline, and content sniffing disabled.
pub fn error<B: From<Bytes>>(status: StatusCode, text: &str) -> Response<B> {
    let mut response = build_response(status, TEXT, format!("{text}\n"));
    response.headers_mut().insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

/// The response for an unknown path.
pub fn not_found<B: From<Bytes>>() -> Response<B> {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Builds the response for a method that the path does not support.
pub fn method_not_allowed<B: From<Bytes>>(allowed: &'static str) -> Response<B> {
    let mut response = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response
        .headers_mut()
        .insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Redirects a path with empty, `.` or `..` segments to its clean form, as Go's `ServeMux` does.
pub fn redirect_to_clean_path<B: From<Bytes>>(uri: &Uri) -> Option<Response<B>> {
    let path = uri.path();
    if !path.contains("//") && !path.contains("/.") {
        return None;
    }
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            name => segments.push(name),
        }
    }
    if path.ends_with('/') {
        segments.push("");
    }
    let clean = format!("/{}", segments.join("/"));
    (clean != path).then(|| redirect(&clean, uri))
}

/// Redirects the request for `uri` to a clean path on the same host, keeping its method, query and body.
pub fn redirect<B: From<Bytes>>(path: &str, uri: &Uri) -> Response<B> {
    // Browsers read `/\name` as `//name`, which is another host.
    let mut location = path.replace('\\', "%5C");
    if let Some(query) = uri.query() {
        location.extend(["?", query]);
    }
    let mut response = Response::new(Bytes::new().into());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    // Cannot fail, because a URI has no control characters.
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

/// Whether the client accepts gzip-encoded responses.
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let accept_encodings = headers.get_all(header::ACCEPT_ENCODING).into_iter();
    let texts = accept_encodings.filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=").map(str::parse::<f32>);
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(Ok(0.0))
    })
}

/// Returns the `Origin` header of a cross-origin browser request. Non-browser clients do not send this header.
pub fn foreign_origin<B>(request: &Request<B>) -> Option<&HeaderValue> {
    let origin = request.headers().get(header::ORIGIN)?;
    let host = match request.headers().get(header::HOST) {
        Some(host) => host.to_str().ok(),
        // HTTP/2 carries the host in the URI authority.
        None => request
            .uri()
            .authority()
            .map(|authority| authority.as_str()),
    };
    let site = origin
        .to_str()
        .ok()
        .and_then(|origin| origin.split_once("://"));
    let is_same_origin = site.is_some_and(|(_, site)| Some(site) == host);
    (!is_same_origin).then_some(origin)
}

/// Compresses a response body, favouring speed over size.
pub fn gzip(plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(plain)?;
    encoder.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_cross_origin_unless_its_origin_matches_its_host() {
        for (origin, is_foreign) in [
            ("https://a:1", false),
            ("https://a:2", true),
            ("https://a:1.b", true),
            ("null", true),
        ] {
            let http_1 = Request::get("/").header(header::HOST, "a:1");
            for request in [http_1, Request::get("https://a:1/")] {
                let request = request.header(header::ORIGIN, origin).body(()).unwrap();
                assert_eq!(foreign_origin(&request).is_some(), is_foreign, "{origin}");
            }
        }
        assert_eq!(foreign_origin(&Request::new(())), None);
    }

    #[test]
    fn an_unclean_path_is_redirected_within_the_host() {
        for (path, expected) in [
            (
                "//health?serializable=true",
                Some("/health?serializable=true"),
            ),
            ("/v3//kv/./put", Some("/v3/kv/put")),
            ("/a/b/../c//", Some("/a/c/")),
            ("/../..", Some("/")),
            ("//", Some("/")),
            ("///other.example/x", Some("/other.example/x")),
            ("/.//other.example", Some("/other.example")),
            ("//\\other.example", Some("/%5Cother.example")),
            ("http://other.example//health", Some("/health")),
            ("/", None),
            ("/.well-known/a/?b=//c", None),
            ("*", None),
        ] {
            let response = redirect_to_clean_path::<Bytes>(&path.parse().unwrap());
            assert!(response.iter().all(|response| response.status() == 307));
            let location = response
                .as_ref()
                .map(|response| &response.headers()["location"]);
            assert_eq!(
                location.map(|value| value.to_str().unwrap()),
                expected,
                "{path}"
            );
        }
    }

    #[test]
    fn gzip_is_used_only_for_clients_that_accept_it() {
        for (header, expected) in [
            ("gzip", true),
            ("deflate, GZIP;q=0.5", true),
            ("zstd,gzip; q=0", false),
            ("identity", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static(header));
            assert_eq!(accepts_gzip(&headers), expected, "{header}");
        }
    }
}
