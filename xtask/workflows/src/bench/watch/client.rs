//! A watch client that only counts events, so that it uses little CPU time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use bytes::Buf;
use kvstore::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use testkit::request;
use tokio::{sync::mpsc, task::JoinSet, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::{bench::raw_codec::RawCodec, client::Client};

/// The timeout for opening a stream with all its watchers.
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
/// Field numbers of `WatchResponse`.
const CREATED_FIELD: u32 = 3;
const EVENTS_FIELD: u32 = 11;

/// A watch stream whose responses are counted.
pub struct CountingStream {
    /// Keeps the sending half open.
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<ResponseSummary>,
}

impl CountingStream {
    /// Opens a stream and waits until all these watchers exist.
    pub async fn open(
        client: &Client,
        watchers: Vec<WatchCreateRequest>,
    ) -> Result<CountingStream> {
        let (requests, request_rx) = mpsc::channel(16);
        let mut pending_watchers = watchers.len();
        let send_requests = async {
            for watcher in watchers {
                let result = requests.send(request::create_watch(watcher)).await;
                result.ok().context("the watch stream has ended")?;
            }
            anyhow::Ok(())
        };
        // Open the stream and send the requests concurrently, because etcd does not respond to the RPC until it
        // receives the first request.
        let await_created = async {
            let codec = RawCodec::new(|response| {
                let summary = decode_summary(response);
                summary.map_err(|error| Status::internal(format!("no response: {error}")))
            });
            let responses = client
                .stream_with(ReceiverStream::new(request_rx), codec)
                .await?;
            let mut stream = CountingStream {
                _requests: requests.clone(),
                responses,
            };
            while pending_watchers > 0 {
                pending_watchers -= usize::from(stream.next().await?.created);
            }
            Ok(stream)
        };
        let open_stream = async { tokio::try_join!(send_requests, await_created) };
        let ((), stream) = timeout(OPEN_TIMEOUT, open_stream)
            .await
            .ok()
            .with_context(|| format!("watchers are not created within {OPEN_TIMEOUT:?}"))??;
        Ok(stream)
    }

    /// The next response.
    pub async fn next(&mut self) -> Result<ResponseSummary> {
        match self.responses.message().await {
            Ok(Some(summary)) => Ok(summary),
            Ok(None) => bail!("the watch stream has ended"),
            Err(status) => bail!("the watch stream broke: {status}"),
        }
    }

    /// Adds the number of events to `events` until the task is aborted.
    pub fn spawn_counter(mut self, events: &Arc<AtomicU64>, tasks: &mut JoinSet<Result<()>>) {
        let events = events.clone();
        tasks.spawn(async move {
            loop {
                events.fetch_add(self.next().await?.events, Relaxed);
            }
        });
    }
}

/// The decoded part of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponseSummary {
    /// Whether it confirms a new watcher.
    pub created: bool,
    /// Number of events.
    pub events: u64,
}

/// Decodes only the [`ResponseSummary`] part of a response.
fn decode_summary(response: &mut impl Buf) -> Result<ResponseSummary, prost::DecodeError> {
    let mut summary = ResponseSummary::default();
    while response.has_remaining() {
        match decode_key(response)? {
            (CREATED_FIELD, WireType::Varint) => summary.created = decode_varint(response)? != 0,
            (field, wire_type) => {
                summary.events += u64::from(field == EVENTS_FIELD);
                skip_field(wire_type, field, response, DecodeContext::default())?;
            }
        }
    }
    Ok(summary)
}

#[cfg(test)]
mod tests {
    use kvstore::pb::etcdserverpb::WatchResponse;
    use prost::Message;

    use super::*;

    #[test]
    fn a_watch_response_summary_has_the_created_flag_and_event_count() {
        let response = WatchResponse {
            header: Some(Default::default()),
            watch_id: 3,
            created: true,
            events: vec![Default::default(); 5],
            ..Default::default()
        };
        let summary = ResponseSummary {
            created: true,
            events: 5,
        };
        assert_eq!(
            decode_summary(&mut &response.encode_to_vec()[..]),
            Ok(summary)
        );
    }
}
