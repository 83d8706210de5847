//! A peer's base URL.

use std::{
    borrow::Cow,
    fmt, io,
    net::Ipv6Addr,
    path::{Path, PathBuf},
};

use crate::error::UrlError;

/// A peer's base URL: scheme, host and port, nothing else.
///
/// A URL of the form `unix://name:port` (or `unixs://name:port` with TLS) refers to a Unix socket file called
/// `name:port` in the working directory. An IPv6 address may have a zone, as in `http://[fe80::1%25eth0]:2380`, where
/// `%25` is an escaped percent sign (RFC 6874).
///
/// etcd: client/pkg/types/urls.go, `NewURLs`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerUrl {
    text: String,
    https: bool,
    host: String,
    zone: Option<Box<str>>,
    port: u16,
    socket: Option<PathBuf>,
}

impl PeerUrl {
    /// Parses `http://host:port`, or the same with another scheme.
    pub fn parse(text: &str) -> Result<PeerUrl, UrlError> {
        let (https, is_socket, authority) = match text.split_once("://") {
            Some(("http", rest)) => (false, false, rest),
            Some(("https", rest)) => (true, false, rest),
            Some(("unix", rest)) if cfg!(unix) => (false, true, rest),
            Some(("unixs", rest)) if cfg!(unix) => (true, true, rest),
            _ => return Err(UrlError::Scheme(text.to_owned())),
        };
        if authority.contains(['/', '?', '#']) {
            return Err(UrlError::Path(text.to_owned()));
        }
        let invalid = || UrlError::HostPort(text.to_owned());
        let (host, port) = authority.rsplit_once(':').ok_or_else(invalid)?;
        let (bare_host, zone) = match host.strip_circumfix('[', ']') {
            Some(literal) => split_ipv6(literal).ok_or_else(invalid)?,
            None if host.contains(':') => return Err(invalid()),
            None => (host, None),
        };
        let is_host_char = |c: char| c.is_ascii_alphanumeric() || "-._:".contains(c);
        if bare_host.is_empty()
            || !bare_host.chars().all(is_host_char)
            || !port.bytes().all(|digit| digit.is_ascii_digit())
        {
            return Err(invalid());
        }
        let port = port.parse().map_err(|_| invalid())?;
        Ok(PeerUrl {
            text: text.to_owned(),
            https,
            host: bare_host.to_owned(),
            zone: zone.map(Into::into),
            port,
            socket: is_socket.then(|| authority.into()),
        })
    }

    /// Creates a URL for a Unix socket at an arbitrary path. Peer URLs cannot take this form, because they also arrive
    /// in untrusted requests, which must not be able to reach every socket on the machine. Certificates are verified
    /// against the file name.
    pub fn of_socket(path: &Path, is_secure: bool) -> PeerUrl {
        let scheme = if is_secure { "unixs" } else { "unix" };
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        PeerUrl {
            text: format!("{scheme}://{}", path.display()),
            https: is_secure,
            host: file.split(':').next().unwrap_or_default().to_owned(),
            zone: None,
            port: 0,
            socket: Some(path.to_owned()),
        }
    }

    /// Parses a list of URLs and sorts it lexicographically, as etcd does. The first URL is dialed first.
    pub fn parse_list<S: AsRef<str>>(texts: &[S]) -> Result<Vec<PeerUrl>, UrlError> {
        let mut urls = texts
            .iter()
            .map(|text| PeerUrl::parse(text.as_ref()))
            .collect::<Result<Vec<_>, _>>()?;
        if urls.is_empty() {
            return Err(UrlError::None);
        }
        urls.sort_unstable();
        Ok(urls)
    }

    /// The URL as it was given.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the scheme is https or unixs.
    pub fn is_https(&self) -> bool {
        self.https
    }

    /// Returns an error if the URL requires TLS. Connectors without TLS call this.
    pub fn require_plain(&self) -> io::Result<()> {
        if self.https {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the URL uses https, but this member has no peer TLS configuration",
            ));
        }
        Ok(())
    }

    /// Returns the same URL without TLS. A TLS connector passes this to its underlying connector.
    pub fn to_plain(&self) -> PeerUrl {
        PeerUrl {
            text: self.text.replacen("s://", "://", 1),
            https: false,
            ..self.clone()
        }
    }

    /// Returns the host name or IP address. IPv6 addresses have no brackets and no zone.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the host as a resolver expects it, which includes the zone of an IPv6 address.
    pub(crate) fn host_with_zone(&self) -> Cow<'_, str> {
        match &self.zone {
            Some(zone) => format!("{}%{zone}", self.host).into(),
            None => self.host().into(),
        }
    }

    /// TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The Unix socket, if the URL names one.
    pub fn socket(&self) -> Option<&Path> {
        self.socket.as_deref()
    }

    /// Returns the value for the `Host` header: `host:port` as written in the URL, or the name of the Unix socket.
    pub fn authority(&self) -> &str {
        self.text.rsplit('/').next().unwrap_or_default()
    }
}

