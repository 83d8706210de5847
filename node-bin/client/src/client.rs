//! The client's request path: authentication, member selection, failover, and retries where they are safe.
//!
//! Invariant: a faulty member does not make a request fail as long as another member can serve it. The exception is a
//! write that the faulty member may already have applied.

use std::{fmt, mem, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, header::AUTHORIZATION};
use kvstore_pb::{
    etcdserverpb::{AuthenticateRequest, AuthenticateResponse, LeaseKeepAliveRequest},
    methods::Method,
};
use prost::Message;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use crate::{
    Call, Config, Error, Responses, Result,
    call::decode,
    connection::Connection,
    members::Members,
    namespace::Namespace,
    retry::{self, Backoff, OLD_REVISION, OLD_TOKEN, RetryPolicy, may_stay_silent},
};

const TOKEN: HeaderName = HeaderName::from_static("token");
/// The require-leader header. A member that has no leader rejects requests that carry this header, and closes streams
/// that were opened with it.
pub(crate) const HAS_LEADER: (HeaderName, HeaderValue) = (
    HeaderName::from_static("hasleader"),
    HeaderValue::from_static("true"),
);
/// If a request is cancelled after the member has been silent for this long, the client fails over to another member.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// How long [`Client::wait_out`] keeps retrying. This is long enough for several elections.
const LEADER_CHANGE_MAX: Duration = Duration::from_secs(30);
/// How long to wait for a possible rejection on a stream that may legitimately stay idle.
const REFUSAL_WAIT: Duration = Duration::from_millis(500);
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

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
/// Any of the returned futures may be dropped at any time, for example by `timeout` or `select!`. A cancelled write may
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
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Client")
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

/// A guard that makes the client fail over if an attempt is cancelled while the member is silent. Keepalive pings are
/// not enough, because applications typically give up long before a ping detects a hung member.
struct PendingAttempt<'a> {
    members: &'a Members,
    connection: &'a Arc<Connection>,
    /// The attempt's start time and the value of [`Connection::heard`] at that time. `None` once it has completed.
    since: Option<(Instant, u64)>,
}

impl Drop for PendingAttempt<'_> {
    fn drop(&mut self) {
        if let Some((begun, heard)) = self.since
            && begun.elapsed() >= SILENCE_MIN
            && heard == self.connection.heard()
        {
            self.members.abandon(self.connection);
        }
    }
}

