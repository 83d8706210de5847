//! Calls to a cluster, for the commands of `etcdctl`.
//!
//! Invariant: while a member can be reached, a call that only reads does not fail because another one has ended.

use std::{mem, time::Duration};

use bytes::Bytes;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AuthenticateRequest, TxnRequest, TxnResponse, WatchCreateRequest, WatchProgressRequest,
        WatchRequest, WatchResponse, watch_request::RequestUnion,
    },
};
use node_client::{CallError, ClientOptions, GrpcClient, decode};
use prost::Message;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};
use tonic::Streaming;
use transport_http::net::PeerUrl;

use super::client::{ClientError, Connection};

/// Time between two attempts.
const PAUSE: Duration = Duration::from_millis(100);
/// Calls that may be repeated although a member may have served them: they change nothing.
const READS: [&str; 10] = [
    "KV/Range",
    "Cluster/MemberList",
    "Maintenance/Status",
    "Maintenance/HashKV",
    "Lease/LeaseTimeToLive",
    "Lease/LeaseLeases",
    "Lease/LeaseKeepAlive",
    "Auth/UserGet",
    "Auth/RoleGet",
    "Auth/AuthStatus",
];
/// The error for a call that was under way while users or roles were changed.
const OLD_REVISION: &str = "etcdserver: revision of auth store is old";
/// Errors after which the user has to log in again.
const OLD_TOKEN: [&str; 3] = [
    "etcdserver: invalid auth token",
    OLD_REVISION,
    "etcdserver: user name is empty",
];
const NO_AUTH: &str = "etcdserver: authentication is not enabled";

/// What a connection needs.
#[derive(Clone)]
struct Options {
    client: ClientOptions,
    /// The members, of which there is at least one.
    endpoints: Vec<PeerUrl>,
    user: Option<AuthenticateRequest>,
    /// Longest time for one call with all its attempts.
    limit: Duration,
    /// Largest request and largest response, in bytes.
    bytes_max: (usize, usize),
}

/// Calls members in turn. One connection is open at a time.
pub(crate) struct Cluster {
    options: Options,
    /// Index of the member to which the next connection goes.
    next: usize,
    open: Option<GrpcClient>,
    /// Why the last attempt failed.
    failed: Option<CallError>,
}

impl Cluster {
    /// All endpoints of the command line, without a user. Connects with the first call. `limit` is the longest time for
    /// a call, unless the command line has one.
    ///
    /// # Errors
    /// `Url` if an endpoint is invalid.
    pub(crate) fn new(connection: &Connection, limit: Duration) -> Result<Cluster, ClientError> {
        let limit = connection.limit().unwrap_or(limit);
        Ok(Cluster::with(Options {
            client: connection.options(limit),
            endpoints: connection.endpoints()?,
            user: None,
            limit,
            bytes_max: connection.bytes_max(),
        }))
    }

    fn with(options: Options) -> Cluster {
        Cluster {
            options,
            next: 0,
            open: None,
            failed: None,
        }
    }

    /// Sets the user of the connections.
    pub(crate) fn log_in(&mut self, user: Option<AuthenticateRequest>) {
        self.options.user = user;
    }

    /// The same cluster with a connection of its own.
    pub(crate) fn again(&self) -> Cluster {
        Cluster::with(self.options.clone())
    }

    /// Only this member.
    pub(crate) fn member(&self, endpoint: PeerUrl) -> Cluster {
        Cluster::with(Options {
            endpoints: vec![endpoint],
            ..self.options.clone()
        })
    }

    /// A client for each of these URLs, with the options of the connection.
    ///
    /// # Errors
    /// `Url` if one is invalid.
    pub(crate) fn members(
        &self,
        connection: &Connection,
        urls: Vec<String>,
    ) -> Result<Vec<(String, Cluster)>, ClientError> {
        let members = urls.into_iter().map(|url| {
            let member = self.member(connection.endpoint(&url)?);
            Ok((url, member))
        });
        members.collect()
    }

    /// Sends a request, to the next member if one cannot be reached.
    pub(crate) async fn call<R: Method>(&mut self, request: R) -> Result<R::Response, ClientError> {
        let is_read = READS.iter().any(|read| R::PATH.ends_with(read));
        let response = self.call_encoded(R::PATH, request.encode_to_vec().into(), is_read);
        Ok(decode(response.await?)?)
    }

    /// Sends a transaction that changes nothing. Like other reads, it is repeated if its member ends.
    pub(crate) async fn read(&mut self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let response = self.call_encoded(TxnRequest::PATH, request.encode_to_vec().into(), true);
        Ok(decode(response.await?)?)
    }

    async fn call_encoded(
        &mut self,
        path: &'static str,
        request: Bytes,
        is_read: bool,
    ) -> Result<Bytes, ClientError> {
        let done = timeout(self.options.limit, self.attempts(path, request, is_read)).await;
        done.unwrap_or_else(|_| Err(ClientError::Late(self.failed.take())))
    }

