//! The client's request path: authentication, member selection, failover, and retries where they are safe.
//!
//! Invariant: a faulty member does not make a request fail as long as another member can serve it. The exception is a
//! write that the faulty member may already have applied.

use std::{fmt, mem, mem::DropGuard, sync::Arc, time::Duration};

use bytes::Bytes;
use go_fmt::duration;
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use kvstore_pb::{
    etcdserverpb::{
        AuthenticateRequest, AuthenticateResponse, LeaseKeepAliveRequest, WatchRequest,
    },
    methods::Method,
};
use prost::Message;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::{
    Config, Error, Responses, Result, Rpc,
    connection::Connection,
    members::Members,
    monitor::Monitor,
    namespace::Namespace,
    retry::{
        self, AUTH_OLD_REVISION, Backoff, RetryPolicy, STALE_TOKEN_ERRORS, may_send_no_response,
    },
    rpc::decode,
};

const TOKEN: HeaderName = HeaderName::from_static("token");
/// The require-leader header. A member that has no leader rejects requests that carry this header, and closes streams
/// that were opened with it.
pub(crate) const HAS_LEADER: (HeaderName, HeaderValue) = (
    HeaderName::from_static("hasleader"),
    HeaderValue::from_static("true"),
);
/// If a request is canceled after the member has been silent for this long, the client fails over to another member.
const FAILOVER_IDLE_TIME: Duration = Duration::from_secs(1);
/// How long [`Client::retry_transient`] keeps retrying. This is long enough for several elections.
const LEADER_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a possible rejection on a stream that may legitimately stay idle.
const REJECTION_WAIT: Duration = Duration::from_millis(500);
/// Longer than any wait of a [`Monitor`], which decides by itself when to give up.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";

/// A client for one etcd cluster. Clones share the connection and the auth token.
///
/// ```
/// use node_client::{Client, Config};
///
/// async fn greet(endpoints: &str) -> node_client::Result<()> {
///     let client = Client::new(Config::new(endpoints))?;
///     client.put("greeting", "hello").await?;
///     println!("{:?}", client.get("greeting").await?);
///     Ok(())
/// }
/// ```
///
/// # Cancellation
/// Any of the returned futures may be dropped at any time, for example by `timeout` or `select!`. A canceled write may
/// still be applied. Methods whose cancellation has other side effects document them.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    pub(crate) timeout: Duration,
    retry_timeout: Duration,
    /// How long one attempt waits for a response before the client fails over to another member.
    pub(crate) attempt_timeout: Duration,
    pub(crate) metadata: HeaderMap,
    namespace: Namespace,
}

/// Omits the password, the token and the headers.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.shared.members.endpoints())
            .field("user", &self.shared.config.user)
            .field("namespace", &self.namespace.0)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

struct Shared {
    config: Config,
    members: Members,
    /// The auth token, locked while authenticating. `Some(None)` means that authentication is disabled.
    token: Mutex<Option<Option<HeaderValue>>>,
}

/// The type of RPC, which determines what an attempt sends and waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RpcKind {
    /// Sends one request and waits for the complete response.
    Unary,
    /// Sends one request and waits for the first bytes of the response stream.
    Stream,
    /// Sends the first of several requests and waits for the first bytes of the response stream.
    Duplex,
    /// Sends the first lease renewal and waits for its response, leaving the stream open.
    KeepAlive,
}

impl Client {
    /// Creates a client. It connects lazily on the first request, which must run in a tokio runtime.
    ///
    /// # Errors
    /// Returns `Endpoint` if an endpoint is invalid or none is configured.
    pub fn new(config: Config) -> Result<Client> {
        Ok(Client {
            timeout: config.timeout,
            retry_timeout: Duration::MAX,
            attempt_timeout: Duration::MAX,
            metadata: HeaderMap::new(),
            namespace: Namespace::default(),
            shared: Arc::new(Shared {
                members: Members::new(&config)?,
                token: Mutex::new(None),
                config,
            }),
        })
    }

    /// Creates a client with the same settings but different endpoints, for example to address one specific member. The
    /// new client uses its own connection.
    ///
    /// # Errors
    /// Same as [`new`](Self::new).
    pub fn with_endpoints(&self, endpoints: &[String]) -> Result<Client> {
        let mut config = self.shared.config.clone();
        config.endpoints = endpoints.to_vec();
        Ok(Client {
            shared: Client::new(config)?.shared,
            ..self.clone()
        })
    }

