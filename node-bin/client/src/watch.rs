//! A watch that resumes on another member when its current member shuts down, hangs or loses its leader.
//!
//! Invariants: each event is returned exactly once and in order, and all events of a revision are returned together. A
//! watch reports divergence only when it has proof: a different cluster ID, or a linearizable read that returns a lower
//! revision than the watch has already seen.

use std::{
    fmt,
    future::poll_fn,
    mem,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt, Stream};
use go_fmt::grpc_code_name;
use kvstore_pb::{
    etcdserverpb::{
        RangeRequest, ResponseHeader, WatchCreateRequest, WatchProgressRequest, WatchRequest,
        WatchResponse, watch_request::RequestUnion,
    },
    methods::Method,
    mvccpb::Event,
};
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::{sync::WaitForCancellationFutureOwned, task::AbortOnDropHandle};
use tonic::Code;

use crate::{
    Client, Error, Result, Rpc, client::HAS_LEADER, encoded_events::EncodedEvents,
    error::COMPACTED, monitor::Monitor, range::OPEN_END, retry::Backoff, rpc::decode,
};

/// A stream that closes sooner than this counts as a failed attempt, so the backoff keeps growing.
const MIN_STABLE_TIME: Duration = Duration::from_secs(1);
const PERMISSION_DENIED: &str = "etcdserver: permission denied";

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
    open_task: Option<AbortOnDropHandle<Result<(OpenWatch, WatchResponse)>>>,
    stream: Option<OpenWatch>,
    /// The member's response to the most recent create request, or its `canceled` response.
    create_response: WatchResponse,
    /// Whether `next` has yet to return the `canceled` response before it starts failing.
    returns_canceled: bool,
    /// Whether the `Stream` has ended.
    has_failed: bool,
    /// The backoff between attempts to open a stream. `None` before the first attempt.
    backoff: Option<Backoff>,
    /// The header with the highest revision so far.
    latest_header: Option<ResponseHeader>,
    /// The message for `Error::Diverged`. It is stored because the divergence can no longer be detected once the
    /// cluster's revision catches up.
    divergence: Option<String>,
    resumes_like_etcd: bool,
    /// If set, the events of the last response, which itself has only the last event of each fragment.
    encoded_events: Option<EncodedEvents>,
}

