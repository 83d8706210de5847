//! Admission control for writes. Each proposal waits for a permit, and holds it until Raft has finished with the
//! proposal.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::future::BoxFuture;
use kvstore::{Request, Response, auth::Identity};
use node_admission::in_flight::UNCOUNTED_PROPOSAL_BYTES;
use node_member_core::{backend::ServerBackend, error::ServerError, request::limits};
use prost::Message;
use tokio::{runtime::Handle, time::timeout};

use super::{
    error::Result,
    services::{Rpc, Services},
};

type ProposalResult = Result<Response>;

impl<'a, B: ServerBackend> Rpc<'a, B> {
    /// Waits for a proposal permit, then calls [`ServerBackend::propose_as`]. If the RPC is being traced, span
    /// events are recorded before and after the proposal.
    pub(crate) async fn propose_as(&self, user: Identity, request: Request) -> ProposalResult {
        let bytes = if self.client.always_counts_writes {
            payload_size(&request).max(UNCOUNTED_PROPOSAL_BYTES)
        } else {
            payload_size(&request)
        };
        let account = self.client.account();
        let permit = account.acquire_proposal_permit(bytes, limits::is_urgent(&request));
        let permit = permit
            .await
            .map_err(|error| self.diagnose_permit_error(error))?;
        let span = self.client.span();
        if let Some(span) = span {
            span.event("Send raft proposal");
        }
        let result = if permit.is_quiet() {
            self.backend.propose_as(user, request).await
        } else {
            let backend = Arc::clone(&self.services.backend);
            let proposal = async move {
                let result = backend.propose_as(user, request).await;
                if is_applied(&result) {
                    permit.applied();
                }
                result
            };
            PendingProposal(self.services, Some(Box::pin(proposal))).await
        };
        if let Some(span) = span
            && is_applied(&result)
        {
            span.event("Receive raft result");
        }
        result
    }

    /// Chooses the error for a proposal that never got a permit. If Raft is not making progress, the error says so, so
    /// that the client can try another member.
    fn diagnose_permit_error(&self, error: ServerError) -> ServerError {
        match self.backend.fault() {
            Some(fault) if fault != raft_node::Fault::Damaged => ServerError::from(fault),
            _ if self.backend.status().leader.is_none() => ServerError::Timeout,
            _ => error,
        }
    }
}

#[inline]
fn is_applied(result: &ProposalResult) -> bool {
    matches!(result, Ok(_) | Err(ServerError::Apply(_)))
}

/// Returns the encoded size of a request that carries keys and values, and 0 for any other request.
#[inline]
fn payload_size(request: &Request) -> usize {
    match request {
        Request::Put(put) => put.encoded_len(),
        Request::Txn(txn) => txn.encoded_len(),
        Request::DeleteRange(deletion) => deletion.encoded_len(),
        _ => 0,
    }
}

/// After an RPC is canceled, how often its pending proposal checks whether the member is holding proposals back from
/// Raft, as it does when there is no leader. The interval is shorter than an election.
const WITHDRAWAL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// A proposal that keeps running, and keeps its permit, after its RPC is canceled. If cancellation released the
/// permit, clients that give up early could fill Raft's queues.
///
/// This applies only to a proposal that Raft has accepted. While the member is holding proposals back from Raft, for
/// example because there is no leader, dropping this value withdraws the proposal.
struct PendingProposal<'a, B: ServerBackend>(
    &'a Services<B>,
    Option<BoxFuture<'static, ProposalResult>>,
);

impl<B: ServerBackend> Future for PendingProposal<'_, B> {
    type Output = ProposalResult;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<ProposalResult> {
        let Some(proposal) = &mut self.1 else {
            return Poll::Pending;
        };
        let result = ready!(proposal.as_mut().poll(cx));
        self.1 = None;
        Poll::Ready(result)
    }
}

impl<B: ServerBackend> Drop for PendingProposal<'_, B> {
    fn drop(&mut self) {
        if let Some(proposal) = self.1.take()
            && !self.0.backend.is_queuing_proposals()
            && let Ok(runtime) = Handle::try_current()
        {
            let backend = Arc::clone(&self.0.backend);
            let run_until_withheld = async move {
                let mut proposal = proposal;
                // Keep checking, because the leader may be lost just before Raft accepts the proposal.
                while timeout(WITHDRAWAL_CHECK_INTERVAL, &mut proposal)
                    .await
                    .is_err()
                    && !backend.is_queuing_proposals()
                {}
            };
            let task = self
                .0
                .stop
                .clone()
                .run_until_cancelled_owned(run_until_withheld);
            let mut tasks = self.0.cleanup_tasks.lock();
            while tasks.try_join_next().is_some() {}
            tasks.spawn_on(async { task.await.unwrap_or_default() }, &runtime);
        }
    }
}
