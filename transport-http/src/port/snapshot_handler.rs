//! Handles `POST /raft/snapshot` by storing the database and passing the message to Raft.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, `snapshotHandler`.

use std::{sync::Arc, time::Instant};

use http::{HeaderMap, Method, Request, Response};
use tokio::sync::OwnedSemaphorePermit;
use transport_core::{
    MemberId,
    frame::snapshot::Envelope,
    handshake::{Headers, Verdict, check_post},
    raftpb::Message,
};

use super::{
    request_body::TimedBody,
    response_body::PeerBody,
    snapshot_receiver::{
        ChunkReceiver, check_envelope, chunk_channel, decode_envelope, feed, save,
    },
};
use crate::{
    observe::{
        log_fields::message_type,
        metrics::{SnapshotMetrics, UNKNOWN_SNAPSHOT_SENDER},
        progress::Progress,
    },
    raft::{ProcessError, Raft},
    snapshot::{incoming::save_failed, traits::snapshot_index},
    transport::Transport,
};

impl<R: Raft> Transport<R> {
    /// Handles `POST /raft/snapshot` or, if a transfer ID is given, a request that belongs to that resumable transfer.
    pub(super) async fn serve_snapshot(
        &self,
        transfer_id: Option<u64>,
        request: Request<PeerBody>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let receiving = async {
            match transfer_id {
                Some(id) => self.serve_transfer(id, request).await,
                None => self.serve_single_request(request).await,
            }
        };
        tokio::select! {
            biased;
            () = self.0.env.cancel.cancelled() => Err(snapshot_rejection(ProcessError::Stopped)),
            result = receiving => result,
        }
    }

    /// Receives a snapshot in a single request. If the future is dropped, the writer task exits and deletes its file.
    async fn serve_single_request(
        &self,
        request: Request<PeerBody>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let from = self.check_sender(request.method(), request.headers())?;
        let mut body = self.snapshot_body(request);
        // Acquire the receive permit before reading the Raft message, because even the message may be large.
        let _permit = self.receive_permit()?;
        let mut envelope = self.read_envelope(from, &mut body).await?;
        let initial_chunks = std::mem::take(&mut envelope.database);
        if self.admit_snapshot(&envelope.message).is_ok() {
            self.0.transfers.preempt(envelope.message.term)?;
        }
        let (sender, receiver) = chunk_channel(self.0.env.cancel.clone());
        let feeding = async {
            feed(sender, initial_chunks, &mut body).await;
            std::future::pending().await
        };
        tokio::select! {
            result = self.receive_snapshot(envelope, None, receiver) => result?,
            never = feeding => never,
        }
        Ok(self.delivered_response())
    }

