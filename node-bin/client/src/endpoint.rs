//! Parses endpoints in the forms that users write them.

use std::net::Ipv6Addr;

use transport_http_net::{PeerUrl, UrlError};

/// Splits comma-separated lists into endpoints, ignoring whitespace, empty items and brackets around a list.
pub fn split(lists: &[impl AsRef<str>]) -> Vec<String> {
    let endpoints = lists.iter().flat_map(|list| list.as_ref().split(','));
    let trimmed = endpoints.map(|trimmed| {
        let endpoint = trimmed.trim().trim_end_matches(']');
        let is_address = |rest: &str| {
            let inner = rest.split_once([']', '%']);
            inner.is_some_and(|(inner, _)| inner.parse::<Ipv6Addr>().is_ok())
        };
        let rest = endpoint.strip_prefix('[').filter(|rest| !is_address(rest));
        rest.unwrap_or(endpoint).trim()
    });
    let endpoints = trimmed.filter(|endpoints| !endpoints.is_empty());
    endpoints.map(Into::into).collect()
}

/// Parses an endpoint, which may be a Unix socket, into a URL. The scheme defaults to https if `is_secure` is set and
/// to http otherwise. The host defaults to localhost. An IPv6 address may have a zone, as in `[fe80::1%eth0]:2379` or
/// `http://[fe80::1%25eth0]:2379`.
///
/// # Errors
/// Fails if the endpoint is malformed or has no port.
pub fn parse(endpoint: &str, is_secure: bool) -> Result<PeerUrl, UrlError> {
    let endpoint = endpoint.trim().trim_end_matches('/');
    if let Some((scheme, path)) = endpoint.split_once(':')
        && let scheme @ ("unix" | "unixs") = scheme.to_ascii_lowercase().as_str()
    {
        let path = path.trim_prefix("//");
        return Ok(PeerUrl::of_socket(path.as_ref(), scheme == "unixs"));
    }
    let default_scheme = if is_secure { "https" } else { "http" };
    let (scheme, address) = endpoint
        .split_once("://")
        .unwrap_or((default_scheme, endpoint));
    let is_port = |port: &str| port.parse::<u16>().is_ok();
    let host = if address.strip_prefix(':').is_some_and(is_port) {
        "localhost"
    } else {
        ""
    };
    // Only a URL escapes the percent sign before a zone. Without a scheme, `%251` means interface 251.
    let is_escaped = endpoint.contains("://") && address.contains("%25");
    let percent = if is_escaped { "%" } else { "%25" };
    let address = address.replacen('%', percent, 1);
    PeerUrl::parse(&format!("{scheme}://{host}{address}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_may_have_spaces_brackets_and_empty_items() {
        for list in [
            "a:1,[::1]:2",
            " a:1, [::1]:2,",
            "[a:1,[::1]:2]",
            "[ a:1,,[::1]:2 ]",
        ] {
            assert_eq!(split(&[list]), ["a:1", "[::1]:2"], "{list}");
        }
        assert_eq!(split(&["[[::1]:2]", "", "[b:3]"]), ["[::1]:2", "b:3"]);
    }

    #[test]
    fn scheme_and_host_may_be_left_out() {
        for (endpoint, is_secure, url) in [
            (":2379", false, "http://localhost:2379"),
            ("https://:2379/", false, "https://localhost:2379"),
            ("a:1", true, "https://a:1"),
            ("http://a:1", true, "http://a:1"),
            ("unix:etcd.sock", true, "unix://etcd.sock"),
            ("UNIXS:///run/etcd.sock", false, "unixs:///run/etcd.sock"),
        ] {
            assert_eq!(parse(endpoint, is_secure).unwrap().as_str(), url);
        }
        assert!(parse("::1", false).is_err() && parse("a", false).is_err());
    }

    #[test]
    fn an_ipv6_address_may_have_a_zone() {
        for (endpoint, url) in [
            ("[fe80::1%eth0]:1", "http://[fe80::1%25eth0]:1"),
            ("[fe80::1%251]:1", "http://[fe80::1%25251]:1"),
            ("http://[fe80::1%eth0]:1", "http://[fe80::1%25eth0]:1"),
            ("http://[fe80::1%25eth0]:1", "http://[fe80::1%25eth0]:1"),
        ] {
            assert_eq!(split(&[endpoint]), [endpoint]);
            assert_eq!(parse(endpoint, false).unwrap().as_str(), url);
        }
    }
}
