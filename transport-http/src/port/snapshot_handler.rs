//! Answers `POST /raft/snapshot`: stores the database and passes the message to raft.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, `snapshotHandler`.

use std::{sync::Arc, time::Instant};

use bytes::Bytes;
use http::{Request, Response};
use hyper::body::Incoming as HyperBody;
use transport_core::{
    MemberId,
    frame::snapshot::Envelope,
    handshake::{Headers, Verdict, check_post},
    raftpb::Message,
};

use super::{
    request_body::TimedBody,
    response_body::PeerBody,
    snapshot_receiver::{envelope, save},
};
use crate::{
    observe::metrics::{SnapshotMetrics, UNKNOWN_SNAPSHOT_SENDER},
    raft::{ProcessError, Raft},
    snapshot::traits::snapshot_index,
    transport::Transport,
};

impl<R: Raft> Transport<R> {
    /// Answers `POST /raft/snapshot`.
    pub(super) async fn serve_snapshot(
        &self,
        request: Request<HyperBody>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let shared = &self.0;
        let config = &shared.env.config;
        let checked = check_post(&shared.env.identity, request.method(), request.headers());
        let introduction = checked.inspect_err(|verdict| {
            shared.env.metrics.snapshot_refused();
            shared.env.refused(verdict, request.headers());
        })?;
        introduction
            .iter()
            .for_each(|introduction| self.introduce(introduction));
        let from = Headers::new(request.headers()).server_from();
        // The sender is silent while its disk pauses.
        let silence_max = config.limits.snapshot_chunk_timeout;
        let mut body = TimedBody::new(request.into_body(), &config.limits, silence_max);
        // The permit comes first, because the message may be long too.
        let Ok(_permit) = shared.snapshot_receives.try_acquire() else {
            shared.env.metrics.snapshot_refused();
            return Err(Verdict::SnapshotUnsaved {
                cause: "too many snapshots are being received".to_owned(),
            });
        };
        let receiving = async {
            let received = envelope(&mut body, config.limits.snapshot_envelope_bytes).await;
            let envelope = received.inspect_err(|_| {
                self.count_received_failure(from);
                shared.env.metrics.snapshot_refused();
            })?;
            self.receive_snapshot(envelope, &mut body).await
        };
        // If `receiving` is dropped, the writing task ends and deletes its file.
        tokio::select! {
            biased;
            () = shared.env.cancel.cancelled() => Err(refused(ProcessError::Stopped)),
            received = receiving => received.map(|()| self.delivered()),
        }
    }

    async fn receive_snapshot(
        &self,
        envelope: Envelope,
        body: &mut TimedBody,
    ) -> Result<(), Verdict> {
        let shared = &self.0;
        let Envelope {
            message,
            message_bytes,
            database,
        } = envelope;
        let sender = MemberId(message.from);
        let known = self.roster().context(sender).cloned();
        let label = match known {
            Some(_) => sender.to_string(),
            None => UNKNOWN_SNAPSHOT_SENDER.to_owned(),
        };
        let progress = ReceivedSnapshot::begin(shared.env.metrics.snapshot_receive(&label));
        let count = |bytes| known.iter().for_each(|known| known.count_received(bytes));
        count(message_bytes);
        self.admit_snapshot(&message)?;
        let bytes = self.save_snapshot(&message, database, body).await?;
        count(bytes);
        let deadline = shared.env.config.limits.snapshot_answer_timeout;
        self.process(message, deadline).await.map_err(refused)?;
        progress.succeed();
        Ok(())
    }

    /// Writes the database to the sink. Returns its size in bytes.
    async fn save_snapshot(
        &self,
        message: &Message,
        first: Vec<Bytes>,
        body: &mut TimedBody,
    ) -> Result<u64, Verdict> {
        let shared = &self.0;
        let local = shared.env.config.id;
        let sender = MemberId(message.from);
        let index = snapshot_index(message);
        tracing::info!(
            "local-member-id" = %local,
            "remote-snapshot-sender-id" = %sender,
            "incoming-snapshot-index" = index,
            "receiving database snapshot"
        );
        let sink = Arc::clone(&shared.env.config.snapshot_sink);
        let saved = save(&shared.env, sink, message, first.into_iter(), body).await;
        match &saved {
            Ok(bytes) => tracing::info!(
                "local-member-id" = %local,
                "remote-snapshot-sender-id" = %sender,
                "incoming-snapshot-index" = index,
                "incoming-snapshot-size-bytes" = bytes,
                "received and saved database snapshot"
            ),
            Err(verdict) => tracing::warn!(
                "local-member-id" = %local,
                "remote-snapshot-sender-id" = %sender,
                "incoming-snapshot-index" = index,
                error = %verdict.text(),
                "failed to save incoming database snapshot"
            ),
        }
        saved
    }

    /// Refuses a snapshot before its database is transferred if raft would refuse it anyway.
    fn admit_snapshot(&self, message: &Message) -> Result<(), Verdict> {
        let shared = &self.0;
        let (from, to) = (MemberId(message.from), MemberId(message.to));
        if to != shared.env.config.id {
            return Err(refused(ProcessError::NotForUs(to)));
        }
        if shared.owner.is_id_removed(from) {
            return Err(refused(ProcessError::Removed(from)));
        }
        Ok(())
    }
}

/// The answer if raft does not take the snapshot.
fn refused(error: ProcessError) -> Verdict {
    let cause = error.to_string();
    Verdict::SnapshotRefused { cause }
}

/// Counts a snapshot that is being received. It counts as failed unless [`succeed`](Self::succeed) is called, so that
/// an interrupted transfer is counted too.
struct ReceivedSnapshot {
    metrics: SnapshotMetrics,
    begun: Instant,
    succeeded: bool,
}

impl ReceivedSnapshot {
    fn begin(metrics: SnapshotMetrics) -> Self {
        metrics.inflights.increment(1.0);
        ReceivedSnapshot {
            metrics,
            begun: Instant::now(),
            succeeded: false,
        }
    }

    fn succeed(mut self) {
        self.succeeded = true;
    }
}

impl Drop for ReceivedSnapshot {
    fn drop(&mut self) {
        self.metrics.inflights.decrement(1.0);
        if self.succeeded {
            self.metrics.success.increment(1);
            self.metrics.seconds.record(self.begun.elapsed());
        } else {
            self.metrics.failures.increment(1);
        }
    }
}
