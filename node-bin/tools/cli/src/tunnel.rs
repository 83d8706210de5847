//! Tunnels connections through the proxy in `HTTPS_PROXY` using `CONNECT`, as gRPC clients do. `NO_PROXY` follows Go's
//! syntax.
//!
//! This module uses hyper directly, because the `hyper-util` helpers are unsuitable. The `Tunnel` in `hyper-util` drops
//! bytes that arrive together with the proxy's response, and its proxy matcher follows curl's `NO_PROXY` rules, which
//! do not support ports.
//!
//! Invariants: TLS runs inside the tunnel, so the proxy cannot read the traffic. Errors never contain the proxy's
//! password.

use std::{env, error::Error, io, net::IpAddr, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{
    Request, StatusCode,
    header::{HOST, PROXY_AUTHORIZATION},
};
use hyper::{client::conn::http1, upgrade};
use hyper_util::rt::TokioIo;
use node_go::url::split_host_port;
use percent_encoding::percent_decode_str;
use transport_http::net::{BoxFuture, BoxIo, Connector, PeerUrl, TcpConnector};

type Cause = Box<dyn Error + Send + Sync>;

/// The default proxy port, as in grpc-go.
const DEFAULT_PORT: u16 = 443;

/// Opens unencrypted connections through the proxy, or directly if the host is exempt.
pub(crate) struct Tunnel {
    /// `[http://][user:password@]host[:port]`.
    proxy: String,
    /// Comma-separated list of hosts that bypass the proxy.
    no_proxy: String,
    tcp: TcpConnector,
}

impl Tunnel {
    /// Returns `None` if no proxy is configured.
    pub(crate) fn from_env() -> Option<Tunnel> {
        let first_set_var = |names: [&str; 2]| {
            let mut values = names.into_iter().flat_map(env::var);
            values.find(|value| !value.is_empty())
        };
        Some(Tunnel {
            proxy: first_set_var(["HTTPS_PROXY", "https_proxy"])?,
            no_proxy: first_set_var(["NO_PROXY", "no_proxy"]).unwrap_or_default(),
            tcp: TcpConnector::default(),
        })
    }

    async fn open(&self, url: &PeerUrl, user_timeout: Duration) -> Result<BoxIo, Cause> {
        let malformed = "it must have the form http://[USER:PASSWORD@]HOST:PORT";
        let (proxy, login) = parse(&self.proxy).ok_or(malformed)?;
        let io = TokioIo::new(self.tcp.connect(&proxy, user_timeout).await?);
        let authority = url.authority().to_string();
        let mut request = Request::connect(&authority).header(HOST, &authority);
        if let Some(login) = login {
            request = request.header(PROXY_AUTHORIZATION, login);
        }
        let mut http = http1::Builder::new();
        let (mut sender, connection) = http.title_case_headers(true).handshake(io).await?;
        let tunnel = async {
            let response = sender.send_request(request.body(String::new())?).await?;
            match response.status() {
                StatusCode::OK => Ok(upgrade::on(response).await?),
                status => Err(format!("the proxy responded with {status}").into()),
            }
        };
        let connection = async { connection.with_upgrades().await.map_err(Cause::from) };
        let (tunnel, ()) = tokio::try_join!(tunnel, connection)?;
        Ok(Box::new(TokioIo::new(tunnel)))
    }
}

impl Connector for Tunnel {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        if is_direct(url, &self.no_proxy) {
            return self.tcp.connect(url, user_timeout);
        }
        Box::pin(async move {
            url.require_plain()?;
            self.open(url, user_timeout).await.map_err(|error| {
                let hint = format!("to connect directly, add {} to NO_PROXY", url.host());
                io::Error::other(format!(
                    "cannot connect through the proxy in HTTPS_PROXY: {error}; {hint}"
                ))
            })
        })
    }
}

/// Parses a proxy URL into its address and optional credentials. As in grpc-go, the scheme is ignored.
fn parse(proxy: &str) -> Option<(PeerUrl, Option<String>)> {
    let rest = proxy.split_once("://").map_or(proxy, |(_, rest)| rest);
    let (login, address) = match rest.rsplit_once('@') {
        Some((user, address)) => {
            let (name, password) = user.split_once(':').unwrap_or((user, ""));
            let user: Vec<u8> = percent_decode_str(&format!("{name}:{password}")).collect();
            let user = BASE64_STANDARD.encode(user);
            (Some(format!("Basic {user}")), address)
        }
        None => (None, rest),
    };
    let address = address.split('/').next()?;
    let url = match split_host_port(address) {
        Some(_) => format!("http://{address}"),
        None => format!("http://{address}:{DEFAULT_PORT}"),
    };
    Some((PeerUrl::parse(&url).ok()?, login))
}

