//! A watch that resumes at another member when its own ends, hangs or loses its leader.
//!
//! Invariants: each event is returned once and in order, and the events of a revision together. A watch fails as diverged
//! only on proof: another cluster ID, or a linearizable read below a revision that it has seen.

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

/// A stream that ends sooner counts as a failed attempt.
const STEADY: Duration = Duration::from_secs(1);

/// The changes of a key or a range. Dropping it ends the watch.
///
/// As a [`Stream`], it has the results of [`next`](Self::next), and ends after an error that is not
/// [transient](Error::is_transient). A watch that the member cancels is always such an error.
///
/// # After a restore
/// A watch fails with [`Error::Diverged`] if it resumes at a cluster with another ID, or with a lower revision than it has
/// seen. It cannot detect a restored cluster that has the same ID and has reached that revision again, or a restore behind
/// a proxy that keeps the stream open. It then misses events. Restore with `--bump-revision` and `--mark-compacted`, so
/// that every watch fails.
#[must_use = "the watch ends when this is dropped"]
pub struct Watch {
    client: Client,
    /// Begins with the first revision that was not returned.
    request: WatchCreateRequest,
    /// A task, because an attempt holds locks of the client, and the caller may stop polling at any time.
    opening: Option<AbortOnDropHandle<Result<(OpenWatch, WatchResponse)>>>,
    open: Option<OpenWatch>,
    /// The member's answer to the last request for the watch, or its `canceled` response.
    created: WatchResponse,
    /// Whether `next` is still to return the `canceled` response, before it fails.
    returns_canceled: bool,
    /// Whether the `Stream` has ended.
    has_failed: bool,
    /// Set after the first attempt.
    backoff: Option<Backoff>,
    /// The header with the highest revision so far.
    seen: Option<ResponseHeader>,
    /// The text of `Error::Diverged`. It is kept, because the proof is gone once the cluster has caught up.
    divergence: Option<String>,
    resumes_as_go: bool,
}

/// The watch at one member.
struct OpenWatch {
    call: Call,
    begun: Instant,
    abandoned: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The first parts of a response that comes in fragments.
    fragments: Option<WatchResponse>,
    /// Ends when the member is cut off. `None` if the watch requires a leader, because the member then ends it.
    cut_off: Option<AbortOnDropHandle<()>>,
}

impl Watch {
    /// Prepares a watch with any options. It begins with the first call of [`created`](Self::created) or
    /// [`next`](Self::next).
    ///
    /// If the member refuses or cancels it, `next` returns that `canceled` response once, with its `compact_revision` or
    /// `cancel_reason`. Later calls fail.
    pub fn new(client: &Client, request: WatchCreateRequest) -> Watch {
        Watch {
            returns_canceled: true,
            ..Watch::failing(client, request)
        }
    }

    /// Makes the watch resume as that of Go's client does, for a program that stands in for it. The watch never fails as
    /// [`Diverged`](Error::Diverged), and does not follow the client's calls to another member.
    #[doc(hidden)]
    pub fn resume_as_go(mut self) -> Watch {
        self.resumes_as_go = true;
        self
    }

    /// As [`new`](Self::new), but it also begins and stays at a member while the whole cluster has no leader. For the
    /// gRPC proxy, which cannot log in again to open it anew.
    #[doc(hidden)]
    pub fn without_leader(client: &Client, request: WatchCreateRequest) -> Watch {
        Watch {
            client: client.clone(),
            ..Watch::new(client, request)
        }
    }