/// An open watch stream to one member.
struct OpenWatch {
    rpc: Rpc,
    opened_at: Instant,
    abandoned: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The events so far of a fragmented response, in the form in which they will be returned.
    events: Vec<Event>,
    encoded_events: EncodedEvents,
    lost: Pin<Box<WaitForCancellationFutureOwned>>,
    _monitor: Arc<Monitor>,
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
            ..Watch::fail_on_cancel(client, request)
        }
    }

    /// Makes the watch resume the way etcd's Go client does, for drop-in replacements of tools built on that client.
    /// The watch never fails with [`Diverged`](Error::Diverged), and does not move just because the client's other
    /// requests fail over.
    #[doc(hidden)]
    pub fn resume_like_etcd(mut self) -> Watch {
        self.resumes_like_etcd = true;
        self
    }

    /// Creates a watch for the gRPC proxy, which [resumes like etcd's](Self::resume_like_etcd). It can be created and
    /// stays open even while the whole cluster has no leader, because the proxy cannot re-authenticate to reopen it. Its
    /// events [stay encoded](Self::take_events).
    #[doc(hidden)]
    pub fn for_proxy(client: &Client, request: WatchCreateRequest) -> Watch {
        Watch {
            client: client.clone(),
            encoded_events: Some(EncodedEvents::default()),
            ..Watch::new(client, request).resume_like_etcd()
        }
    }

    /// Returns the events of the last response of a watch [for the proxy](Self::for_proxy).
    #[doc(hidden)]
    pub fn take_events(&mut self) -> EncodedEvents {
        self.encoded_events
            .as_mut()
            .map(mem::take)
            .unwrap_or_default()
    }

    /// Creates a watch that fails immediately when canceled, instead of returning the `canceled` response first.
    pub(crate) fn fail_on_cancel(client: &Client, request: WatchCreateRequest) -> Watch {
        let mut client = client.clone();
        // Require a leader, or a partitioned member would keep the watch open without ever sending events.
        client.metadata.extend([HAS_LEADER]);
        Watch {
            client,
            request,
            open_task: None,
            stream: None,
            create_response: WatchResponse::default(),
            returns_canceled: false,
            has_failed: false,
            backoff: None,
            latest_header: None,
            divergence: None,
            resumes_like_etcd: false,
            encoded_events: None,
        }
    }

    /// Creates a [failing](Self::fail_on_cancel) watch and waits until a member has accepted it.
    pub(crate) async fn start(client: &Client, request: WatchCreateRequest) -> Result<Watch> {
        let mut watch = Watch::fail_on_cancel(client, request);
        match watch.created().await? {
            response if response.canceled => Err(cancel_error(response)),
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
        Ok(&self.create_response)
    }

    /// Returns the next batch of events or a progress notification. This method is cancel-safe.
    ///
    /// # Errors
    /// Fails if no member accepts the watch within the client's timeout. After a [transient](Error::is_transient)
    /// error, the next call tries again without missing any events.
    ///
    /// Fails permanently if the next revision [has been compacted](Error::is_compacted), the cluster has
    /// [diverged](Error::Diverged), or the member has canceled the watch for another reason.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        let response = poll_fn(|cx| self.poll_response(cx)).await?;
        if response.canceled && !mem::take(&mut self.returns_canceled) {
            Err(cancel_error(&response))
        } else {
            Ok(response)
        }
    }

    /// Requests a progress notification, which is a response without events. The member does not send one if it is
    /// still catching up.
    pub fn request_progress(&mut self) {
        if let Some(stream) = &mut self.stream {
            let request = encode_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            // If sending would block, the member already has progress requests pending.
            let _ = stream.rpc.requests.send(&request).now_or_never();
        }
    }

    /// Closes the stream to the member, releasing any buffered responses. The watch resumes where it left off when it
    /// is next polled.
    pub fn pause(&mut self) {
        self.open_task = None;
        self.stream = None;
    }

    fn poll_created(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        if self.stream.is_some() {
            return Poll::Ready(Ok(()));
        }
        if let Some(divergence) = &self.divergence {
            return Poll::Ready(Err(Error::Diverged(divergence.clone())));
        }
        let open_task = self.open_task.get_or_insert_with(|| {
            let delay = self.backoff.as_mut().map(Backoff::next_delay);
            self.backoff.get_or_insert_with(Backoff::new);
            let client = self.client.clone();
            let request = self.request.clone();
            let previous = self.latest_header.filter(|_| !self.resumes_like_etcd);
            AbortOnDropHandle::new(tokio::spawn(async move {
                let key = request.key.clone();
                let (stream, created) = OpenWatch::open(&client, request, delay).await?;
                if let Some((previous, current)) =
                    previous.zip(created.header).filter(|_| !created.canceled)
                {
                    check_history(&client, key, previous, current).await?;
                }
                Ok((stream, created))
            }))
        });
        let open_result = ready!(open_task.poll_unpin(cx));
        self.open_task = None;
        if let Ok(Err(Error::Diverged(divergence))) = &open_result {
            self.divergence = Some(divergence.clone());
        }
        let (stream, created) = open_result.map_err(|error| Error::Broken(error.to_string()))??;
        if self.request.start_revision == 0 && !created.canceled {
            self.request.start_revision = revision(&created) + 1;
        }
        self.observe_header(created.header);
        self.stream = Some(stream);
        self.create_response = created;
        Poll::Ready(Ok(()))
    }

    /// Polls for the next response. Once the watch is canceled, this keeps returning the `canceled` response.
    fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<WatchResponse>> {
        loop {
            ready!(self.poll_created(cx))?;
            if self.create_response.canceled {
                return Poll::Ready(Ok(self.create_response.clone()));
            }
            let Some(stream) = &mut self.stream else {
                continue;
            };
            // It is safe to recreate this future on each poll. It holds no state, and the waker stays registered with
            // h2 and with the monitor.
            let next = pin!(stream.next(self.encoded_events.as_mut())).poll(cx);
            let Poll::Ready(next) = next else {
                if self.resumes_like_etcd || stream.abandoned.poll_unpin(cx).is_pending() {
                    return Poll::Pending;
                }
                self.stream = None;
                continue;
            };
            let error = match next {
                // The stream may be older than `auth enable`. A new one is authenticated, and checked again.
                Ok(response)
                    if response.cancel_reason.ends_with(PERMISSION_DENIED)
                        && self.client.has_user() =>
                {
                    self.stream = None;
                    continue;
                }
                Ok(response) => {
                    self.record_response(&response);
                    return Poll::Ready(Ok(response));
                }
                Err(error) => error,
            };
            self.client
                .fail_over_on_error(&stream.rpc.responses.slot.connection, &error);
            if stream.opened_at.elapsed() >= MIN_STABLE_TIME {
                self.backoff = Some(Backoff::new());
            }
            self.stream = None;
            if !error.is_transient() {
                return Poll::Ready(Err(error));
            }
        }
    }

    /// Records a revision that the cluster is known to have reached.
    pub(crate) fn observe_header(&mut self, header: Option<ResponseHeader>) {
        // etcd's gRPC proxy synthesizes headers that have no cluster ID and may carry a future revision.
        let member_header = header.filter(|header| header.cluster_id != 0);
        let headers = self.latest_header.into_iter().chain(member_header);
        self.latest_header = headers.max_by_key(|header| header.revision);
    }

    fn record_response(&mut self, response: &WatchResponse) {
        self.observe_header(response.header);
        if response.canceled {
            self.create_response = response.clone();
            return;
        }
        let last_kv = response.events.last().and_then(|event| event.kv.as_ref());
        let last_revision = last_kv.map_or(revision(response), |last| last.mod_revision);
        let next = &mut self.request.start_revision;
        *next = (last_revision + 1).max(*next);
    }
}

