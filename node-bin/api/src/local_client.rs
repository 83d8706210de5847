//! An in-process client, which calls an embedded member without a socket (etcd: server/etcdserver/api/v3client).
//!
//! Each request runs as one of the member's tasks and goes through [`Services::call`], just like a request from the
//! network.
//!
//! Invariant: stopping the member waits for these tasks to finish, and a client never keeps any part of a stopped
//! member alive.

use std::{
    future::poll_fn,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use http::HeaderValue;
use kvstore::pb::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, CompactionRequest, CompactionResponse,
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListRequest, MemberListResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
    TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest, WatchResponse,
    watch_request::RequestUnion,
};
use node_admission::offload;
use node_grpc::{
    client_context::ClientContext,
    error::ServerError,
    frames::{self, RequestMessages},
    rpc::Reply,
    services::Services,
    stream::Next,
};
use node_member_core::server::RunningMember;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// Maximum number of unread responses per stream. When it is reached, the member waits for the reader.
const MAX_UNREAD_RESPONSES: usize = 16;

/// The responses of a streaming RPC. Dropping the stream cancels the RPC.
pub type ResponseStream<A> = BoxStream<'static, Result<A, ServerError>>;

/// A client for a member in the same process. It is cheap to clone.
///
/// Requests, responses, validation, limits, errors and metrics are the same as for the gRPC API. To cancel a request,
/// drop its future; a write may still be applied. Once the member shuts down, requests fail with
/// [`ServerError::Stopped`].
///
/// If auth is enabled, requests must be authenticated, as with etcd's `v3client`: running in the same process grants no
/// permissions. Use [`log_in`](Self::log_in) to get an authenticated client.
#[derive(Clone)]
pub struct LocalClient {
    services: Weak<Services<RunningMember>>,
    tasks: TaskTracker,
    stop: CancellationToken,
    token: Option<HeaderValue>,
}

impl LocalClient {
    /// Creates an unauthenticated client. To shut down, the caller must cancel `stop` before it waits for `tasks`.
    pub fn new(
        services: &Arc<Services<RunningMember>>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> LocalClient {
        LocalClient {
            services: Arc::downgrade(services),
            tasks,
            stop,
            token: None,
        }
    }

    /// Authenticates with a password and returns a client that acts as this user.
    ///
    /// The token expires if it is not used for `--auth-token-ttl`. Requests then fail with `InvalidAuthToken`, and you
    /// need to log in again.
    pub async fn log_in(&self, name: &str, password: &str) -> Result<LocalClient, ServerError> {
        let request = AuthenticateRequest {
            name: name.to_owned().into(),
            password: password.to_owned().into(),
        };
        let response: AuthenticateResponse = self
            .call("/etcdserverpb.Auth/Authenticate", request)
            .await?;
        let token = HeaderValue::from_maybe_shared(response.token)
            .map_err(|error| ServerError::Other(error.to_string()))?;
        Ok(LocalClient {
            token: Some(token),
            ..self.clone()
        })
    }

    /// Puts a key.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse, ServerError> {
        self.call("/etcdserverpb.KV/Put", request).await
    }

