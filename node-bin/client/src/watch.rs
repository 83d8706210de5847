//! A watch that resumes on another member when its current member shuts down, hangs or loses its leader.
//!
//! Invariants: each event is returned exactly once and in order, and all events of a revision are returned together. A
//! watch reports divergence only when it has proof: a different cluster ID, or a linearizable read that returns a lower
//! revision than the watch has already seen.

use std::{
    fmt,
    future::poll_fn,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, Stream, future::OptionFuture};
use kvstore_pb::{
    etcdserverpb::{
        RangeRequest, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
        WatchResponse, watch_request::RequestUnion,
    },
    methods::Method,
};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::{sync::WaitForCancellationFutureOwned, task::AbortOnDropHandle};
use tonic::Code;

use crate::{
    Call, Client, Error, Result, client::HAS_LEADER, cut_off, error::COMPACTED, range::OPEN_END,
    retry::Backoff,
};

/// A stream that closes sooner than this counts as a failed attempt, so the backoff keeps growing.
const STEADY: Duration = Duration::from_secs(1);

/// A watch on a key or a range of keys. Dropping it cancels the watch.
///
/// As a [`Stream`], it yields the results of [`next`](Self::next) and terminates after the first error that is not
/// [transient](Error::is_transient). Cancellation by the member is always such an error.
///
/// # After a restore
/// A watch fails with [`Error::Diverged`] if it resumes on a cluster that has a different ID, or a lower revision than
/// the watch has already seen. The watch cannot detect a restore if the restored cluster has the same ID and has
/// already reached that revision again, or if a proxy keeps the stream open. In those cases, the watch misses events.
/// Restore with `--bump-revision` and `--mark-compacted` to make every watch fail instead.
#[must_use = "the watch ends when this is dropped"]
pub struct Watch {
    client: Client,
    /// The request to resume with. It starts at the first revision that has not been returned yet.
    request: WatchCreateRequest,
    /// The attempt to open a stream, if one is in progress. It runs as a separate task because it holds the client's
    /// locks, and would otherwise block other requests if the caller stopped polling the watch.
    opening: Option<AbortOnDropHandle<Result<(OpenWatch, WatchResponse)>>>,
    open: Option<OpenWatch>,
    /// The member's response to the most recent create request, or its `canceled` response.
    created: WatchResponse,
    /// Whether `next` has yet to return the `canceled` response before it starts failing.
    returns_canceled: bool,
    /// Whether the `Stream` has ended.
    has_failed: bool,
    /// The backoff between attempts to open a stream. `None` before the first attempt.
    backoff: Option<Backoff>,
    /// The header with the highest revision so far.
    seen: Option<ResponseHeader>,
    /// The message for `Error::Diverged`. It is stored because the divergence can no longer be detected once the
    /// cluster's revision catches up.
    divergence: Option<String>,
    resumes_as_go: bool,
}

/// An open watch stream to one member.
struct OpenWatch {
    call: Call,
    begun: Instant,
    abandoned: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The fragments received so far of a fragmented response.
    fragments: Option<WatchResponse>,
    /// A task that finishes when the member is found to be partitioned. `None` if the watch requires a leader, because
    /// the member then closes the stream itself.
    cut_off: Option<AbortOnDropHandle<()>>,
}

impl Watch {
    /// Creates a watch with arbitrary options. It starts lazily, on the first call to [`created`](Self::created) or
    /// [`next`](Self::next).
    ///
    /// If the member rejects or cancels the watch, `next` returns the `canceled` response once, including its
    /// `compact_revision` or `cancel_reason`. Later calls return an error.
    pub fn new(client: &Client, request: WatchCreateRequest) -> Watch {
        Watch {
            returns_canceled: true,
            ..Watch::failing(client, request)
        }
    }

    /// Makes the watch resume the way etcd's Go client does, for drop-in replacements of tools built on that client.
    /// The watch never fails with [`Diverged`](Error::Diverged), and does not move when the client's other requests
    /// fail over.
    #[doc(hidden)]
    pub fn resume_as_go(mut self) -> Watch {
        self.resumes_as_go = true;
        self
    }

    /// Like [`new`](Self::new), but the watch can be created and stays open even while the whole cluster has no leader.
    /// This is for the gRPC proxy, which cannot re-authenticate to reopen the watch.
    #[doc(hidden)]
    pub fn without_leader(client: &Client, request: WatchCreateRequest) -> Watch {
        Watch {
            client: client.clone(),
            ..Watch::new(client, request)
        }
    }

    /// Creates a watch that fails immediately when cancelled, instead of returning the `canceled` response first.
    pub(crate) fn failing(client: &Client, request: WatchCreateRequest) -> Watch {
        let mut client = client.clone();
        // Require a leader, or a partitioned member would keep the watch open without ever sending events.
        client.metadata.extend([HAS_LEADER]);
        Watch {
            client,
            request,
            opening: None,
            open: None,
            created: WatchResponse::default(),
            returns_canceled: false,
            has_failed: false,
            backoff: None,
            seen: None,
            divergence: None,
            resumes_as_go: false,
        }
    }

