//! Calls to a cluster: logs in, chooses a member, fails over to another one, and retries what is safe to retry.
//!
//! Invariant: while a member can serve a call, the call does not fail because another one cannot, unless that one may have
//! applied it.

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
    retry::{self, Backoff, OLD_REVISION, OLD_TOKEN, RetryPolicy},
};

const TOKEN: HeaderName = HeaderName::from_static("token");
/// A member without a leader refuses a call with this header, and ends its stream.
pub(crate) const HAS_LEADER: (HeaderName, HeaderValue) = (
    HeaderName::from_static("hasleader"),
    HeaderValue::from_static("true"),
);
/// A member is left if a caller gives up after it has been silent for this long.
const SILENCE_MIN: Duration = Duration::from_secs(1);
/// Time for which [`Client::wait_out`] repeats a call. It is enough for several elections.
const LEADER_CHANGE_MAX: Duration = Duration::from_secs(30);
/// Time to wait for a refusal after the head of a stream that may stay quiet. Go's server sends the two together.
const REFUSAL_WAIT: Duration = Duration::from_millis(500);
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

/// A client of one cluster. Clones share the connection and the login.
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
/// # Cancelling
/// Every call may be dropped at any time, as by `timeout` or `select!`. A write that is dropped may still be applied.
/// A call that can leave more behind says so.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    pub(crate) timeout: Duration,
    retry_timeout: Duration,
    /// Time after which a member that has not answered is left.
    pub(crate) attempt_timeout: Duration,
    pub(crate) metadata: HeaderMap,
    namespace: Namespace,
}

/// Leaves out the password, the token and the headers.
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
    /// Locked during a login. `Some(None)` while authentication is off.
    token: Mutex<Option<Option<HeaderValue>>>,
}

/// An attempt that waits for a member. Pings take far longer to find a member that hangs than callers wait.
struct PendingAttempt<'a> {
    members: &'a Members,
    connection: &'a Arc<Connection>,
    /// When the attempt began, and [`Connection::heard`] at that time. `None` once the attempt has a result.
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

/// What an attempt sends and waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flow {
    /// One request, and the whole response.
    Unary,
    /// One request, and the first bytes of the response.
    Stream,
    /// The first request, and the first bytes of the response.
    Duplex,
    /// The first renewal and its response. The stream stays open.
    KeepAlive,
}

impl Client {
    /// Creates a client. It connects with the first call, which needs a tokio runtime.
    ///
    /// # Errors
    /// `Endpoint` if one is invalid, or there is none.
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