/// The type of RPC, which determines what an attempt sends and waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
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
    #[doc(alias = "retry_timeout")]
    pub fn with_patience(&self, retry_timeout: Duration) -> Client {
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
        Ok(self.exchange(path, request, Flow::Unary).await?.1)
    }

    /// Starts a server-streaming RPC, such as a snapshot download. The timeout applies only until a member accepts the
    /// request. A request counts as accepted when the first response arrives or, if the stream may stay idle, when the
    /// member has not rejected it within half a second. A later rejection is returned by the stream.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub async fn stream(&self, path: &str, request: Bytes) -> Result<Responses> {
        Ok(self
            .exchange(path, request, Flow::Stream)
            .await?
            .0
            .responses)
    }

    /// Like [`stream`](Self::stream), but starts a bidirectional streaming RPC.
    ///
    /// # Errors
    /// Same as [`call`](Self::call).
    pub async fn duplex(&self, path: &str, first: Bytes) -> Result<Call> {
        Ok(self.exchange(path, first, Flow::Duplex).await?.0)
    }

    /// Retries an idempotent operation on transient errors, because its proposal can be lost in a leader change.
    /// Retrying stops if no member is reachable, so that a wrong endpoint or certificate is reported as quickly as for
    /// any other request.
    pub(crate) async fn wait_out<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let begun = Instant::now();
        let mut backoff = Backoff::new();
        loop {
            let error = match call().await {
                Err(error) if error.is_transient() => error,
                outcome => return outcome,
            };
            if begun.elapsed() >= self.retry_timeout.min(LEADER_CHANGE_MAX)
                || (self.shared.members.slot(&self.shared.config).await).is_err()
            {
                return Err(error);
            }
            backoff.pause().await;
        }
    }

    #[doc(hidden)]
    pub fn has_other_members(&self) -> bool {
        self.shared.members.count() > 1
    }

    /// Fails over, so that further requests go to another member.
    pub(crate) fn leave(&self, connection: &Arc<Connection>) {
        self.shared.members.leave(connection);
    }

    /// Fails over if the error was caused by this connection's member rather than by the request.
    pub(crate) fn blame(&self, connection: &Arc<Connection>, error: &Error) {
        let has_answered = matches!(error, Error::Status { .. });
        if retry::is_of_member(error) && (self.has_other_members() || !has_answered) {
            self.leave(connection);
        }
    }

    /// If the error calls for re-authentication and a user is configured, discards the token and returns true. The next
    /// request then authenticates again.
    pub(crate) async fn forget_old_token(&self, text: &str) -> bool {
        let is_old =
            self.shared.config.user.is_some() && OLD_TOKEN.iter().any(|old| text.ends_with(old));
        if is_old {
            *self.shared.token.lock().await = None;
        }
        is_old
    }

    pub(crate) async fn exchange(
        &self,
        path: &str,
        request: Bytes,
        flow: Flow,
    ) -> Result<(Call, Bytes)> {
        let request = self.namespace.request(path, request)?;
        let mut last = None;
        // Boxed to keep this large future from inflating every caller's future.
        let attempts = Box::pin(self.attempts(path, request, flow, &mut last));
        match timeout(self.timeout, attempts).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) | Err(_) => Err(Error::Timeout(last.map(Box::new))),
        }
    }

    /// Runs the retry loop. Returns `None` if the retry timeout elapses.
    async fn attempts(
        &self,
        path: &str,
        request: Bytes,
        flow: Flow,
        last: &mut Option<Error>,
    ) -> Option<Result<(Call, Bytes)>> {
        let begun = Instant::now();
        let mut backoff = Backoff::new();
        let mut policy = RetryPolicy::of(path, &request);
        let mut has_new_token = false;
        loop {
            let (error, of_failed) = match self.token().await {
                Ok(token) => match self.attempt((path, &request), policy, flow, token).await {
                    Ok(done) => return Some(Ok(done)),
                    Err(error) => (error, policy),
                },
                Err(error) => (
                    error,
                    RetryPolicy::of(AuthenticateRequest::PATH, &Bytes::new()),
                ),
            };
            let config = &self.shared.config;
            let repeats = match &error {
                Error::Status { message, .. }
                    if !has_new_token && self.forget_old_token(message).await =>
                {
                    has_new_token = true;
                    true
                }
                // Without a token, the user is identified by the client certificate, and a retry picks up the new auth
                // revision.
                _ if error.says(OLD_REVISION) => {
                    let has = |name| self.metadata.contains_key(name);
                    config.token.is_none() && !has(TOKEN) && !has(AUTHORIZATION)
                }
                _ => of_failed.repeats_after(&error, self.has_other_members()),
            };
            if !repeats {
                return Some(Err(error));
            }
            let is_leaderless = error.is_leaderless();
            *last = Some(error);
            // If no member has a leader, make one final attempt that waits for one.
            if begun.elapsed() >= self.retry_timeout
                && !(is_leaderless && mem::take(&mut policy.needs_leader))
            {
                return None;
            }
            backoff.pause().await;
        }
    }

    async fn attempt(
        &self,
        (path, request): (&str, &Bytes),
        policy: RetryPolicy,
        flow: Flow,
        token: Option<HeaderValue>,
    ) -> Result<(Call, Bytes)> {
        let Shared {
            config, members, ..
        } = &*self.shared;
        let mut headers = self.metadata.clone();
        headers.extend(token.map(|token| (TOKEN, token)));
        // Don't require a leader if there is no other member to try. Don't require one on a bidirectional stream
        // either, because every long election would then close the stream.
        if policy.needs_leader && flow != Flow::Duplex && self.has_other_members() {
            headers.extend([HAS_LEADER]);
        }
        let slot = members.slot(config).await?;
        let connection = Arc::clone(&slot.connection);
        let mut waiting = PendingAttempt {
            members,
            connection: &connection,
            since: Some((Instant::now(), connection.heard())),
        };
        let exchange = async {
            // etcd's gRPC proxy cancels a keep-alive stream as soon as the client half-closes it.
            let is_renewal = path == LeaseKeepAliveRequest::PATH;
            let first = (&request[..], flow != Flow::Duplex && !is_renewal);
            let mut call = Call::begin(slot, config, (path, headers), first).await?;
            call.set_namespace(&self.namespace, path);
            if matches!(flow, Flow::Stream | Flow::Duplex) {
                let may_stay_silent = may_stay_silent(path, request);
                if !may_stay_silent {
                    call.responses.headers().await?;
                }
                let begun = call.responses.begun();
                if flow == Flow::Duplex || may_stay_silent {
                    let wait = REFUSAL_WAIT.min(self.timeout / 2);
                    timeout(wait, begun).await.unwrap_or(Ok(()))?;
                } else {
                    begun.await?;
                }
                return Ok((call, Bytes::new()));
            }
            let response = call.responses.next_encoded().await?;
            if let (Flow::KeepAlive, Some(response)) = (flow, &response) {
                return Ok((call, response.clone()));
            }
            if is_renewal {
                call.requests.finish();
            }
            match (response, call.responses.next_encoded().await) {
                // The end of the stream is awaited above because etcd counts a cancelled stream as a failure.
                (Some(response), _) if is_renewal => Ok((call, response)),
                (_, Err(error)) => Err(error),
                (Some(response), Ok(None)) => Ok((call, response)),
                _ => Err(Error::malformed("it is not one message")),
            }
        };
        let limit = self.attempt_timeout;
        let outcome = timeout(limit, exchange).await;
        waiting.since = None;
        let outcome = outcome.unwrap_or_else(|_| {
            members.abandon(&connection);
            Err(Error::Broken(format!("no answer within {limit:?}")))
        });
        outcome.inspect_err(|error| self.blame(&connection, error))
    }

    /// Returns the token for the next attempt, authenticating first if necessary.
    async fn token(&self) -> Result<Option<HeaderValue>> {
        let config = &self.shared.config;
        let Some(user) = config.user.as_ref().filter(|_| config.token.is_none()) else {
            return Ok(config.token.clone());
        };
        let mut known = self.shared.token.lock().await;
        if let Some(token) = &*known {
            return Ok(token.clone());
        }
        let request = AuthenticateRequest {
            name: user.name.clone().into(),
            password: user.password.clone().into(),
        };
        let login = (AuthenticateRequest::PATH, &request.encode_to_vec().into());
        let token = match self
            .attempt(login, RetryPolicy::of(login.0, login.1), Flow::Unary, None)
            .await
        {
            Ok((_, response)) => {
                let token = decode::<AuthenticateResponse>(response)?.token;
                Some(HeaderValue::from_maybe_shared(token).map_err(Error::malformed)?)
            }
            Err(error) if error.says(NO_AUTH) => None,
            Err(error @ Error::Status { .. }) if !retry::is_of_member(&error) => {
                return Err(Error::Login(error.to_string()));
            }
            Err(error) => return Err(error),
        };
        Ok(known.insert(token).clone())
    }
}
