//! Peer and client URLs: `scheme://host:port`, or a path for Unix sockets.
//!
//! Invariant: URLs are formatted exactly as in etcd, because member IDs are hashed from them (etcd:
//! client/pkg/types/urls.go).

use std::{fmt, str::FromStr};

use go_fmt::quoted;

/// A URL, stored and sorted as its string form, as in etcd.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Url(String);

/// An invalid URL. The messages match etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The input is not a URL.
    #[error("parse {}: {reason}", quoted(.text))]
    Syntax {
        /// The input.
        text: String,
        /// The reason.
        reason: &'static str,
    },
    /// The scheme is not supported.
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    Scheme(String),
    /// The port is missing.
    #[error("URL address does not have the form \"host:port\": {0}")]
    HostPort(String),
    /// An HTTP URL has a path.
    #[error("URL must not contain a path: {0}")]
    Path(String),
}

impl Url {
    /// An HTTP URL for `host:port`.
    pub fn http(host_port: impl fmt::Display) -> Url {
        Url(format!("http://{host_port}"))
    }

    /// `http`, `https`, `unix` or `unixs`.
    pub fn scheme(&self) -> &str {
        self.0.split(':').next().unwrap_or_default()
    }

    /// Returns the `host:port` to dial or listen on, or the path of a Unix socket.
    pub fn address(&self) -> &str {
        let (_, address) = self.0.split_once(':').unwrap_or_default();
        address.trim_prefix("//")
    }

    /// Whether the connection is encrypted.
    pub fn is_secure(&self) -> bool {
        self.scheme().ends_with('s')
    }

    /// Whether it is a Unix socket.
    pub fn is_unix(&self) -> bool {
        self.scheme().starts_with("unix")
    }

    /// Returns the host (without IPv6 brackets) and the port, or `None` for a Unix socket.
    pub fn host_port(&self) -> Option<(&str, &str)> {
        if self.is_unix() {
            None
        } else {
            split_host_port(self.address())
        }
    }

    /// Whether the port is 0, with which a listener gets any free port.
    pub fn has_port_zero(&self) -> bool {
        self.host_port()
            .is_some_and(|(_, port)| port.parse() == Ok(0_u16))
    }

    /// Parses a comma-separated list, sorts it and removes duplicates.
    pub fn parse_list(text: &str) -> Result<Vec<Url>, UrlError> {
        let mut urls = text
            .split(',')
            .map(Url::from_str)
            .collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        urls.dedup();
        Ok(urls)
    }
}

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Url, UrlError> {
        let text = text.trim();
        let syntax_error = |reason| UrlError::Syntax {
            text: text.into(),
            reason,
        };
        if text.bytes().any(|b| b < 0x20 || b == 0x7f) {
            return Err(syntax_error("net/url: invalid control character in URL"));
        }
        let Some((scheme, rest)) = split_scheme(text) else {
            if text.starts_with(':') {
                return Err(syntax_error("missing protocol scheme"));
            }
            // Go parses a URL without a scheme as a path, whose first segment must not contain a colon.
            let segment = text.split('/').next().unwrap_or_default();
            if segment.contains(':') {
                return Err(syntax_error(
                    "first path segment in URL cannot contain colon",
                ));
            }
            return Err(UrlError::Scheme(text.into()));
        };
        let scheme = scheme.to_ascii_lowercase();
        if !["http", "https", "unix", "unixs"].contains(&&*scheme) {
            return Err(UrlError::Scheme(text.into()));
        }
        let address = rest.strip_prefix("//").unwrap_or("");
        let (host, path) = address.split_at(address.find('/').unwrap_or(address.len()));
        if host.contains(['?', '#', ' ', '@', '<', '>', '"', '\\']) {
            return Err(syntax_error("invalid character in host name"));
        }
        if scheme.starts_with("http") {
            if let Some((_, port)) = split_host_port(host) {
                if !port.bytes().all(|b| b.is_ascii_digit()) {
                    return Err(syntax_error("invalid port after host"));
                }
            } else {
                return Err(UrlError::HostPort(text.into()));
            }
            if !path.is_empty() {
                return Err(UrlError::Path(text.into()));
            }
        }
        Ok(Url(format!("{scheme}:{rest}")))
    }
}