    async fn attempts(
        &mut self,
        path: &'static str,
        request: Bytes,
        is_read: bool,
    ) -> Result<Bytes, ClientError> {
        let mut has_new_token = false;
        loop {
            let member = self.connection().await?;
            let error = match member.unary_encoded(path, request.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            match &error {
                CallError::Refused(text)
                    if self.options.user.is_some() && OLD_TOKEN.contains(&&**text) =>
                {
                    if mem::replace(&mut has_new_token, true) {
                        return Err(error.into());
                    }
                }
                // A certificate names the user, so there is no token to renew. The next attempt uses the new revision.
                CallError::Refused(text)
                    if text == OLD_REVISION && self.options.client.token.is_none() => {}
                CallError::Unavailable(_) | CallError::Broken(_) if is_read => {}
                _ => return Err(error.into()),
            }
            self.open = None;
            self.failed = Some(error);
            sleep(PAUSE).await;
        }
    }

    /// The open connection, or one to the next member that answers.
    async fn connection(&mut self) -> Result<&mut GrpcClient, ClientError> {
        let open = match self.open.take() {
            Some(open) => open,
            None => self.connect().await?,
        };
        Ok(self.open.insert(open))
    }

    async fn connect(&mut self) -> Result<GrpcClient, ClientError> {
        let options = &mut self.options;
        loop {
            let url = &options.endpoints[self.next];
            let error = match GrpcClient::connect(options.client.clone(), url, options.user.clone())
                .await
            {
                Ok(mut open) => {
                    open.limit_messages(options.bytes_max);
                    return Ok(open);
                }
                Err(error) => error,
            };
            match error {
                CallError::Refused(text) if text == NO_AUTH => options.user = None,
                CallError::Refused(text) => return Err(ClientError::Login(text)),
                CallError::Tls(_) => return Err(error.into()),
                _ => {
                    self.failed = Some(error);
                    self.next = (self.next + 1) % options.endpoints.len();
                    if self.next == 0 {
                        sleep(PAUSE).await;
                    }
                }
            }
        }
    }

    /// Begins a watch. It has a connection of its own.
    pub(crate) fn watch(&self, request: WatchCreateRequest) -> Watch {
        Watch {
            cluster: self.again(),
            request,
            open: None,
        }
    }
}

/// The events of a range, also after the end of the member that sent them.
pub(crate) struct Watch {
    cluster: Cluster,
    /// Begins with the first revision that has not arrived.
    request: WatchCreateRequest,
    open: Option<(mpsc::Sender<WatchRequest>, Streaming<WatchResponse>)>,
}

impl Watch {
    /// The next events, a progress report, or the end of the watch (`canceled`). Can be dropped at any time.
    pub(crate) async fn next(&mut self) -> Result<WatchResponse, ClientError> {
        loop {
            let received = match &mut self.open {
                Some((_, responses)) => responses.message().await.map_err(CallError::from),
                None => {
                    self.begin().await?;
                    continue;
                }
            };
            let response = match received {
                Ok(Some(response)) => response,
                Err(CallError::Refused(text)) => return Err(CallError::Refused(text).into()),
                // The connection has ended.
                Ok(None) | Err(_) => {
                    (self.open, self.cluster.open) = (None, None);
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let revision = response.header.map_or(0, |header| header.revision);
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            match last {
                Some(last) => self.request.start_revision = last.mod_revision + 1,
                // Only the first one counts for a watch that begins in the past.
                None if response.created && self.request.start_revision > 0 => {}
                None => self.request.start_revision = revision + 1,
            }
            if !response.created || response.canceled {
                return Ok(response);
            }
        }
    }

    async fn begin(&mut self) -> Result<(), ClientError> {
        let (requests, to_send) = mpsc::channel(1);
        let create = RequestUnion::CreateRequest(self.request.clone());
        let create = tokio_stream::iter([WatchRequest {
            request_union: Some(create),
        }]);
        let to_send = create.chain(ReceiverStream::new(to_send));
        let member = self.cluster.connection().await?;
        match member.start(WatchRequest::PATH, to_send).await {
            Ok(responses) => self.open = Some((requests, responses)),
            Err(error @ CallError::Refused(_)) => return Err(error.into()),
            Err(_) => {
                self.cluster.open = None;
                sleep(PAUSE).await;
            }
        }
        Ok(())
    }

    /// Asks for a progress report. Does nothing if one is asked for already.
    pub(crate) fn report_progress(&self) {
        if let Some((requests, _)) = &self.open {
            let report = RequestUnion::ProgressRequest(WatchProgressRequest {});
            // The connection may have ended, too.
            let _ = requests.try_send(WatchRequest {
                request_union: Some(report),
            });
        }
    }
}
