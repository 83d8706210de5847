//! Handles the requests of a resumable snapshot [transfer](crate::snapshot::transfer).
//!
//! A separate task writes the database and passes the message to Raft, so a request can safely be interrupted at any
//! point.

use std::{
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use http::{Method, Request, Response};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedSemaphorePermit, watch};
use transport_core::{
    MemberId,
    frame::{block::BlockDecoder, snapshot::Envelope},
    handshake::Verdict,
    raftpb::Message,
};

use super::{
    request_body::TimedBody,
    response_body::PeerBody,
    snapshot_handler::snapshot_rejection,
    snapshot_receiver::{chunk_channel, malformed},
};
use crate::{
    raft::Raft,
    snapshot::{
        compression,
        incoming::{Chunk, Transfer, save_failed},
        traits::snapshot_index,
        transfer::{self, ACCEPTS_TERMS, ACCEPTS_ZSTD, LENGTH, OFFSET},
    },
    transport::Transport,
};

/// Forwards a request's blocks to the writer task until the database is complete or the task exits.
async fn feed(
    transfer: &Transfer,
    offset: &mut u64,
    initial_chunks: Vec<Bytes>,
    body: &mut TimedBody,
) -> io::Result<()> {
    let mut decoder = BlockDecoder::new(*offset, transfer.length);
    initial_chunks
        .into_iter()
        .for_each(|chunk| decoder.feed(chunk));
    // If the writer task has exited, the loop ends without an error. The task's own result reports the cause.
    while let Ok(permit) = transfer.chunks.reserve().await {
        if let Some(block) = decoder.next_block().map_err(io::Error::other)? {
            *offset += block.length as u64;
            permit.send(Chunk::Block(block));
        } else if let Some(chunk) = body.chunk().await {
            decoder.feed(chunk?);
        } else if *offset == transfer.length {
            permit.send(Chunk::End);
            break;
        } else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

fn superseded() -> Verdict {
    save_failed("a newer request has taken over this snapshot transfer")
}

impl<R: Raft> Transport<R> {
    /// Handles a request under `/raft/transfer/`.
    pub(super) async fn serve_transfer(
        &self,
        id: u64,
        request: Request<PeerBody>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let existing = self.0.transfers.find(id);
        if request.method() == Method::GET {
            self.check_sender(&Method::POST, request.headers())?;
            return self.report_resume_offset(existing.as_deref()).await;
        }
        let from = self.check_sender(request.method(), request.headers())?;
        let length = transfer::numeric_header(request.headers(), &LENGTH);
        let length = length.ok_or_else(|| malformed("the length of the database is missing"))?;
        let mut body = self.snapshot_body(request);
        let (transfer, initial_chunks, resumed_message) = match existing {
            Some(existing) => {
                // The transfer already holds a permit, and allows one request at a time.
                let (_exclusive, takeover_token) = existing.take_over().await;
                let reading =
                    takeover_token.run_until_cancelled(self.read_envelope(from, &mut body));
                let Envelope {
                    message, database, ..
                } = reading.await.ok_or_else(superseded)??;
                if (MemberId(message.from), snapshot_index(&message))
                    != (existing.sender, existing.index)
                {
                    return Err(malformed(
                        "cannot resume a transfer that was started for a different snapshot",
                    ));
                }
                existing.term.fetch_max(message.term, Relaxed);
                (Arc::clone(&existing), database, Some(message))
            }
            None => {
                // Acquire the receive permit before reading the Raft message, because even the message may be large.
                let permit = self.receive_permit()?;
                let mut envelope = self.read_envelope(from, &mut body).await?;
                let initial_chunks = std::mem::take(&mut envelope.database);
                (
                    self.start_transfer(id, length, envelope, permit)?,
                    initial_chunks,
                    None,
                )
            }
        };
        let (mut offset, takeover_token) = transfer.take_over().await;
        let feeding = async {
            if let Err(error) = feed(&transfer, &mut offset, initial_chunks, &mut body).await {
                let mut response = Response::new(PeerBody::from(error.to_string()));
                *response.status_mut() = transfer::INTERRUPTED;
                return Ok(response);
            }
            transfer.wait_for_outcome().await?;
            if let Some(message) = resumed_message {
                self.deliver_in_later_term(&transfer, message).await?;
            }
            Ok(self.delivered_response())
        };
        let result = takeover_token.run_until_cancelled(feeding).await;
        result.ok_or_else(superseded)?
    }

    /// Passes the snapshot message to Raft again if its term is newer than the last one delivered. This is needed after
    /// an election, when Raft ignores the original message because of its old term.
    async fn deliver_in_later_term(
        &self,
        transfer: &Transfer,
        message: Message,
    ) -> Result<(), Verdict> {
        let term = message.term;
        let limits = &self.config().limits;
        let time_limit = limits.snapshot_response_timeout_for(transfer.length);
        if term > transfer.delivered_term.load(Relaxed) {
            self.process(message, time_limit)
                .await
                .map_err(snapshot_rejection)?;
            transfer.delivered_term.store(term, Relaxed);
        }
        Ok(())
    }

    async fn report_resume_offset(
        &self,
        existing: Option<&Transfer>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let mut offset = 0;
        if let Some(existing) = existing {
            offset = *existing.take_over().await.0;
            existing.outcome.borrow().clone().transpose()?;
        }
        let mut response = Response::new(PeerBody::empty());
        let headers = response.headers_mut();
        *headers = self.0.env.identity.cluster_headers();
        headers.insert(OFFSET, offset.into());
        headers.extend([ACCEPTS_TERMS]);
        let accepts_zstd = compression::IS_AVAILABLE && self.0.env.config.compresses_snapshots;
        headers.extend(accepts_zstd.then_some(ACCEPTS_ZSTD));
        Ok(response)
    }

    fn start_transfer(
        &self,
        id: u64,
        length: u64,
        envelope: Envelope,
        permit: OwnedSemaphorePermit,
    ) -> Result<Arc<Transfer>, Verdict> {
        self.admit_snapshot(&envelope.message)?;
        let term = envelope.message.term;
        let cancel = self.0.env.cancel.child_token();
        let (sender, receiver) = chunk_channel(cancel.clone());
        let (outcome_tx, outcome) = watch::channel(None);
        let transfer = Arc::new(Transfer {
            id,
            sender: MemberId(envelope.message.from),
            index: snapshot_index(&envelope.message),
            term: term.into(),
            delivered_term: term.into(),
            length,
            offset: AsyncMutex::new(0),
            request_cancel: Mutex::default(),
            chunks: sender,
            outcome,
            cancel,
        });
        self.0
            .transfers
            .replace(term, Some(Arc::clone(&transfer)))?;
        let leader = *self.0.env.leader.borrow();
        self.0.transfers.cancel_if_leader_changed(leader);
        let transport = self.clone();
        self.0.env.spawn(async move {
            let outcome = transport
                .receive_snapshot(envelope, Some(length), receiver)
                .await;
            drop(permit);
            outcome_tx.send_replace(Some(outcome));
        });
        Ok(transfer)
    }
}
