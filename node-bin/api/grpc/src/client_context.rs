//! The context of an RPC: the client's connection and the request metadata.
//!
//! Invariant: the token and common name are only what the client presents. The user is set after `auth` has verified
//! them.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::{Arc, LazyLock, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use node_admission::in_flight::{Account, InFlight};
use node_member_core::backend::bare_token;
use node_telemetry::traces::{CallSpan, Tracer};
use tokio::time::Instant;
use tonic::Code;

use super::error::{Result, ServerError};

// These keys are `HeaderName`s because the map would otherwise parse a string on every lookup.

/// Metadata key that, when set to `true`, marks a request as requiring a leader.
static REQUIRE_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// Metadata key for the client's API version.
static CLIENT_VERSION: HeaderName = HeaderName::from_static("client-api-version");
/// Metadata key for the auth token. Older clients use `authorization`.
static TOKEN: HeaderName = HeaderName::from_static("token");
/// Metadata key that etcd's JSON gateway adds. If a request has this key, its client certificate identifies the gateway
/// rather than the user.
static GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");
/// Metadata key for the request timeout.
static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
/// Maximum number of digits in a timeout.
const MAX_TIMEOUT_DIGITS: usize = 8;

/// Information about the client on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientInfo {
    /// The client's address.
    pub remote: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_secure: bool,
    /// With `--client-cert-auth`, the common name in the client's certificate. It is empty if the certificate has none.
    pub common_name: Option<Arc<str>>,
}

/// The context of an RPC: the client that sent it and its metadata.
///
/// Handlers do not need to check for cancellation or an expired deadline, because their future is dropped in both
/// cases.
#[derive(Clone)]
pub struct ClientContext {
    client: ClientInfo,
    metadata: HeaderMap,
    deadline: Option<Instant>,
    /// Set if the RPC is being traced.
    span: Option<Arc<CallSpan>>,
    account: Option<Account>,
    /// Set once a handler has identified the user.
    user: OnceLock<Bytes>,
    /// Whether every write is subject to admission control. If false, a connection may have a few small writes in
    /// flight that are exempt.
    pub always_counts_writes: bool,
    /// Whether a half-closed watch stream ends with its last watcher. On the network it stays open, as in etcd.
    pub(crate) closes_idle_watch: bool,
}

impl ClientContext {
    /// Creates the context from gRPC metadata. The request timeout starts now.
    ///
    /// # Errors
    /// Fails if the timeout is malformed.
    pub fn new(client: ClientInfo, metadata: HeaderMap) -> Result<ClientContext> {
        let deadline = match metadata.get(&TIMEOUT) {
            None => None,
            Some(value) => {
                Some(Instant::now() + parse_timeout(value).ok_or_else(malformed_timeout)?)
            }
        };
        Ok(ClientContext {
            client,
            metadata,
            deadline,
            span: None,
            account: None,
            user: OnceLock::new(),
            always_counts_writes: false,
            closes_idle_watch: false,
        })
    }

    /// Creates the context for an in-process request, authenticated by `token`.
    pub fn local(token: Option<HeaderValue>) -> ClientContext {
        ClientContext {
            client: ClientInfo {
                // This placeholder address is only used in the slow request log.
                remote: (Ipv4Addr::UNSPECIFIED, 0).into(),
                is_secure: false,
                common_name: None,
            },
            metadata: token
                .map(|token| (TOKEN.clone(), token))
                .into_iter()
                .collect(),
            deadline: None,
            span: None,
            account: None,
            user: OnceLock::new(),
            always_counts_writes: false,
            closes_idle_watch: false,
        }
    }

    /// Sets the memory budget account to which the RPC is charged, unless the RPC already has an account.
    #[inline]
    pub fn charge_to(&mut self, account: &Account) {
        self.account.get_or_insert_with(|| account.clone());
    }

    /// The in-flight budget account of the client's connection.
    #[inline]
    pub fn account(&self) -> &Account {
        /// A fallback for a `ClientContext` that was never passed to `Services::call`.
        static FALLBACK_ACCOUNT: LazyLock<Account> =
            LazyLock::new(|| InFlight::default().local_account());
        self.account.as_ref().unwrap_or_else(|| &FALLBACK_ACCOUNT)
    }

    /// Starts a span for this RPC if the tracer samples it.
    pub(super) fn trace(&mut self, tracer: &Tracer, method: &'static str) {
        self.span = tracer.call(method, self.client.remote, &self.metadata);
    }

    /// The RPC's span, if it is being traced.
    #[inline]
    pub(super) fn span(&self) -> Option<&Arc<CallSpan>> {
        self.span.as_ref()
    }

    /// The client's address.
    #[inline]
    pub fn remote(&self) -> SocketAddr {
        self.client.remote
    }

    /// The user named in the client's certificate. Returns `None` for requests that came through a gateway.
    #[inline]
    pub fn common_name(&self) -> Option<&str> {
        let name = self.client.common_name.as_deref()?;
        (!self.metadata.contains_key(&GATEWAY)).then_some(name)
    }

    /// Records the result of authentication. The name is empty for an anonymous client.
    #[inline]
    pub(super) fn set_user(&self, user: &Bytes) {
        if !user.is_empty() {
            self.user.get_or_init(|| user.clone());
        }
    }

    /// The authenticated user, if there is one so far.
    #[inline]
    pub(super) fn user(&self) -> Option<&Bytes> {
        self.user.get()
    }