    /// Checks the head of a request, and returns its sender.
    pub(super) fn check_sender(
        &self,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Option<MemberId>, Verdict> {
        let env = &self.0.env;
        let sender_info = check_post(&env.identity, method, headers).inspect_err(|verdict| {
            env.metrics.snapshot_rejected();
            env.rejections.log_incompatible(verdict, headers);
        })?;
        sender_info
            .iter()
            .for_each(|sender_info| self.discover_remote(sender_info));
        Ok(Headers::new(headers).server_from())
    }

    pub(super) fn snapshot_body(&self, request: Request<PeerBody>) -> TimedBody {
        let limits = &self.0.env.config.limits;
        // A sender whose disk stalls sends nothing for a while, so use the snapshot chunk timeout rather than the
        // shorter read timeout.
        TimedBody::new(request.into_body(), limits, limits.snapshot_chunk_timeout)
    }

    pub(super) fn receive_permit(&self) -> Result<OwnedSemaphorePermit, Verdict> {
        let permit = Arc::clone(&self.0.snapshot_receives).try_acquire_owned();
        permit.map_err(|_| {
            self.0.env.metrics.snapshot_rejected();
            save_failed("too many snapshots are being received")
        })
    }

    pub(super) async fn read_envelope(
        &self,
        from: Option<MemberId>,
        body: &mut TimedBody,
    ) -> Result<Envelope, Verdict> {
        let env = &self.0.env;
        let received = decode_envelope(body, env.config.limits.snapshot_envelope_bytes).await;
        let kind = received
            .as_ref()
            .ok()
            .map(|envelope| message_type(&envelope.message));
        received.and_then(check_envelope).inspect_err(|verdict| {
            env.rejections.log_invalid_envelope(verdict, from, kind);
            self.count_received_failure(from);
            env.metrics.snapshot_rejected();
        })
    }

    /// Stores the database and then passes the message to Raft. `length` is the database size in bytes, if known.
    pub(super) async fn receive_snapshot(
        &self,
        envelope: Envelope,
        length: Option<u64>,
        chunks: ChunkReceiver,
    ) -> Result<(), Verdict> {
        let shared = &self.0;
        let Envelope {
            message,
            message_bytes,
            ..
        } = envelope;
        let sender = MemberId(message.from);
        let peer = self.peer_table().context(sender).cloned();
        let label = match peer {
            Some(_) => sender.to_string(),
            None => UNKNOWN_SNAPSHOT_SENDER.to_owned(),
        };
        let metrics_guard = ReceiveMetricsGuard::start(shared.env.metrics.snapshot_receive(&label));
        let count_received = |bytes| peer.iter().for_each(|peer| peer.count_received(bytes));
        count_received(message_bytes);
        self.admit_snapshot(&message)?;
        let progress = (shared.env.metrics).progress(sender, &label, "receive", length);
        let bytes = self.save_snapshot(&message, chunks, progress).await?;
        count_received(bytes);
        let time_limit = shared
            .env
            .config
            .limits
            .snapshot_response_timeout_for(bytes);
        self.process(message, time_limit)
            .await
            .map_err(snapshot_rejection)?;
        metrics_guard.succeed();
        Ok(())
    }

    /// Writes the database to the sink. Returns its size in bytes.
    async fn save_snapshot(
        &self,
        message: &Message,
        chunks: ChunkReceiver,
        progress: Progress,
    ) -> Result<u64, Verdict> {
        let shared = &self.0;
        let local_id = shared.env.config.id;
        let sender = MemberId(message.from);
        let index = snapshot_index(message);
        tracing::info!(
            "local-member-id" = %local_id,
            "remote-snapshot-sender-id" = %sender,
            "incoming-snapshot-index" = index,
            "receiving database snapshot"
        );
        let result = save(&shared.env, message, chunks, progress).await;
        match &result {
            Ok(bytes) => tracing::info!(
                "local-member-id" = %local_id,
                "remote-snapshot-sender-id" = %sender,
                "incoming-snapshot-index" = index,
                "incoming-snapshot-size-bytes" = bytes,
                "received and saved database snapshot"
            ),
            Err(verdict) => tracing::warn!(
                "local-member-id" = %local_id,
                "remote-snapshot-sender-id" = %sender,
                "incoming-snapshot-index" = index,
                error = %verdict.text(),
                "failed to save incoming database snapshot"
            ),
        }
        result
    }

    /// Rejects a snapshot before its database is transferred if Raft would reject it anyway.
    pub(super) fn admit_snapshot(&self, message: &Message) -> Result<(), Verdict> {
        let shared = &self.0;
        let from = MemberId(message.from);
        let to = MemberId(message.to);
        let error = if to != shared.env.config.id {
            ProcessError::NotForUs(to)
        } else if shared.raft_handle.is_id_removed(from) {
            ProcessError::Removed(from)
        } else {
            return Ok(());
        };
        shared.env.rejections.log_misdirected(&error);
        Err(snapshot_rejection(error))
    }
}

/// Builds the response for a snapshot that Raft rejects.
pub(super) fn snapshot_rejection(error: ProcessError) -> Verdict {
    let cause = error.to_string();
    Verdict::SnapshotRefused { cause }
}

/// A guard that records the metrics of an incoming snapshot. The snapshot counts as failed unless
/// [`succeed`](Self::succeed) is called, so that interrupted transfers are counted too.
struct ReceiveMetricsGuard {
    metrics: SnapshotMetrics,
    started_at: Instant,
    succeeded: bool,
}

impl ReceiveMetricsGuard {
    fn start(metrics: SnapshotMetrics) -> Self {
        metrics.inflights.increment(1.0);
        ReceiveMetricsGuard {
            metrics,
            started_at: Instant::now(),
            succeeded: false,
        }
    }

    fn succeed(mut self) {
        self.succeeded = true;
    }
}

impl Drop for ReceiveMetricsGuard {
    fn drop(&mut self) {
        self.metrics.inflights.decrement(1.0);
        if self.succeeded {
            self.metrics.success.increment(1);
            self.metrics.seconds.record(self.started_at.elapsed());
        } else {
            self.metrics.failures.increment(1);
        }
    }
}
