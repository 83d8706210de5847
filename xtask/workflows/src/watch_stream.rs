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

/// Maximum number of requests waiting to be sent.
const MAX_PENDING_REQUESTS: usize = 64;
/// Timeout for an expected response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A watch stream.
pub struct WatchStream {
    requests: mpsc::Sender<WatchRequest>,
    responses: BoxStream<'static, Result<WatchResponse>>,
}

impl WatchStream {
    /// Opens a stream without watchers. etcd sends nothing until the first response, so a failure only shows up then.
    pub fn open(client: &Client) -> WatchStream {
        let (requests, request_rx) = mpsc::channel(MAX_PENDING_REQUESTS);
        let client = client.clone();
        let open_task =
            tokio::spawn(async move { client.stream(ReceiverStream::new(request_rx)).await });
        let responses = async {
            let open_result = open_task
                .await
                .map_err(|error| Status::internal(error.to_string()))?;
            open_result.map_err(|error| error.status)
        };
        // The message must be the same for both servers in a comparison, so it does not name the member.
        let to_error =
            |status: Status| anyhow!("the watch broke: {:?}: {}", status.code(), status.message());
        let responses = responses.try_flatten_stream().map_err(to_error).boxed();
        WatchStream {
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
    pub async fn request_progress(&mut self) -> Result<()> {
        self.request(RequestUnion::ProgressRequest(WatchProgressRequest {}))
            .await
    }

    async fn request(&mut self, request: RequestUnion) -> Result<()> {
        let request = WatchRequest {
            request_union: Some(request),
        };
        let result = self.requests.send(request).await;
        result.ok().context("the watch stream has ended")
    }

    /// The next response. It is an error if none arrives in time.
    pub async fn next(&mut self) -> Result<WatchResponse> {
        match self.next_within(RESPONSE_TIMEOUT).await? {
            Some(response) => Ok(response),
            None => bail!("no response within {RESPONSE_TIMEOUT:?}"),
        }
    }

    /// The next response; `None` if none arrives in time.
    pub async fn next_within(&mut self, max_wait: Duration) -> Result<Option<WatchResponse>> {
        match timeout(max_wait, self.responses.try_next()).await {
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