    /// A watch that returns no `canceled` response, and fails at once.
    pub(crate) fn failing(client: &Client, request: WatchCreateRequest) -> Watch {
        let mut client = client.clone();
        // Otherwise a member that is cut off would keep the watch, and tell it nothing.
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

    /// A [failing](Self::failing) watch that a member has accepted.
    pub(crate) async fn start(client: &Client, request: WatchCreateRequest) -> Result<Watch> {
        let mut watch = Watch::failing(client, request);
        match watch.created().await? {
            refusal if refusal.canceled => Err(cause(refusal)),
            _ => Ok(watch),
        }
    }

    /// The first revision whose events have not been returned; 0 until a watch of coming changes is created.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Waits until a member has the watch, and returns its answer. That is `canceled` if the member refuses. Cancel-safe.
    ///
    /// # Errors
    /// If no member has answered within the client's timeout.
    pub async fn created(&mut self) -> Result<&WatchResponse> {
        poll_fn(|cx| self.poll_created(cx)).await?;
        Ok(&self.created)
    }

    /// The next events, or a report of progress. Cancel-safe.
    ///
    /// # Errors
    /// If no member has taken the watch within the client's timeout. After a [transient](Error::is_transient) error, the
    /// next call tries again and misses nothing.
    ///
    /// If the next revision [is compacted](Error::is_compacted), the cluster has [diverged](Error::Diverged), or the member
    /// has canceled the watch for another reason. That is final.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        let response = poll_fn(|cx| self.poll_response(cx)).await?;
        match response.canceled && !std::mem::take(&mut self.returns_canceled) {
            true => Err(cause(&response)),
            false => Ok(response),
        }
    }

    /// Asks for a report of progress: a response without events. A member that is behind leaves it out.
    pub fn report_progress(&mut self) {
        if let Some(open) = &mut self.open {
            let request = encoded(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            // If it would have to wait, the member has enough of them.
            let _ = open.call.requests.send(&request).now_or_never();
        }
    }

    /// Closes the stream to the member, and so frees what it has buffered. The next call goes on where the watch was.
    pub fn pause(&mut self) {
        (self.opening, self.open) = (None, None);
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
            let (client, request) = (self.client.clone(), self.request.clone());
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
        (self.open, self.created) = (Some(open), created);
        Poll::Ready(Ok(()))
    }

    /// The next response. A `canceled` one is repeated for ever.
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchResponse>> {
        loop {
            ready!(self.poll_created(cx))?;
            if self.created.canceled {
                return Poll::Ready(Ok(self.created.clone()));
            }
            let Some(open) = &mut self.open else {
                continue;
            };
            // The future has no state of its own, and h2 and the task keep the waker.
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

    /// Notes a revision that the cluster has reached.
    pub(crate) fn see(&mut self, header: Option<ResponseHeader>) {
        // Go's gRPC proxy makes up headers without a cluster ID, and their revision may be a future one.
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
    /// Sends the request after a pause, and returns the member's answer too.
    async fn open(
        client: &Client,
        request: WatchCreateRequest,
        pause: Option<Duration>,
    ) -> Result<(OpenWatch, WatchResponse)> {
        if let Some(pause) = pause {
            sleep(pause).await;
        }
        let (create, mut has_new_token) = (encoded(RequestUnion::CreateRequest(request)), false);
        loop {
            let mut call = client
                .duplex(WatchRequest::PATH, create.clone().into())
                .await?;
            let first = timeout(client.timeout, call.responses.next()).await;
            let created: WatchResponse = match first.unwrap_or(Err(Error::Timeout(None))) {
                Ok(Some(created)) => created,
                Ok(None) => return Err(Error::Broken("the watch has ended at once".into())),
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

    /// The next whole response. Cancel-safe.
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

/// Fails if the cluster that has answered `now` cannot be the one that was `seen`. The user may read the watched `key`.
async fn check_history(
    client: &Client,
    key: Bytes,
    seen: ResponseHeader,
    mut now: ResponseHeader,
) -> Result<()> {
    // The member may only lag. A linearizable read has the revision of the cluster.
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

/// The error for a `canceled` response.
fn cause(canceled: &WatchResponse) -> Error {
    match (canceled.compact_revision, &*canceled.cancel_reason) {
        (0, "") => Error::status(Code::Aborted, "the member has canceled the watch"),
        (0, reason) => {
            // The response has no field for the code. A member writes its refusal as grpc-go prints a status.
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