    /// A client with the same settings for other endpoints, such as one member. It has a connection of its own.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn with_endpoints(&self, endpoints: &[String]) -> Result<Client> {
        let mut config = self.shared.config.clone();
        config.endpoints = endpoints.to_vec();
        Ok(Client {
            shared: Client::new(config)?.shared,
            ..self.clone()
        })
    }

    /// A clone whose calls may take this long, with all their attempts.
    pub fn with_timeout(&self, timeout: Duration) -> Client {
        Client {
            timeout,
            ..self.clone()
        }
    }

    /// A clone that begins no further attempt after this time. With a long timeout, it waits for a member that works on
    /// its call, but not for one that is down.
    #[doc(alias = "retry_timeout")]
    pub fn with_patience(&self, retry_timeout: Duration) -> Client {
        Client {
            retry_timeout,
            ..self.clone()
        }
    }

    /// A clone that sends these headers with each call.
    pub fn with_metadata(&self, metadata: HeaderMap) -> Client {
        Client {
            metadata,
            ..self.clone()
        }
    }

    /// A clone that sees only the keys with this prefix, and sees them without it. That holds for all requests, watches,
    /// locks and elections, but not for the key ranges of roles. An unknown method is refused. Namespaces nest.
    pub fn with_namespace(&self, prefix: impl AsRef<[u8]>) -> Client {
        Client {
            namespace: Namespace([&self.namespace.0, prefix.as_ref()].concat().into()),
            ..self.clone()
        }
    }

    /// Replaces the endpoints of this client and its clones. Returns whether they differ from the earlier ones.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn set_endpoints(&self, endpoints: &[String]) -> Result<bool> {
        self.shared.members.replace(endpoints, &self.shared.config)
    }

    /// Sends any request of [`pb`](crate::pb) that has a single response.
    ///
    /// # Errors
    /// `Status` with the cluster's refusal. After `Broken`, `Timeout` or the code `Unavailable`, a write may have been
    /// applied.
    pub async fn call<R: Method>(&self, request: R) -> Result<R::Response> {
        decode(
            self.call_encoded(R::PATH, request.encode_to_vec().into())
                .await?,
        )
    }

    /// As [`call`](Self::call), for encoded messages and any gRPC path.
    ///
    /// # Errors
    /// The same.
    pub async fn call_encoded(&self, path: &str, request: Bytes) -> Result<Bytes> {
        Ok(self.exchange(path, request, Flow::Unary).await?.1)
    }

    /// Sends a request that has a stream of responses, such as that for a snapshot. The timeout ends when a member has
    /// accepted it: at its first response, or at the head of a stream that may stay quiet.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn stream(&self, path: &str, request: Bytes) -> Result<Responses> {
        Ok(self
            .exchange(path, request, Flow::Stream)
            .await?
            .0
            .responses)
    }

    /// As [`stream`](Self::stream), for a call with further requests.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn duplex(&self, path: &str, first: Bytes) -> Result<Call> {
        Ok(self.exchange(path, first, Flow::Duplex).await?.0)
    }

    /// Repeats an idempotent call after transient errors, because a leader change can lose its proposal. It gives up if no
    /// member can be reached, so that a wrong endpoint or certificate shows as soon as with any other call.
    pub(crate) async fn wait_out<T, F>(&self, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (begun, mut backoff) = (Instant::now(), Backoff::new());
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

    /// Sends further calls to another member.
    pub(crate) fn leave(&self, connection: &Arc<Connection>) {
        self.shared.members.leave(connection);
    }

    /// Sends further calls to another member, if the one of this connection is to blame for the error.
    pub(crate) fn blame(&self, connection: &Arc<Connection>, error: &Error) {
        let has_answered = matches!(error, Error::Status { .. });
        if retry::is_of_member(error) && (self.has_other_members() || !has_answered) {
            self.leave(connection);
        }
    }

    /// Whether the error asks for a new login, and there is a user for that. The next call then logs in.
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
        let (request, mut last) = (self.namespace.request(path, request)?, None);
        // Boxed, because the space for it would be part of every caller's future.
        let attempts = Box::pin(self.attempts(path, request, flow, &mut last));
        match timeout(self.timeout, attempts).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) | Err(_) => Err(Error::Timeout(last.map(Box::new))),
        }
    }

    /// Returns `None` when the time for retries is over.
    async fn attempts(
        &self,
        path: &str,
        request: Bytes,
        flow: Flow,
        last: &mut Option<Error>,
    ) -> Option<Result<(Call, Bytes)>> {
        let (begun, mut backoff) = (Instant::now(), Backoff::new());
        let (mut policy, mut has_new_token) = (RetryPolicy::of(path, &request), false);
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
                // Without a token, a certificate names the user. The next attempt has the new revision.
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
            // If no member has a leader, the last attempt may as well wait for one.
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
        // A lone member may as well wait for its leader. So may a stream, which would end at each long election.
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
            // Go's gRPC proxy cancels a stream of renewals as soon as its requests have ended.
            let is_renewal = path == LeaseKeepAliveRequest::PATH;
            let first = (&request[..], flow != Flow::Duplex && !is_renewal);
            let mut call = Call::begin(slot, config, (path, headers), first).await?;
            call.set_namespace(&self.namespace, path);
            if matches!(flow, Flow::Stream | Flow::Duplex) {
                let begun = call.responses.begun();
                if flow == Flow::Duplex || path.ends_with("Election/Observe") {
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
                // Go's server counts a cancelled stream as a failure, so the end is awaited.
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

    /// The token for the next attempt. Logs in if there is none.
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