/// Splits off the scheme according to RFC 3986.
fn split_scheme(text: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = text.split_once(':')?;
    let mut bytes = scheme.bytes();
    let is_first_valid = bytes.next()?.is_ascii_alphabetic();
    let is_rest_valid = bytes.all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'-' | b'.'));
    (is_first_valid && is_rest_valid).then_some((scheme, rest))
}

/// Splits `host:port`, `[v6]:port`; the port may be a name or empty, as in Go's `net.SplitHostPort`.
pub fn split_host_port(text: &str) -> Option<(&str, &str)> {
    if let Some(rest) = text.strip_prefix('[') {
        let (host, port) = rest.split_once("]:")?;
        return (!host.contains(['[', ']']) && !port.contains(':')).then_some((host, port));
    }
    let (host, port) = text.split_once(':')?;
    (!port.contains(':') && !text.contains(['[', ']'])).then_some((host, port))
}

/// Converts the `host:port` of a URL to the form that a resolver expects. In a URL, the percent sign before an IPv6 zone
/// is escaped, as in `[fe80::1%25eth0]:2379` (RFC 6874).
pub fn unescape_zone(address: &str) -> String {
    address.replacen("%25", "%", 1)
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Converts the URLs to strings, preserving their order.
pub fn strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(Url::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_formatting_matches_go() {
        let cases = [
            ("http://127.0.0.1:2380", "http://127.0.0.1:2380"),
            (" HTTP://Host:1 ", "http://Host:1"),
            ("http://:80", "http://:80"),
            ("https://[::1]:2380", "https://[::1]:2380"),
            ("unix://tmp/etcd.sock", "unix://tmp/etcd.sock"),
            (
                "unix:///tmp/127.27.84.4:23432",
                "unix:///tmp/127.27.84.4:23432",
            ),
            ("unix://127.0.0.5:1456", "unix://127.0.0.5:1456"),
            ("unix:/tmp/etcd.sock", "unix:/tmp/etcd.sock"),
        ];
        for (text, expected) in cases {
            assert_eq!(
                text.parse::<Url>().map(|u| u.to_string()),
                Ok(expected.into()),
                "{text}"
            );
        }
    }

    #[test]
    fn the_address_of_a_unix_socket_is_its_path() {
        for (text, address) in [
            ("unix:///run/etcd.sock", "/run/etcd.sock"),
            ("unixs:/run/etcd.sock", "/run/etcd.sock"),
            ("unix://localhost:2380", "localhost:2380"),
            ("unix:etcd.sock", "etcd.sock"),
            ("unix://", ""),
        ] {
            assert_eq!(text.parse::<Url>().unwrap().address(), address, "{text}");
        }
    }

    #[test]
    fn error_messages_match_etcd() {
        let cases = [
            (
                "127.0.0.1:30001",
                "parse \"127.0.0.1:30001\": first path segment in URL cannot contain colon",
            ),
            (":2379", "parse \":2379\": missing protocol scheme"),
            (
                "somewhere",
                "URL scheme must be http, https, unix, or unixs: somewhere",
            ),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            (
                "file://foo/bar",
                "URL scheme must be http, https, unix, or unixs: file://foo/bar",
            ),
            (
                "http://hello/asdf",
                "URL address does not have the form \"host:port\": http://hello/asdf",
            ),
            (
                "http://10.1.1.1",
                "URL address does not have the form \"host:port\": http://10.1.1.1",
            ),
            (
                "http://10.1.1.1:1/",
                "URL must not contain a path: http://10.1.1.1:1/",
            ),
            (
                "http:1",
                "URL address does not have the form \"host:port\": http:1",
            ),
        ];
        for (text, message) in cases {
            assert_eq!(
                text.parse::<Url>().map_err(|e| e.to_string()),
                Err(message.into()),
                "{text}"
            );
        }
        for text in [
            "http://a:foo",
            "http://a b:1",
            "http://a\n:1",
            "http://a:1:2",
            "http://[::1:2",
        ] {
            assert!(text.parse::<Url>().is_err(), "{text}");
        }
    }

    #[test]
    fn lists_are_sorted_and_unique() {
        let urls = Url::parse_list("http://b:1,http://a:1,http://b:1, http://a:0").unwrap();
        assert_eq!(strings(&urls), ["http://a:0", "http://a:1", "http://b:1"]);
    }
}