/// Splits the text between the brackets of a URL into an IPv6 address and its zone. Returns `None` if either is invalid.
fn split_ipv6(literal: &str) -> Option<(&str, Option<&str>)> {
    let (address, zone) = match literal.split_once("%25") {
        Some((address, zone)) => (address, Some(zone)),
        None => (literal, None),
    };
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    let is_zone = |zone: &str| !zone.is_empty() && zone.bytes().all(is_allowed);
    (address.parse::<Ipv6Addr>().is_ok() && zone.is_none_or(is_zone)).then_some((address, zone))
}

impl fmt::Display for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for PeerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_host_and_port_only() {
        for good in [
            "http://127.0.0.1:2380",
            "https://etcd-0.etcd.svc:2380",
            "http://[::1]:2380",
            "http://a:0",
        ] {
            let url = PeerUrl::parse(good).unwrap();
            assert_eq!(url.to_string(), good);
            assert_eq!(url.is_https(), good.starts_with("https"));
        }
        assert_eq!(PeerUrl::parse("http://[::1]:2380").unwrap().host(), "::1");
        assert_eq!(
            PeerUrl::parse("http://[::1]:2380").unwrap().authority(),
            "[::1]:2380"
        );
        for (bad, error) in [
            ("127.0.0.1:2380", UrlError::Scheme as fn(String) -> UrlError),
            ("ftp://a:1", UrlError::Scheme),
            ("", UrlError::Scheme),
            ("http://a:1/", UrlError::Path),
            ("http://a:1/raft", UrlError::Path),
            ("http://a:1?b", UrlError::Path),
            ("http://a", UrlError::HostPort),
            ("http://a:", UrlError::HostPort),
            ("http://:1", UrlError::HostPort),
            ("http://a:65536", UrlError::HostPort),
            ("http://a:+1", UrlError::HostPort),
            ("http://::1:2380", UrlError::HostPort),
            ("http://[::1:2380", UrlError::HostPort),
            ("http://[x]:2380", UrlError::HostPort),
            ("http://[fe80::1%eth0]:1", UrlError::HostPort),
            ("http://[fe80::1%25]:1", UrlError::HostPort),
            ("http://[fe80::1%25a\r\nb]:1", UrlError::HostPort),
            ("http://u@a:1", UrlError::HostPort),
            ("http://a b:1", UrlError::HostPort),
            ("http://a\r\nX-Evil:1", UrlError::HostPort),
        ] {
            assert_eq!(PeerUrl::parse(bad), Err(error(bad.to_owned())), "{bad:?}");
        }
    }

    #[test]
    fn a_unix_socket_url_yields_a_file_name_and_a_certificate_name() {
        let url = PeerUrl::parse("unixs://localhost:2380").unwrap();
        assert_eq!(url.socket(), Some(Path::new("localhost:2380")));
        assert_eq!((url.host(), url.is_https()), ("localhost", true));
        assert_eq!(
            url.to_plain(),
            PeerUrl::parse("unix://localhost:2380").unwrap()
        );
        for invalid in [
            "unix:///run/etcd:1",
            "unix://run/etcd:1",
            "unix://etcd.sock",
        ] {
            assert!(PeerUrl::parse(invalid).is_err(), "{invalid}");
        }
        let url = PeerUrl::of_socket(Path::new("/run/etcd.sock"), false);
        assert_eq!(url.as_str(), "unix:///run/etcd.sock");
        assert_eq!((url.host(), url.authority()), ("etcd.sock", "etcd.sock"));
    }

    #[test]
    fn url_lists_are_sorted_and_must_not_be_empty() {
        let urls = PeerUrl::parse_list(&["http://b:1", "http://a:2"]).unwrap();
        assert_eq!(urls[0].as_str(), "http://a:2");
        assert_eq!(PeerUrl::parse_list::<&str>(&[]), Err(UrlError::None));
    }

    #[test]
    fn a_zone_is_dialed_but_is_not_part_of_the_certificate_name() {
        let url = PeerUrl::parse("https://[fe80::1%25eth0.7]:2380").unwrap();
        assert_eq!(url.host(), "fe80::1");
        assert_eq!(url.to_plain().host_with_zone(), "fe80::1%eth0.7");
    }
}