    /// Returns a clone with a different request timeout. The timeout includes all retries.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client {
            timeout,
            ..self.clone()
        }
    }

    /// Returns a clone that stops retrying once `retry_timeout` has elapsed. With a short `retry_timeout` and a long
    /// request timeout, the client waits for a member that is working on the request, but gives up quickly on one that
    /// is down.
    pub fn with_retry_timeout(&self, retry_timeout: Duration) -> Client {
        Client {
            retry_timeout,
            ..self.clone()
        }
    }

    /// Returns a clone that sends these headers with every request.
    pub fn with_metadata(&self, metadata: HeaderMap) -> Client {
        Client {
            metadata,
            ..self.clone()
        }
    }

    /// Returns a clone that is confined to the keys under `prefix`, adding and stripping the prefix transparently. This
    /// applies to all requests, watches, locks and elections, but not to the key ranges in role permissions. Requests
    /// for unknown methods are rejected. Namespaces can be nested.
    pub fn with_namespace(&self, prefix: impl AsRef<[u8]>) -> Client {
        Client {
            namespace: Namespace([&self.namespace.0, prefix.as_ref()].concat().into()),
            ..self.clone()
        }
    }

    /// Replaces the endpoints of this client and its clones. Returns whether the set of endpoints changed.
    ///
    /// # Errors
    /// Same as [`new`](Self::new).
    pub fn set_endpoints(&self, endpoints: &[String]) -> Result<bool> {
        self.shared.members.replace(endpoints, &self.shared.config)
    }

    /// Sends a unary RPC. This accepts any request type from [`pb`](crate::pb) that has a single response.
    ///
    /// # Errors
    /// Returns `Status` if the cluster rejects the request. After `Broken`, `Timeout` or the status code `Unavailable`,
    /// a write may or may not have been applied.
    pub async fn call<R: Method>(&self, request: R) -> Result<R::Response> {
        decode(
            self.call_encoded(R::PATH, request.encode_to_vec().into())
                .await?,
        )
    }

    /// Like [`call`](Self::call), but takes an encoded request and an arbitrary gRPC method path.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub async fn call_encoded(&self, path: &str, request: Bytes) -> Result<Bytes> {
        Ok(self.send_rpc(path, request, RpcKind::Unary).await?.1)
    }

    /// Starts a server-streaming RPC, such as a snapshot download. The timeout applies only until a member accepts the
    /// request. A request counts as accepted when the first response arrives or, if the stream may stay idle, when the
    /// member has not rejected it within half a second. A later rejection is returned by the stream.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub async fn stream(&self, path: &str, request: Bytes) -> Result<Responses> {
        Ok(self
            .send_rpc(path, request, RpcKind::Stream)
            .await?
            .0
            .responses)
    }

    /// Like [`stream`](Self::stream), but starts a bidirectional streaming RPC.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub async fn duplex(&self, path: &str, first_request: Bytes) -> Result<Rpc> {
        Ok(self.send_rpc(path, first_request, RpcKind::Duplex).await?.0)
    }

    /// Retries an idempotent operation on transient errors, because its proposal can be lost in a leader change.
    /// Retrying stops if no member is reachable, so that a wrong endpoint or certificate is reported as quickly as for
    /// any other request.
    pub(crate) async fn retry_transient<T, F>(&self, operation: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let started = Instant::now();
        let mut backoff = Backoff::new();
        loop {
            let error = match operation().await {
                Err(error) if error.is_transient() => error,
                outcome => return outcome,
            };
            if started.elapsed() >= self.retry_timeout.min(LEADER_CHANGE_TIMEOUT)
                || (self
                    .shared
                    .members
                    .reserve_stream(&self.shared.config)
                    .await)
                    .is_err()
            {
                return Err(error);
            }
            backoff.wait().await;
        }
    }

    #[doc(hidden)]
    pub fn has_other_members(&self) -> bool {
        self.shared.members.count() > 1
    }

    /// Fails over, so that further requests go to another member.
    pub(crate) fn fail_over(&self, connection: &Arc<Connection>) {
        self.shared.members.fail_over(connection);
    }

    /// Like [`fail_over`](Self::fail_over), but also leaves a newer connection to the same member.
    pub(crate) fn leave_member(&self, connection: &Connection) {
        self.shared.members.leave(&connection.url);
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.shared.members.endpoints()
    }

    /// Creates a client with its own connection, which neither logs in nor has a namespace.
    pub(crate) fn for_probes(&self, endpoints: Vec<String>) -> Result<Client> {
        Client::new(Config {
            endpoints,
            user: None,
            token: None,
            dial_timeout: PROBE_TIMEOUT,
            timeout: PROBE_TIMEOUT,
            ..self.shared.config.clone()
        })
    }

    /// Fails over if the error was caused by this connection's member rather than by the request.
    pub(crate) fn fail_over_on_error(&self, connection: &Arc<Connection>, error: &Error) {
        let has_responded = matches!(error, Error::Status { .. });
        if retry::is_member_error(error) && (self.has_other_members() || !has_responded) {
            self.fail_over(connection);
        }
    }

    pub(crate) fn has_user(&self) -> bool {
        self.shared.config.user.is_some()
    }

    /// If the error calls for re-authentication and a user is configured, discards the token and returns true. The next
    /// request then authenticates again.
    pub(crate) async fn discard_stale_token(&self, text: &str) -> bool {
        let is_stale = self.has_user()
            && STALE_TOKEN_ERRORS
                .iter()
                .any(|stale_error| text.ends_with(stale_error));
        if is_stale {
            *self.shared.token.lock().await = None;
        }
        is_stale
    }

    pub(crate) async fn send_rpc(
        &self,
        path: &str,
        request: Bytes,
        kind: RpcKind,
    ) -> Result<(Rpc, Bytes)> {
        let request = self.namespace.request(path, request)?;
        let mut last_error = None;
        // Boxed to keep this large future from inflating every caller's future.
        let retry_loop = Box::pin(self.retry_loop(path, request, kind, &mut last_error));
        match timeout(self.timeout, retry_loop).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) | Err(_) => Err(Error::Timeout(last_error.map(Box::new))),
        }
    }

    /// Runs the retry loop. Returns `None` if the retry timeout elapses.
    async fn retry_loop(
        &self,
        path: &str,
        request: Bytes,
        kind: RpcKind,
        last_error: &mut Option<Error>,
    ) -> Option<Result<(Rpc, Bytes)>> {
        let started = Instant::now();
        let mut backoff = Backoff::new();
        let mut policy = RetryPolicy::for_request(path, &request);
        let mut has_new_token = false;
        loop {
            let (error, failed_policy) = match self.token().await {
                Ok(token) => match self.attempt(path, &request, policy, kind, token).await {
                    Ok(result) => return Some(Ok(result)),
                    Err(error) => (error, policy),
                },
                Err(error) => (
                    error,
                    RetryPolicy::for_request(AuthenticateRequest::PATH, &Bytes::new()),
                ),
            };
            let config = &self.shared.config;
            let should_retry = match &error {
                Error::Status { message, .. }
                    if !has_new_token && self.discard_stale_token(message).await =>
                {
                    has_new_token = true;
                    true
                }
                // Without a token, the user is identified by the client certificate, and a retry picks up the new auth
                // revision.
                _ if error.has_message(AUTH_OLD_REVISION) => {
                    let has_header = |name| self.metadata.contains_key(name);
                    config.token.is_none() && !has_header(TOKEN) && !has_header(AUTHORIZATION)
                }
                _ => failed_policy.should_retry(&error, self.has_other_members()),
            };
            if !should_retry {
                return Some(Err(error));
            }
            let is_leaderless = error.is_leaderless();
            *last_error = Some(error);
            // If no member has a leader, make one final attempt that waits for one.
            if started.elapsed() >= self.retry_timeout
                && !(is_leaderless && mem::take(&mut policy.needs_leader))
            {
                return None;
            }
            backoff.wait().await;
        }
    }

    async fn attempt(
        &self,
        path: &str,
        request: &Bytes,
        policy: RetryPolicy,
        kind: RpcKind,
        token: Option<HeaderValue>,
    ) -> Result<(Rpc, Bytes)> {
        let Shared {
            config, members, ..
        } = &*self.shared;
        let mut headers = self.metadata.clone();
        headers.extend(token.map(|token| (TOKEN, token)));
        // Don't require a leader if there is no other member to try. Don't require one on a bidirectional stream
        // either, because every long election would then close the stream.
        if policy.needs_leader && kind != RpcKind::Duplex && self.has_other_members() {
            headers.extend([HAS_LEADER]);
        }
        let slot = members.reserve_stream(config).await?;
        let connection = Arc::clone(&slot.connection);
        // Fail over if the attempt is canceled while the member is silent. Keepalive pings are not enough, because
        // applications typically give up long before a ping detects a hung member.
        let start_state = (Instant::now(), connection.receive_count());
        let pending = DropGuard::new(start_state, |(started, receive_count)| {
            if started.elapsed() >= FAILOVER_IDLE_TIME
                && receive_count == connection.receive_count()
            {
                members.abandon(&connection);
            }
        });
        let round_trip = async {
            // etcd's gRPC proxy cancels a keep-alive stream as soon as the client half-closes it.
            let is_renewal = path == LeaseKeepAliveRequest::PATH;
            let is_last = kind != RpcKind::Duplex && !is_renewal;
            let mut rpc = Rpc::start(slot, config, path, headers, request, is_last).await?;
            rpc.set_namespace(&self.namespace, path);
            if matches!(kind, RpcKind::Stream | RpcKind::Duplex) {
                let may_send_no_response = may_send_no_response(path, request);
                if !may_send_no_response {
                    rpc.responses.headers().await?;
                }
                let first_bytes = rpc.responses.wait_for_body();
                if kind == RpcKind::Duplex || may_send_no_response {
                    let wait = REJECTION_WAIT.min(self.timeout / 2);
                    timeout(wait, first_bytes).await.unwrap_or(Ok(()))?;
                } else {
                    first_bytes.await?;
                }
                return Ok((rpc, Bytes::new()));
            }
            let response = rpc.responses.next_encoded().await?;
            if let (RpcKind::KeepAlive, Some(response)) = (kind, &response) {
                return Ok((rpc, response.clone()));
            }
            if is_renewal {
                rpc.requests.finish();
            }
            match (response, rpc.responses.next_encoded().await) {
                // The end of the stream is awaited above because etcd counts a canceled stream as a failure.
                (Some(response), _) if is_renewal => Ok((rpc, response)),
                (_, Err(error)) => Err(error),
                (Some(response), Ok(None)) => Ok((rpc, response)),
                _ => Err(Error::malformed("it is not one message")),
            }
        };
        let is_monitored = [WatchRequest::PATH, LeaseKeepAliveRequest::PATH].contains(&path);
        let monitor =
            (is_monitored && self.has_other_members()).then(|| Monitor::of(self, &connection));
        let round_trip = async {
            match &monitor {
                Some(monitor) => monitor
                    .lost
                    .run_until_cancelled(round_trip)
                    .await
                    .unwrap_or_else(|| Err(Monitor::error())),
                None => round_trip.await,
            }
        };
        let limit = self.attempt_timeout;
        let outcome = timeout(limit, round_trip).await;
        DropGuard::dismiss(pending);
        let outcome = outcome.unwrap_or_else(|_| {
            members.abandon(&connection);
            Err(Error::Broken(format!(
                "no answer within {}",
                duration::format(limit)
            )))
        });
        outcome.inspect_err(|error| self.fail_over_on_error(&connection, error))
    }

    /// Returns the token for the next attempt, authenticating first if necessary.
    async fn token(&self) -> Result<Option<HeaderValue>> {
        let config = &self.shared.config;
        let Some(user) = config.user.as_ref().filter(|_| config.token.is_none()) else {
            return Ok(config.token.clone());
        };
        let mut cached = self.shared.token.lock().await;
        if let Some(token) = &*cached {
            return Ok(token.clone());
        }
        let request = AuthenticateRequest {
            name: user.name.clone().into(),
            password: user.password.clone().into(),
        };
        let path = AuthenticateRequest::PATH;
        let login = Bytes::from(request.encode_to_vec());
        let token = match self
            .attempt(
                path,
                &login,
                RetryPolicy::for_request(path, &login),
                RpcKind::Unary,
                None,
            )
            .await
        {
            Ok((_, response)) => {
                let token = decode::<AuthenticateResponse>(response)?.token;
                Some(HeaderValue::from_maybe_shared(token).map_err(Error::malformed)?)
            }
            Err(error) if error.has_message(AUTH_NOT_ENABLED) => None,
            Err(error @ Error::Status { .. }) if !retry::is_member_error(&error) => {
                return Err(Error::Login(error.to_string()));
            }
            Err(error) => return Err(error),
        };
        Ok(cached.insert(token).clone())
    }
}
