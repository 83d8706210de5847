//! The request pipeline common to all RPCs: read and decode the request, record and check it, run the handler, and
//! encode the response.
//!
//! The steps run in the same order as in etcd (etcd: v3rpc/grpc.go, v3rpc/interceptor.go). Requests and responses are
//! protobuf messages, so the JSON gateway can use this module too.
//!
//! Invariant: an RPC that fails a check still appears in the metrics and logs like any other RPC.

use std::{
    any::{Any, TypeId},
    pin::pin,
    sync::Arc,
};

use bytes::Bytes;
use kvstore::pb::{
    etcdserverpb::{MemberListRequest, RangeRequest, TxnRequest, request_op},
    method_table::{AtLearner, Effect, Traffic, WhenBehind},
};
use node_member_core::backend::ServerBackend;
use prost::Message;
use tokio::time::Instant;

use super::{
    check,
    chunked::{IntoMaybeChunked, MaybeChunked},
    client_context::ClientContext,
    error::{Result, ServerError},
    frames::{self, PREFIX_BYTES, RequestMessages},
    long_work::UnaryResponse,
    metrics::MethodMetrics,
    record::Record,
    services::{Rpc, Services},
    stream::{ReplyStream, Responses},
};

/// The result of a successful RPC. Messages include their gRPC prefix ([`PREFIX_BYTES`]).
pub enum Reply {
    /// The response to a unary RPC.
    One(Bytes),
    /// The responses to a streaming RPC, followed by its final status.
    Stream(Box<ReplyStream>),
}

impl<B: ServerBackend> Rpc<'_, B> {
    /// Handles a unary RPC.
    pub(super) async fn unary<Q, A, F>(
        &self,
        method: &Arc<MethodMetrics>,
        requests: &mut RequestMessages,
        service: impl FnOnce(Q) -> F,
    ) -> Result<MaybeChunked<Reply>>
    where
        Q: Message + Default + 'static,
        A: IntoMaybeChunked,
        F: Future<Output = Result<A>>,
    {
        let services = self.services;
        let client = self.client;
        let message = requests.only().await?;
        let mut counted_request = self.count(method, message.len());
        if TypeId::of::<Q>() == TypeId::of::<TxnRequest>() {
            check::encoded_txn(&message, services.options.txn_ops_max)?;
        }
        let request: Q = frames::decode(message.clone())?;
        counted_request.record_request(&request);
        let record = Record::start(method, client.remote(), services.options.slow);
        let mut record = record.with_span(client.span());
        record.received(message, &request);
        let handle_request = async {
            services.admit(method, client, &request)?;
            let handler = pin!(service(request));
            let response = match client.deadline().map(|deadline| (Instant::now(), deadline)) {
                None => handler.await?,
                // Check for an expired deadline explicitly, because timers are so coarse that the handler would finish
                // before the timer fired.
                Some((now, deadline)) if deadline <= now => {
                    return Err(ServerError::DeadlineExceeded);
                }
                Some((now, deadline)) => {
                    let with_deadline = self.backend.deadlines().wait(now, deadline, handler);
                    with_deadline.await.ok_or(ServerError::DeadlineExceeded)??
                }
            };
            let response = match response.into_maybe_chunked() {
                MaybeChunked::Complete(response) => response,
                MaybeChunked::Chunked(chunks) => {
                    let length = chunks.length();
                    let summary = chunks.summary();
                    return Ok((MaybeChunked::Chunked(chunks), length, summary));
                }
            };
            let summary = response.summary();
            let message = if response.is_large() {
                // The response is also dropped on the offload thread, because freeing it takes as long as encoding it.
                let encode_task = self.backend.offload().compute(move || response.encode());
                Box::pin(encode_task).await?
            } else {
                response.encode()
            };
            let length = message.len() - PREFIX_BYTES;
            Ok((MaybeChunked::Complete(Reply::One(message)), length, summary))
        };
        match handle_request.await {
            // As in etcd, the recorded duration excludes the time that the client takes to read the response.
            Ok((reply, length, summary)) => {
                counted_request.record_unary_success::<Q>(length);
                record.succeeded(length, summary);
                Ok(reply)
            }
            Err(error) => {
                counted_request.record_failure(&error);
                record.failed(&error);
                Err(error)
            }
        }
    }

    /// Counts a stream failure. `direction` is `send` or `receive`. As in etcd, cancellation by the client is not a
    /// failure.
    pub(super) fn count_stream_failure<T>(
        &self,
        direction: &'static str,
        api: &'static str,
        outcome: Result<T>,
    ) -> Result<T> {
        outcome.inspect_err(|error| {
            if *error != ServerError::Canceled {
                self.services.server_metrics.stream_failed(direction, api);
            }
        })
    }

    /// Runs an RPC that waits for changes to the store. The RPC fails if the member is already behind the cluster, or
    /// falls behind while the RPC is waiting.
    pub(super) async fn run_unless_behind<A>(
        &self,
        policy: WhenBehind,
        rpc: impl Future<Output = Result<A>>,
    ) -> Result<A> {
        let interruptions = &self.services.interruptions;
        if let Some(error) = interruptions.rejection(policy) {
            return Err(error);
        }
        // During shutdown, RPCs in progress are allowed to finish.
        let interrupted = interruptions.interrupted(policy);
        let fell_behind =
            async { Some(interrupted.await).filter(|error| *error != ServerError::Stopped) };
        tokio::select! {
            biased;
            outcome = rpc => outcome,
            Some(error) = fell_behind => Err(error),
        }
    }
}

