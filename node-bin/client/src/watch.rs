//! A watch that goes on at another member when its own ends, hangs or loses its leader.
//!
//! Invariant: each event is returned once and in order, and the events of a revision together.

use std::time::Duration;

use futures_util::FutureExt;
use kvstore_pb::{
    etcdserverpb::{
        WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    methods::Method,
};
use prost::Message;
use tokio::time::{Instant, timeout};

use crate::{Call, Client, Error, Result, client::HAS_LEADER, retry::Backoff};

/// A stream that ends sooner counts as a failed attempt.
const STEADY: Duration = Duration::from_secs(1);

/// The changes of a key or a range. Dropping it ends the watch.
pub struct Watch {
    client: Client,
    /// Begins with the first revision that was not returned.
    request: WatchCreateRequest,
    open: Option<Stream>,
    /// The member's answer to the last request for the watch.
    created: WatchResponse,
    /// Set after the first stream.
    backoff: Option<Backoff>,
}

struct Stream {
    call: Call,
    begun: Instant,
    /// The first parts of a response that comes in fragments.
    fragments: Option<WatchResponse>,
}

impl Watch {
    /// Prepares a watch. It begins with the first call of [`created`](Self::created) or [`next`](Self::next).
    pub fn new(client: &Client, request: WatchCreateRequest) -> Watch {
        let mut client = client.clone();
        // Otherwise a member that is cut off would keep the watch, and tell it nothing.
        client.metadata.extend([HAS_LEADER]);
        Watch {
            client,
            request,
            open: None,
            created: WatchResponse::default(),
            backoff: None,
        }
    }

    /// The first revision whose events have not been returned; 0 until a watch of coming changes is created.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Waits until a member has the watch, and returns its answer. If that is `canceled`, so is the next response.
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub async fn created(&mut self) -> Result<&WatchResponse> {
        let mut has_new_token = false;
        while self.open.is_none() {
            if let Some(backoff) = &mut self.backoff {
                backoff.pause().await;
            }
            self.backoff.get_or_insert_with(Backoff::new);
            let create = encoded(RequestUnion::CreateRequest(self.request.clone()));
            let mut call = self
                .client
                .duplex(WatchRequest::PATH, create.into())
                .await?;
            let first = timeout(self.client.timeout, call.responses.next()).await;
            let created: WatchResponse = match first.unwrap_or(Err(Error::Timeout(None))) {
                Ok(Some(created)) => created,
                Ok(None) => return Err(Error::Broken("the watch has ended at once".into())),
                Err(error) => {
                    self.client.blame(&call.responses.place.connection, &error);
                    return Err(error);
                }
            };
            if !has_new_token && self.client.forgets_token(&created.cancel_reason).await {
                has_new_token = true;
                continue;
            }
            if self.request.start_revision == 0 && !created.canceled {
                self.request.start_revision = revision(&created) + 1;
            }
            self.created = created;
            self.open = Some(Stream {
                call,
                begun: Instant::now(),
                fragments: None,
            });
        }
        Ok(&self.created)
    }

    /// The next events, a report of progress, or the end of the watch. The end is `canceled`, and has a
    /// `compact_revision` or a `cancel_reason`. Cancel-safe.
    ///
    /// # Errors
    /// If no member has taken the watch within the client's timeout. After a [transient](Error::is_transient) error, the
    /// next call tries again and misses nothing.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        loop {
            if self.created().await?.canceled {
                return Ok(self.created.clone());
            }
            let Some(stream) = &mut self.open else {
                continue;
            };
            let error = match stream.next().await {
                Ok(response) => {
                    self.note(&response);
                    return Ok(response);
                }
                Err(error) => error,
            };
            self.client
                .blame(&stream.call.responses.place.connection, &error);
            if stream.begun.elapsed() >= STEADY {
                self.backoff = Some(Backoff::new());
            }
            self.open = None;
            if !error.is_transient() {
                return Err(error);
            }
        }
    }

    /// Asks for a report of progress: a response without events. A member that is behind leaves it out.
    pub fn report_progress(&mut self) {
        if let Some(stream) = &mut self.open {
            let request = encoded(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            // If it would have to wait, the member has enough of them.
            let _ = stream.call.requests.send(&request).now_or_never();
        }
    }

    /// Closes the stream to the member, and so frees what it has buffered. The next call goes on where the watch was.
    pub fn pause(&mut self) {
        self.open = None;
    }

    fn note(&mut self, response: &WatchResponse) {
        if response.canceled {
            self.created = response.clone();
            return;
        }
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        let reached = last.map_or(revision(response), |last| last.mod_revision);
        let next = &mut self.request.start_revision;
        *next = (reached + 1).max(*next);
    }
}

impl Stream {
    /// The next whole response. Cancel-safe.
    async fn next(&mut self) -> Result<WatchResponse> {
        loop {
            let response: Option<WatchResponse> = self.call.responses.next().await?;
            let mut response =
                response.ok_or_else(|| Error::Broken("the watch has ended".into()))?;
            if let Some(mut earlier) = self.fragments.take() {
                earlier.events.append(&mut response.events);
                response.events = earlier.events;
            }
            if !response.fragment {
                return Ok(response);
            }
            self.fragments = Some(response);
        }
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.unwrap_or_default().revision
}

fn encoded(request: RequestUnion) -> Vec<u8> {
    let request_union = Some(request);
    WatchRequest { request_union }.encode_to_vec()
}