    /// Reads keys. The read is linearizable unless the request is `serializable`.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, ServerError> {
        self.call("/etcdserverpb.KV/Range", request).await
    }

    /// Deletes keys.
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ServerError> {
        self.call("/etcdserverpb.KV/DeleteRange", request).await
    }

    /// Runs a transaction, which evaluates comparisons and then executes one of two lists of operations.
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ServerError> {
        self.call("/etcdserverpb.KV/Txn", request).await
    }

    /// Discards the history before a revision.
    pub async fn compact(
        &self,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, ServerError> {
        self.call("/etcdserverpb.KV/Compact", request).await
    }

    /// Grants a lease.
    pub async fn lease_grant(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, ServerError> {
        self.call("/etcdserverpb.Lease/LeaseGrant", request).await
    }

    /// Revokes a lease and deletes its keys.
    pub async fn lease_revoke(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, ServerError> {
        self.call("/etcdserverpb.Lease/LeaseRevoke", request).await
    }

    /// Renews a lease once. The `ttl` of the response is 0 if the lease does not exist.
    pub async fn lease_keep_alive(
        &self,
        request: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, ServerError> {
        let responses: ResponseStream<LeaseKeepAliveResponse> =
            self.stream("/etcdserverpb.Lease/LeaseKeepAlive", request);
        // A single request produces a single response.
        let responses: Vec<_> = responses.try_collect().await?;
        responses.into_iter().next().ok_or(ServerError::Stopped)
    }

    /// Returns a lease's remaining TTL.
    pub async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, ServerError> {
        self.call("/etcdserverpb.Lease/LeaseTimeToLive", request)
            .await
    }

    /// Lists the members of the cluster.
    pub async fn member_list(
        &self,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, ServerError> {
        self.call("/etcdserverpb.Cluster/MemberList", request).await
    }

    /// Returns this member's status, including the leader's ID.
    pub async fn status(&self) -> Result<StatusResponse, ServerError> {
        let request = StatusRequest::default();
        self.call("/etcdserverpb.Maintenance/Status", request).await
    }

    /// Watches keys. The stream yields every event after this call, or from `start_revision` onwards if that is set.
    ///
    /// If the member cancels the watch, for example because `start_revision` has been compacted, the last response is
    /// marked `canceled` and gives the reason.
    ///
    /// # Errors
    /// Fails with the member's reason if it rejects the watch.
    pub async fn watch(
        &self,
        request: WatchCreateRequest,
    ) -> Result<ResponseStream<WatchResponse>, ServerError> {
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(request)),
        };
        let mut responses: ResponseStream<WatchResponse> =
            self.stream("/etcdserverpb.Watch/Watch", request);
        // The first response says whether the watch was created.
        let first = responses.next().await.ok_or(ServerError::Stopped)??;
        if first.canceled {
            let reason = String::from_utf8_lossy(first.cancel_reason.as_ref());
            return Err(ServerError::Other(reason.into_owned()));
        }
        Ok(responses)
    }

    /// Calls any unary method. `path` is its gRPC path, such as `/etcdserverpb.Auth/UserAdd`.
    pub async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, ServerError>
    where
        Q: Message,
        A: Message + Default,
    {
        let requests = RequestMessages::Read(request.encode_to_vec().into());
        let task = self.tasks.spawn(self.clone().serve(path, requests));
        match offload::joined(task).await?? {
            Reply::One(mut response) => {
                decode_first(&mut response).ok_or_else(|| wrong_rpc_type_error(path))?
            }
            Reply::Stream(_) => Err(wrong_rpc_type_error(path)),
        }
    }

    /// Calls any method that has a stream of responses, such as `/etcdserverpb.Maintenance/Snapshot`.
    pub fn stream<Q, A>(&self, path: &'static str, request: Q) -> ResponseStream<A>
    where
        Q: Message,
        A: Message + Default + 'static,
    {
        let request = stream::iter([Ok(request.encode_to_vec().into())]);
        let requests = RequestMessages::Messages(request.boxed());
        let (sender, responses) = mpsc::channel(MAX_UNREAD_RESPONSES);
        let client = self.clone();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let forward_future = async {
                if let Err(error) = client.forward(path, requests, &sender).await {
                    // Fails if the stream has been dropped.
                    let _ = sender.send(Err(error)).await;
                }
            };
            tokio::select! {
                // Poll the forwarder first, so that the reader gets the final error if the channel has room for it.
                biased;
                () = forward_future => {}
                () = sender.closed() => {}
                () = stop.cancelled() => {}
            }
        });
        ReceiverStream::new(responses).boxed()
    }

    async fn serve(
        self,
        path: &'static str,
        mut requests: RequestMessages,
    ) -> Result<Reply, ServerError> {
        // Shutdown cancels `stop` before it waits for the tasks. If `stop` is not canceled yet, shutdown is therefore
        // certain to wait for this task.
        if self.stop.is_cancelled() {
            return Err(ServerError::Stopped);
        }
        let services = self.services.upgrade().ok_or(ServerError::Stopped)?;
        let mut client_context = ClientContext::local(self.token);
        services
            .call(path, &mut client_context, &mut requests)
            .await
    }

    /// Forwards the responses of a streaming RPC to the reader.
    async fn forward<A: Message + Default>(
        self,
        path: &'static str,
        requests: RequestMessages,
        sender: &mpsc::Sender<Result<A, ServerError>>,
    ) -> Result<(), ServerError> {
        let Reply::Stream(mut reply) = self.serve(path, requests).await? else {
            return Err(wrong_rpc_type_error(path));
        };
        loop {
            match poll_fn(|cx| reply.poll_next(cx)).await {
                Next::Messages(mut frames) => {
                    while let Some(response) = decode_first(&mut frames) {
                        if sender.send(response).await.is_err() {
                            return Ok(());
                        }
                    }
                }
                Next::End(outcome) => return outcome,
            }
        }
    }
}

/// Removes the first response from `frames` and decodes it.
fn decode_first<A: Message + Default>(frames: &mut Bytes) -> Option<Result<A, ServerError>> {
    frames::split_first(frames).map(frames::decode)
}

/// The error for calling a unary method as a streaming one, or vice versa.
fn wrong_rpc_type_error(path: &str) -> ServerError {
    ServerError::Other(format!(
        "{path} has the other kind of response: one, or a stream"
    ))
}
