//! A client of the watch service.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream::BoxStream};
use kvstore::pb::{
    etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
        watch_request::RequestUnion,
    },
    mvccpb::{Event, event::EventType},
};
use tokio::{sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::client::Client;

/// Largest number of requests that are not sent yet.
const REQUESTS_MAX: usize = 64;
/// Longest time for an expected response.
const RESPONSE_DEADLINE: Duration = Duration::from_secs(10);

/// A watch stream.
pub struct Watching {
    requests: mpsc::Sender<WatchRequest>,
    responses: BoxStream<'static, Result<WatchResponse>>,
}

impl Watching {
    /// Opens a stream without watchers. Go's server answers only with the first response, so a failure shows only then.
    pub fn open(client: &Client) -> Watching {
        let (requests, sent) = mpsc::channel(REQUESTS_MAX);
        let client = client.clone();
        let opening = tokio::spawn(async move { client.stream(ReceiverStream::new(sent)).await });
        let responses = async {
            let opened = opening
                .await
                .map_err(|error| Status::internal(error.to_string()))?;
            opened.map_err(|error| error.status)
        };
        // Both servers of a comparison must have the same text here, so it does not name the member.
        let broken =
            |status: Status| anyhow!("the watch broke: {:?}: {}", status.code(), status.message());
        let responses = responses.try_flatten_stream().map_err(broken).boxed();
        Watching {
            requests,
            responses,
        }
    }

    /// Requests a watcher.
    pub async fn create(&mut self, request: WatchCreateRequest) -> Result<()> {
        self.request(RequestUnion::CreateRequest(request)).await
    }

    /// Cancels a watcher.
    pub async fn cancel(&mut self, watch_id: i64) -> Result<()> {
        let request = WatchCancelRequest { watch_id };
        self.request(RequestUnion::CancelRequest(request)).await
    }

    /// Requests a progress notification.
    pub async fn ask_progress(&mut self) -> Result<()> {
        self.request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await
    }

    async fn request(&mut self, request: RequestUnion) -> Result<()> {
        let request = WatchRequest {
            request_union: Some(request),
        };
        let sent = self.requests.send(request).await;
        sent.ok().context("the watch stream has ended")
    }

    /// The next response. It is an error if none arrives in time.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        match self.next_within(RESPONSE_DEADLINE).await? {
            Some(response) => Ok(response),
            None => bail!("no response within {RESPONSE_DEADLINE:?}"),
        }
    }

    /// The next response; `None` if none arrives in time.
    pub async fn next_within(&mut self, time_max: Duration) -> Result<Option<WatchResponse>> {
        match timeout(time_max, self.responses.try_next()).await {
            Err(_) => Ok(None),
            Ok(Ok(Some(response))) => Ok(Some(response)),
            Ok(Ok(None)) => bail!("the watch stream has ended"),
            Ok(Err(error)) => Err(error),
        }
    }
}

/// Whether an event is a deletion.
pub fn is_delete(event: &Event) -> bool {
    event.r#type == EventType::Delete as i32
}
