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
    snapshot_handler::refused,
    snapshot_receiver::{malformed, pieces},
};
use crate::{
    raft::Raft,
    snapshot::{
        compression,
        incoming::{Piece, Transfer, unsaved},
        traits::snapshot_index,
        transfer::{self, ACCEPTS_TERMS, ACCEPTS_ZSTD, LENGTH, OFFSET},
    },
    transport::Transport,
};

/// Forwards a request's blocks to the writer task until the database is complete or the task exits.
async fn feed(
    transfer: &Transfer,
    offset: &mut u64,
    first: Vec<Bytes>,
    body: &mut TimedBody,
) -> io::Result<()> {
    let mut decoder = BlockDecoder::new(*offset, transfer.length);
    first.into_iter().for_each(|piece| decoder.feed(piece));
    // If the writer task has exited, the loop ends without an error. The task's own result reports the cause.
    while let Ok(room) = transfer.pieces.reserve().await {
        if let Some(block) = decoder.next_block().map_err(io::Error::other)? {
            *offset += block.length as u64;
            room.send(Piece::Block(block));
        } else if let Some(piece) = body.chunk().await {
            decoder.feed(piece?);
        } else if *offset == transfer.length {
            room.send(Piece::End);
            break;
        } else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

fn is_replaced() -> Verdict {
    unsaved("a newer request has taken over this snapshot transfer")
}

impl<R: Raft> Transport<R> {
    /// Handles a request under `/raft/transfer/`.
    pub(super) async fn serve_transfer(
        &self,
        id: u64,
        request: Request<PeerBody>,
    ) -> Result<Response<PeerBody>, Verdict> {
        let known = self.0.transfers.find(id);
        if request.method() == Method::GET {
            self.check_sender(&Method::POST, request.headers())?;
            return self.offer(known.as_deref()).await;
        }
        let from = self.check_sender(request.method(), request.headers())?;
        let length = transfer::number(request.headers(), &LENGTH);
        let length = length.ok_or_else(|| malformed("the length of the database is missing"))?;
        let mut body = self.snapshot_body(request);
        let (transfer, first, resumed) = match known {
            Some(known) => {
                // The transfer already holds a permit, and allows one request at a time.
                let (_alone, replaced) = known.take_over().await;
                let reading = replaced.run_until_cancelled(self.read_envelope(from, &mut body));
                let Envelope {
                    message, database, ..
                } = reading.await.ok_or_else(is_replaced)??;
                if (MemberId(message.from), snapshot_index(&message)) != (known.sender, known.index)
                {
                    return Err(malformed(
                        "cannot resume a transfer that was started for a different snapshot",
                    ));
                }
                known.term.fetch_max(message.term, Relaxed);
                (Arc::clone(&known), database, Some(message))
            }
            None => {
                // Acquire the receive permit before reading the Raft message, because even the message may be large.
                let permit = self.receive_permit()?;
                let mut envelope = self.read_envelope(from, &mut body).await?;
                let first = std::mem::take(&mut envelope.database);
                (
                    self.begin_transfer(id, length, envelope, permit)?,
                    first,
                    None,
                )
            }
        };
        let (mut offset, replaced) = transfer.take_over().await;
        let feeding = async {
            if let Err(error) = feed(&transfer, &mut offset, first, &mut body).await {
                let mut response = Response::new(PeerBody::from(error.to_string()));
                *response.status_mut() = transfer::INTERRUPTED;
                return Ok(response);
            }
            transfer.ended().await?;
            if let Some(message) = resumed {
                self.deliver_in_later_term(&transfer, message).await?;
            }
            Ok(self.delivered())
        };
        let answer = replaced.run_until_cancelled(feeding).await;
        answer.ok_or_else(is_replaced)?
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
        let within = limits.snapshot_answer_timeout_for(transfer.length);
        if term > transfer.delivered_term.load(Relaxed) {
            self.process(message, within).await.map_err(refused)?;
            transfer.delivered_term.store(term, Relaxed);
        }
        Ok(())
    }

    async fn offer(&self, known: Option<&Transfer>) -> Result<Response<PeerBody>, Verdict> {
        let mut offset = 0;
        if let Some(known) = known {
            offset = *known.take_over().await.0;
            known.outcome.borrow().clone().transpose()?;
        }
        let mut response = Response::new(PeerBody::empty());
        let headers = response.headers_mut();
        *headers = self.0.env.identity.cluster_headers();
        headers.insert(OFFSET, offset.into());
        headers.extend([ACCEPTS_TERMS]);
        let accepts_zstd = compression::IS_BUILT && self.0.env.config.compresses_snapshots;
        headers.extend(accepts_zstd.then_some(ACCEPTS_ZSTD));
        Ok(response)
    }

    fn begin_transfer(
        &self,
        id: u64,
        length: u64,
        envelope: Envelope,
        permit: OwnedSemaphorePermit,
    ) -> Result<Arc<Transfer>, Verdict> {
        self.admit_snapshot(&envelope.message)?;
        let term = envelope.message.term;
        let cancel = self.0.env.cancel.child_token();
        let (sender, received) = pieces(cancel.clone());
        let (ended, outcome) = watch::channel(None);
        let transfer = Arc::new(Transfer {
            id,
            sender: MemberId(envelope.message.from),
            index: snapshot_index(&envelope.message),
            term: term.into(),
            delivered_term: term.into(),
            length,
            offset: AsyncMutex::new(0),
            request: Mutex::default(),
            pieces: sender,
            outcome,
            cancel,
        });
        self.0
            .transfers
            .replace(term, Some(Arc::clone(&transfer)))?;
        let leader = *self.0.env.leader.borrow();
        self.0.transfers.end_if_replaced(leader);
        let transport = self.clone();
        self.0.env.spawn(async move {
            let outcome = transport
                .receive_snapshot(envelope, Some(length), received)
                .await;
            drop(permit);
            ended.send_replace(Some(outcome));
        });
        Ok(transfer)
    }
}