impl Stream for Watch {
    type Item = Result<WatchResponse>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed {
            return Poll::Ready(None);
        }
        let next = match ready!(self.poll_response(cx)) {
            Ok(response) if response.canceled => Err(cancel_error(&response)),
            next => next,
        };
        self.has_failed = next.as_ref().is_err_and(|error| !error.is_transient());
        Poll::Ready(Some(next))
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut watch = f.debug_struct("Watch");
        watch
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}

impl OpenWatch {
    /// Waits for `delay`, then creates the watch. Returns the open watch and the member's response.
    async fn open(
        client: &Client,
        request: WatchCreateRequest,
        delay: Option<Duration>,
    ) -> Result<(OpenWatch, WatchResponse)> {
        if let Some(delay) = delay {
            sleep(delay).await;
        }
        let create = encode_request(RequestUnion::CreateRequest(request));
        let mut has_new_token = false;
        loop {
            let mut rpc = client
                .duplex(WatchRequest::PATH, create.clone().into())
                .await?;
            let first = timeout(client.timeout, rpc.responses.next()).await;
            let created: WatchResponse = match first.unwrap_or(Err(Error::Timeout(None))) {
                Ok(Some(created)) => created,
                Ok(None) => {
                    return Err(Error::Broken("the watch has ended at once".into()));
                }
                Err(error) => {
                    client.fail_over_on_error(&rpc.responses.slot.connection, &error);
                    return Err(error);
                }
            };
            if has_new_token || !client.discard_stale_token(&created.cancel_reason).await {
                let abandoned = rpc.responses.slot.connection.abandoned.clone();
                let monitor = Monitor::of(client, &rpc.responses.slot.connection);
                let stream = OpenWatch {
                    abandoned: Box::pin(abandoned.cancelled_owned()),
                    rpc,
                    opened_at: Instant::now(),
                    events: Vec::new(),
                    encoded_events: EncodedEvents::default(),
                    lost: Box::pin(monitor.lost.clone().cancelled_owned()),
                    _monitor: monitor,
                };
                return Ok((stream, created));
            }
            has_new_token = true;
        }
    }

    /// Returns the next response, reassembling fragments. Its events go to `encoded_events`, if that is set. This method
    /// is cancel-safe.
    async fn next(&mut self, encoded_events: Option<&mut EncodedEvents>) -> Result<WatchResponse> {
        loop {
            let message = tokio::select! {
                biased;
                message = self.rpc.responses.next_encoded() => message?,
                () = &mut self.lost => return Err(Monitor::error()),
            };
            let message = message.ok_or_else(|| Error::Broken("the watch has ended".into()))?;
            let mut response = if encoded_events.is_some() {
                self.encoded_events.append(&message)?
            } else {
                decode(message)?
            };
            if !self.events.is_empty() {
                self.events.append(&mut response.events);
                response.events = mem::take(&mut self.events);
            }
            if !response.fragment {
                if let Some(encoded_events) = encoded_events {
                    *encoded_events = mem::take(&mut self.encoded_events);
                }
                return Ok(response);
            }
            self.events = response.events;
        }
    }
}

/// Fails if the cluster that returned the header `current` cannot be a continuation of the cluster that returned `previous`. If
/// the check needs a read, it reads the watched `key`, because the user is known to have permission for that key.
async fn check_history(
    client: &Client,
    key: Bytes,
    previous: ResponseHeader,
    mut current: ResponseHeader,
) -> Result<()> {
    // The member may just be lagging. A linearizable read returns the cluster's current revision.
    if current.revision < previous.revision {
        let request = RangeRequest {
            key: if key.is_empty() { OPEN_END.into() } else { key },
            count_only: true,
            ..Default::default()
        };
        current = client.call(request).await?.header.unwrap_or(previous);
    }
    if current.cluster_id != 0 && current.cluster_id != previous.cluster_id {
        return Err(Error::Diverged(format!(
            "the cluster ID has changed from {:x} to {:x}",
            previous.cluster_id, current.cluster_id
        )));
    }
    if current.revision < previous.revision {
        return Err(Error::Diverged(format!(
            "the cluster's revision went back from {} to {}, as after a restore",
            previous.revision, current.revision
        )));
    }
    Ok(())
}

/// Converts a `canceled` response to an error.
fn cancel_error(canceled: &WatchResponse) -> Error {
    match (canceled.compact_revision, &*canceled.cancel_reason) {
        (0, "") => Error::status(Code::Aborted, "the member has canceled the watch"),
        (0, reason) => {
            // The response has no field for the status code, but members format the reason the way grpc-go prints a
            // status.
            let matches_reason = |&code: &Code| {
                reason.starts_with(&format!(
                    "rpc error: code = {} ",
                    grpc_code_name(code.into())
                ))
            };
            let rejection_codes = [
                Code::PermissionDenied,
                Code::Unauthenticated,
                Code::InvalidArgument,
            ];
            let code = rejection_codes.into_iter().find(matches_reason);
            Error::status(code.unwrap_or(Code::Aborted), reason)
        }
        _ => Error::status(Code::OutOfRange, COMPACTED),
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.unwrap_or_default().revision
}

fn encode_request(request: RequestUnion) -> Vec<u8> {
    let request_union = Some(request);
    WatchRequest { request_union }.encode_to_vec()
}