    /// Creates a [failing](Self::failing) watch and waits until a member has accepted it.
    pub(crate) async fn start(client: &Client, request: WatchCreateRequest) -> Result<Watch> {
        let mut watch = Watch::failing(client, request);
        match watch.created().await? {
            refusal if refusal.canceled => Err(cause(refusal)),
            _ => Ok(watch),
        }
    }

    /// Returns the first revision whose events have not been returned yet. For a watch without a start revision, this
    /// is 0 until the watch has been created.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Waits until a member has created the watch, and returns the member's response. The response is marked `canceled`
    /// if the member rejected the watch. This method is cancel-safe.
    ///
    /// # Errors
    /// Fails if no member responds within the client's timeout.
    pub async fn created(&mut self) -> Result<&WatchResponse> {
        poll_fn(|cx| self.poll_created(cx)).await?;
        Ok(&self.created)
    }

    /// Returns the next batch of events or a progress notification. This method is cancel-safe.
    ///
    /// # Errors
    /// Fails if no member accepts the watch within the client's timeout. After a [transient](Error::is_transient)
    /// error, the next call tries again without missing any events.
    ///
    /// Fails permanently if the next revision [has been compacted](Error::is_compacted), the cluster has
    /// [diverged](Error::Diverged), or the member has cancelled the watch for another reason.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        let response = poll_fn(|cx| self.poll_response(cx)).await?;
        match response.canceled && !std::mem::take(&mut self.returns_canceled) {
            true => Err(cause(&response)),
            false => Ok(response),
        }
    }

    /// Requests a progress notification, which is a response without events. The member does not send one if it is
    /// still catching up.
    pub fn report_progress(&mut self) {
        if let Some(open) = &mut self.open {
            let request = encoded(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            // If sending would block, the member already has progress requests pending.
            let _ = open.call.requests.send(&request).now_or_never();
        }
    }

    /// Closes the stream to the member, releasing any buffered responses. The watch resumes where it left off when it
    /// is next polled.
    pub fn pause(&mut self) {
        self.opening = None;
        self.open = None;
    }

    fn poll_created(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        if self.open.is_some() {
            return Poll::Ready(Ok(()));
        }
        if let Some(divergence) = &self.divergence {
            return Poll::Ready(Err(Error::Diverged(divergence.clone())));
        }
        let opening = self.opening.get_or_insert_with(|| {
            let pause = self.backoff.as_mut().map(Backoff::next_pause);
            self.backoff.get_or_insert_with(Backoff::new);
            let client = self.client.clone();
            let request = self.request.clone();
            let seen = self.seen.filter(|_| !self.resumes_as_go);
            AbortOnDropHandle::new(tokio::spawn(async move {
                let key = request.key.clone();
                let (open, created) = OpenWatch::open(&client, request, pause).await?;
                if let Some((seen, now)) = seen.zip(created.header).filter(|_| !created.canceled) {
                    check_history(&client, key, seen, now).await?;
                }
                Ok((open, created))
            }))
        });
        let opened = ready!(opening.poll_unpin(cx));
        self.opening = None;
        if let Ok(Err(Error::Diverged(divergence))) = &opened {
            self.divergence = Some(divergence.clone());
        }
        let (open, created) = opened.map_err(|error| Error::Broken(error.to_string()))??;
        if self.request.start_revision == 0 && !created.canceled {
            self.request.start_revision = revision(&created) + 1;
        }
        self.see(created.header);
        self.open = Some(open);
        self.created = created;
        Poll::Ready(Ok(()))
    }

    /// Polls for the next response. Once the watch is cancelled, this keeps returning the `canceled` response.
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchResponse>> {
        loop {
            ready!(self.poll_created(cx))?;
            if self.created.canceled {
                return Poll::Ready(Ok(self.created.clone()));
            }
            let Some(open) = &mut self.open else {
                continue;
            };
            // It is safe to recreate this future on each poll. It holds no state, and the waker stays registered with
            // h2 and with the `cut_off` task.
            let next = pin!(open.next()).poll(cx);
            let Poll::Ready(next) = next else {
                if self.resumes_as_go || open.abandoned.poll_unpin(cx).is_pending() {
                    return Poll::Pending;
                }
                self.open = None;
                continue;
            };
            let error = match next {
                Ok(response) => {
                    self.note(&response);
                    return Poll::Ready(Ok(response));
                }
                Err(error) => error,
            };
            self.client
                .blame(&open.call.responses.slot.connection, &error);
            if open.begun.elapsed() >= STEADY {
                self.backoff = Some(Backoff::new());
            }
            self.open = None;
            if !error.is_transient() {
                return Poll::Ready(Err(error));
            }
        }
    }

    /// Records a revision that the cluster is known to have reached.
    pub(crate) fn see(&mut self, header: Option<ResponseHeader>) {
        // etcd's gRPC proxy synthesizes headers that have no cluster ID and may carry a future revision.
        let real = header.filter(|header| header.cluster_id != 0);
        let both = self.seen.into_iter().chain(real);
        self.seen = both.max_by_key(|header| header.revision);
    }

    fn note(&mut self, response: &WatchResponse) {
        self.see(response.header);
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

impl Stream for Watch {
    type Item = Result<WatchResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let next = match ready!(self.poll_response(cx)) {
            Ok(response) if response.canceled => Err(cause(&response)),
            next => next,
        };
        self.has_failed = next.as_ref().is_err_and(|error| !error.is_transient());
        Poll::Ready(Some(next))
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut watch = out.debug_struct("Watch");
        watch
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}

impl OpenWatch {
    /// Waits for `pause`, then creates the watch. Returns the open watch and the member's response.
    async fn open(
        client: &Client,
        request: WatchCreateRequest,
        pause: Option<Duration>,
    ) -> Result<(OpenWatch, WatchResponse)> {
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        let create = encoded(RequestUnion::CreateRequest(request));
        let mut has_new_token = false;
        loop {
            let mut call = client
                .duplex(WatchRequest::PATH, create.clone().into())
                .await?;
            let first = timeout(client.timeout, call.responses.next()).await;
            let created: WatchResponse = match first.unwrap_or(Err(Error::Timeout(None))) {
                Ok(Some(created)) => created,
                Ok(None) => {
                    return Err(Error::Broken("the watch has ended at once".into()));
                }
                Err(error) => {
                    client.blame(&call.responses.slot.connection, &error);
                    return Err(error);
                }
            };
            if has_new_token || !client.forget_old_token(&created.cancel_reason).await {
                let abandoned = call.responses.slot.connection.abandoned.clone();
                let connection = Arc::clone(&call.responses.slot.connection);
                let requires_leader = client.metadata.get(HAS_LEADER.0) == Some(&HAS_LEADER.1);
                let detect = || tokio::spawn(cut_off::detect(client.clone(), connection));
                let open = OpenWatch {
                    abandoned: Box::pin(abandoned.cancelled_owned()),
                    call,
                    cut_off: (!requires_leader).then(detect).map(AbortOnDropHandle::new),
                    begun: Instant::now(),
                    fragments: None,
                };
                return Ok((open, created));
            }
            has_new_token = true;
        }
    }

    /// Returns the next response, reassembling fragments. This method is cancel-safe.
    async fn next(&mut self) -> Result<WatchResponse> {
        loop {
            let response: Option<WatchResponse> = tokio::select! {
                biased;
                response = self.call.responses.next() => response?,
                Some(_) = OptionFuture::from(self.cut_off.as_mut()) => {
                    return Err(Error::Broken("the member is cut off from its cluster".into()));
                }
            };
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

/// Fails if the cluster that returned the header `now` cannot be a continuation of the cluster that returned `seen`. If
/// the check needs a read, it reads the watched `key`, because the user is known to have permission for that key.
async fn check_history(
    client: &Client,
    key: Bytes,
    seen: ResponseHeader,
    mut now: ResponseHeader,
) -> Result<()> {
    // The member may just be lagging. A linearizable read returns the cluster's current revision.
    if now.revision < seen.revision {
        let read = RangeRequest {
            key: if key.is_empty() { OPEN_END.into() } else { key },
            count_only: true,
            ..Default::default()
        };
        now = client.call(read).await?.header.unwrap_or(seen);
    }
    if now.cluster_id != 0 && now.cluster_id != seen.cluster_id {
        return Err(Error::Diverged(format!(
            "the cluster ID has changed from {:x} to {:x}",
            seen.cluster_id, now.cluster_id
        )));
    }
    if now.revision < seen.revision {
        return Err(Error::Diverged(format!(
            "the cluster's revision went back from {} to {}, as after a restore",
            seen.revision, now.revision
        )));
    }
    Ok(())
}

/// Converts a `canceled` response to an error.
fn cause(canceled: &WatchResponse) -> Error {
    match (canceled.compact_revision, &*canceled.cancel_reason) {
        (0, "") => Error::status(Code::Aborted, "the member has canceled the watch"),
        (0, reason) => {
            // The response has no field for the status code, but members format the reason the way grpc-go prints a
            // status.
            let is_named =
                |code: &Code| reason.starts_with(&format!("rpc error: code = {code:?} "));
            let refusals = [
                Code::PermissionDenied,
                Code::Unauthenticated,
                Code::InvalidArgument,
            ];
            let code = refusals.into_iter().find(is_named);
            Error::status(code.unwrap_or(Code::Aborted), reason)
        }
        _ => Error::status(Code::OutOfRange, COMPACTED),
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.unwrap_or_default().revision
}

fn encoded(request: RequestUnion) -> Vec<u8> {
    let request_union = Some(request);
    WatchRequest { request_union }.encode_to_vec()
}