impl<B: ServerBackend> Services<B> {
    /// Handles an RPC that has a stream of responses.
    pub fn stream<A, F>(
        &self,
        method: &Arc<MethodMetrics>,
        client: ClientContext,
        serve: impl FnOnce(ClientContext, Responses<A>) -> F,
    ) -> Result<Reply>
    where
        A: Message,
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let record = Record::start(method, client.remote(), self.options.slow);
        let mut record = record.with_span(client.span());
        let policy = method.properties.when_behind;
        let traffic = method.properties.traffic;
        let admission = self.admit(method, &client, &());
        if let Some(error) = admission
            .err()
            .or_else(|| self.interruptions.rejection(policy))
        {
            self.count_unread(method.path, client.remote());
            record.failed(&error);
            return Err(error);
        }
        let backend = Arc::clone(&self.backend);
        let election_timeout = self.options.election_timeout;
        let interrupted =
            self.interruptions
                .stream_interrupted(method, &client, backend, election_timeout);
        let account = (traffic == Traffic::Events).then(|| client.account().clone());
        let run = |responses| {
            let service = serve(client, responses);
            async move {
                tokio::select! {
                    biased;
                    outcome = service => outcome.map_err(|error| match error {
                        ServerError::TooManyRequests => crate::error::overloaded(traffic),
                        error => error,
                    }),
                    error = interrupted => Err(error),
                }
            }
        };
        let stream = ReplyStream::new(record, Arc::clone(method), run);
        if let Some(account) = account {
            stream.set_account(account);
        }
        Ok(Reply::Stream(Box::new(stream)))
    }

    /// Runs the checks that apply to every RPC. `request` is `()` for a streaming RPC.
    fn admit(
        &self,
        method: &MethodMetrics,
        client: &ClientContext,
        request: &dyn Any,
    ) -> Result<()> {
        let is_served_by_learners = || match method.properties.at_learner {
            AtLearner::Serves => true,
            AtLearner::Serializable => request.downcast_ref().is_some_and(is_serializable),
            AtLearner::Rejects => false,
        };
        if self.backend.is_learner() && !is_served_by_learners() {
            return Err(ServerError::NotSupportedForLearner);
        }
        let version = client.api_version()?;
        self.server_metrics.request(method.flow.kind(), version);
        if client.requires_leader() && !self.backend.has_or_expects_leader() {
            return Err(ServerError::NoLeader);
        }
        // A quorum can form before the member has found out whether it is the right one.
        if self.gate.is_local_only() && !is_local(method.properties.effect, request) {
            return Err(ServerError::NoLeader);
        }
        Ok(())
    }
}

fn is_serializable(range: &RangeRequest) -> bool {
    range.serializable
}

/// Whether a request is served without the other members.
fn is_local(effect: Effect, request: &dyn Any) -> bool {
    match effect {
        Effect::LocalRead | Effect::LocalWrite => true,
        Effect::Read | Effect::Write | Effect::OfAlarm => false,
        Effect::OfRange => request.downcast_ref().is_some_and(is_serializable),
        Effect::OfMemberList => request.downcast_ref().is_some_and(|member_list: &MemberListRequest| !member_list.linearizable),
        Effect::OfTxn => request.downcast_ref().is_some_and(|txn: &TxnRequest| {
            txn.success.iter().chain(&txn.failure).all(|op| {
                matches!(&op.request, Some(request_op::Request::RequestRange(it)) if it.serializable)
            })
        }),
    }
}