    /// The authenticated user if there is one so far, or else the name in the client's certificate.
    #[inline]
    pub(super) fn verified_user(&self) -> Option<&[u8]> {
        let user = self.user().map(Bytes::as_ref);
        user.or_else(|| Some(self.client.common_name.as_deref()?.as_bytes()))
    }

    /// The user whose permissions apply to the RPC: the authenticated one, or else the one that the certificate would
    /// authenticate once auth is enabled. The name is empty for an anonymous client.
    pub(super) fn permission_holder(&self) -> &[u8] {
        let certified = self.common_name().filter(|_| self.token().is_none());
        let user = self.user().map(Bytes::as_ref);
        user.unwrap_or(certified.unwrap_or_default().as_bytes())
    }

    /// The auth token, without its optional prefix.
    #[inline]
    pub fn token(&self) -> Option<&[u8]> {
        let token = self.metadata.get(&TOKEN);
        let token = token.or_else(|| self.metadata.get(AUTHORIZATION))?;
        Some(bare_token(token.as_bytes()))
    }

    /// The client's deadline, at which the RPC is canceled.
    #[inline]
    pub fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Whether the client asked for the RPC to fail, and its stream to be closed, when there is no leader.
    #[inline]
    pub fn requires_leader(&self) -> bool {
        let value = self.metadata.get(&REQUIRE_LEADER);
        value.is_some_and(|value| value == "true")
    }

    /// The client's API version.
    ///
    /// # Errors
    /// `InvalidClientApiVersion` if it is not valid UTF-8.
    #[inline]
    pub fn api_version(&self) -> Result<&str> {
        match self.metadata.get(&CLIENT_VERSION) {
            None => Ok("unknown"),
            Some(version) => std::str::from_utf8(version.as_bytes())
                .map_err(|_| ServerError::InvalidClientApiVersion),
        }
    }
}

fn malformed_timeout() -> ServerError {
    ServerError::Grpc(Code::Internal, "malformed grpc-timeout".into())
}

/// Parses a timeout in gRPC's format: up to eight digits and a unit.
fn parse_timeout(value: &HeaderValue) -> Option<Duration> {
    let (unit, digits) = value.as_bytes().split_last()?;
    if digits.len() > MAX_TIMEOUT_DIGITS || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
    Some(match unit {
        b'H' => Duration::from_secs(number * 60 * 60),
        b'M' => Duration::from_secs(number * 60),
        b'S' => Duration::from_secs(number),
        b'm' => Duration::from_millis(number),
        b'u' => Duration::from_micros(number),
        b'n' => Duration::from_nanos(number),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_context(metadata: &[(&'static str, &str)]) -> Result<ClientContext> {
        let metadata = metadata
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let client = ClientInfo {
            remote: ([127, 0, 0, 1], 9).into(),
            is_secure: false,
            common_name: None,
        };
        ClientContext::new(client, metadata.collect())
    }

    #[test]
    fn timeouts_are_parsed_in_every_unit() {
        let parse = |text: &str| parse_timeout(&text.parse().unwrap());
        let cases = [
            ("2H", 7200.0),
            ("2M", 120.0),
            ("2S", 2.0),
            ("500m", 0.5),
            ("99999999u", 99.999_999),
            ("1000n", 0.000_001),
        ];
        for (text, seconds) in cases {
            assert_eq!(
                parse(text),
                Some(Duration::from_secs_f64(seconds)),
                "{text}"
            );
        }
        for text in ["", "S", "5", "-1S", "+1S", "1.5S", "123456789S", "1s"] {
            assert_eq!(parse(text), None, "{text}");
        }
        assert!(parse("99999999H").is_some());
        assert_eq!(
            client_context(&[("grpc-timeout", "soon")]).err(),
            Some(malformed_timeout())
        );
    }

    #[test]
    fn a_token_is_read_from_two_headers_and_may_have_a_prefix() {
        let token = |metadata| {
            client_context(metadata)
                .unwrap()
                .token()
                .map(<[u8]>::to_vec)
        };
        assert_eq!(token(&[]), None);
        assert_eq!(token(&[("token", "a.1")]), Some(b"a.1".to_vec()));
        assert_eq!(
            token(&[("authorization", "Bearer a.1")]),
            Some(b"a.1".to_vec())
        );
        assert_eq!(
            token(&[("authorization", "bearer a.1")]),
            Some(b"bearer a.1".to_vec())
        );
        let both_headers = [("authorization", "b"), ("token", "a")];
        assert_eq!(token(&both_headers), Some(b"a".to_vec()));
    }

    #[test]
    fn a_gateway_certificate_does_not_identify_a_user() {
        let client = ClientInfo {
            remote: ([127, 0, 0, 1], 9).into(),
            is_secure: true,
            common_name: Some("root".into()),
        };
        let direct_context = ClientContext::new(client.clone(), HeaderMap::new()).unwrap();
        assert_eq!(direct_context.common_name(), Some("root"));
        let metadata = HeaderMap::from_iter([(GATEWAY.clone(), HeaderValue::from(1))]);
        let gateway_context = ClientContext::new(client, metadata).unwrap();
        assert_eq!(gateway_context.common_name(), None);
    }

    #[test]
    fn only_the_value_true_requires_a_leader() {
        let requires_leader = |value| {
            client_context(&[("hasleader", value)])
                .unwrap()
                .requires_leader()
        };
        assert!(requires_leader("true") && !requires_leader("True") && !requires_leader("1"));
        assert!(!client_context(&[]).unwrap().requires_leader());
    }
}