/// Whether a URL is local or matches `NO_PROXY`.
fn is_direct(url: &PeerUrl, no_proxy: &str) -> bool {
    let host = url.host().to_ascii_lowercase();
    let ip = host.parse().ok().map(|ip: IpAddr| ip.to_canonical());
    let matches_entry = |entry: &str| {
        let (name, port) = split_host_port(entry).unwrap_or((entry, ""));
        let is_host = match (ip, name.strip_prefix("*.").or(name.strip_prefix('.'))) {
            (Some(ip), _) => is_in_network(ip, name).unwrap_or(false),
            (None, Some(domain)) => host.ends_with(&format!(".{domain}")),
            (None, None) => host == name || host.ends_with(&format!(".{name}")),
        };
        is_host && !name.is_empty() && (port.is_empty() || port.parse() == Ok(url.port()))
    };
    let no_proxy = no_proxy.to_ascii_lowercase();
    let mut entries = no_proxy.split(',').map(str::trim);
    url.socket().is_some()
        || host == "localhost"
        || ip.is_some_and(|ip| ip.is_loopback())
        || entries.any(|entry| entry == "*" || matches_entry(entry))
}

/// Whether `ip` matches `network`, which is an address or a CIDR block. Returns `None` if `network` is not valid for
/// the same address family.
fn is_in_network(ip: IpAddr, network: &str) -> Option<bool> {
    let (base, length) = match network.split_once('/') {
        Some((base, length)) => (base, Some(length.parse().ok()?)),
        None => (network, None),
    };
    let (common_bits, total_bits) = match (ip, base.parse().ok()?) {
        (IpAddr::V4(ip), IpAddr::V4(base)) => ((ip.to_bits() ^ base.to_bits()).leading_zeros(), 32),
        (IpAddr::V6(ip), IpAddr::V6(base)) => {
            ((ip.to_bits() ^ base.to_bits()).leading_zeros(), 128)
        }
        _ => return None,
    };
    Some(common_bits >= length.unwrap_or(total_bits))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
        net::TcpListener,
    };

    use super::*;

    #[test]
    fn no_proxy_matching_follows_go() {
        for (address, no_proxy, expected) in [
            ("localhost:1", "", true),
            ("127.0.0.9:1", "", true),
            ("[::1]:1", "", true),
            ("a.test:1", "", false),
            ("a.test.:1", ",", false),
            ("192.0.2.1:1", "b.test, *", true),
            ("a.test:1", "A.test", true),
            ("b.a.test:1", "a.test", true),
            ("ba.test:1", "a.test", false),
            ("a.test:1", ".a.test,*.a.test", false),
            ("b.a.test:1", ".a.test", true),
            ("b.a.test:1", "*.a.test", true),
            ("a.test:1", "a.test:1", true),
            ("a.test:1", "a.test:2", false),
            ("192.0.2.1:1", "192.0.2.1:1", true),
            ("192.0.2.1:1", "192.0.2.0,2.1,::/0,192.0.2.1/33", false),
            ("192.0.2.129:1", "192.0.2.0/24", true),
            ("192.0.2.129:1", "192.0.2.0/25", false),
            ("[2001:db8::1]:1", "2001:db8::/32", true),
            ("[2001:db8::1]:1", "2001:db8::1", true),
            ("[2001:db8::1]:1", "[2001:db8::1]:2", false),
        ] {
            let url = PeerUrl::parse(&format!("http://{address}")).unwrap();
            assert_eq!(is_direct(&url, no_proxy), expected, "{address} {no_proxy}");
        }
        assert!(is_direct(&PeerUrl::of_socket("a.sock".as_ref(), false), ""));
    }

    #[tokio::test]
    async fn bytes_that_arrive_with_the_proxy_response_are_not_lost() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tunnel = Tunnel {
            proxy: listener.local_addr().unwrap().to_string(),
            no_proxy: String::new(),
            tcp: TcpConnector::default(),
        };
        let proxy = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut socket).lines();
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            socket
                .write_all(b"HTTP/1.0 200 OK\r\n\r\nearly")
                .await
                .unwrap();
        };
        let url = PeerUrl::parse("http://a.test:1").unwrap();
        let (stream, ()) = tokio::join!(tunnel.connect(&url, Duration::from_secs(60)), proxy);
        let mut text = String::new();
        stream.unwrap().read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "early");
    }

    #[test]
    fn proxy_url_scheme_port_and_credentials_are_optional() {
        for (input, address) in [
            ("p.test", "p.test:443"),
            ("p.test:3128", "p.test:3128"),
            ("https://u:a@b@[::1]:3128/", "[::1]:3128"),
        ] {
            assert_eq!(parse(input).unwrap().0.authority(), address);
        }
        assert!(parse("http://p.test:port").is_none());
    }
}
