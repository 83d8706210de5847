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

use crate::{bench::reading::Reading, client::Client};

/// Longest time to open a stream with all its watchers.
const OPEN_DEADLINE: Duration = Duration::from_secs(60);
/// Field numbers of `WatchResponse`.
const CREATED: u32 = 3;
const EVENTS: u32 = 11;

/// A watch stream whose responses are counted.
pub struct Counting {
    /// Keeps the sending half open.
    _requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<Counted>,
}

impl Counting {
    /// Opens a stream and waits until all these watchers exist.
    pub async fn open(client: &Client, watchers: Vec<WatchCreateRequest>) -> Result<Counting> {
        let (requests, sent) = mpsc::channel(16);
        let mut missing = watchers.len();
        let asked = async {
            for watcher in watchers {
                let sent = requests.send(request::create(watcher)).await;
                sent.ok().context("the watch stream has ended")?;
            }
            anyhow::Ok(())
        };
        // Call and request run at the same time, because Go's server does not answer the call before the first request.
        let answered = async {
            let codec = Reading::new(|response| {
                let counted = count(response);
                counted.map_err(|error| Status::internal(format!("no response: {error}")))
            });
            let responses = client.stream_with(ReceiverStream::new(sent), codec).await?;
            let mut stream = Counting {
                _requests: requests.clone(),
                responses,
            };
            while missing > 0 {
                missing -= usize::from(stream.next().await?.created);
            }
            Ok(stream)
        };
        let opened = async { tokio::try_join!(asked, answered) };
        let ((), stream) = timeout(OPEN_DEADLINE, opened)
            .await
            .ok()
            .with_context(|| format!("watchers are not created within {OPEN_DEADLINE:?}"))??;
        Ok(stream)
    }

    /// The next response.
    pub async fn next(&mut self) -> Result<Counted> {
        match self.responses.message().await {
            Ok(Some(counted)) => Ok(counted),
            Ok(None) => bail!("the watch stream has ended"),
            Err(status) => bail!("the watch stream broke: {status}"),
        }
    }

    /// Adds the number of events to `events` until the task is aborted.
    pub fn count(mut self, events: &Arc<AtomicU64>, tasks: &mut JoinSet<Result<()>>) {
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
pub struct Counted {
    /// Whether it confirms a new watcher.
    pub created: bool,
    /// Number of events.
    pub events: u64,
}

/// Decodes only the [`Counted`] part of a response.
fn count(response: &mut impl Buf) -> Result<Counted, prost::DecodeError> {
    let mut counted = Counted::default();
    while response.has_remaining() {
        match decode_key(response)? {
            (CREATED, WireType::Varint) => counted.created = decode_varint(response)? != 0,
            (field, wire_type) => {
                counted.events += u64::from(field == EVENTS);
                skip_field(wire_type, field, response, DecodeContext::default())?;
            }
        }
    }
    Ok(counted)
}

#[cfg(test)]
mod tests {
    use kvstore::pb::etcdserverpb::WatchResponse;
    use prost::Message;

    use super::*;

    #[test]
    fn events_and_creations_are_counted() {
        let response = WatchResponse {
            header: Some(Default::default()),
            watch_id: 3,
            created: true,
            events: vec![Default::default(); 5],
            ..Default::default()
        };
        let counted = Counted {
            created: true,
            events: 5,
        };
        assert_eq!(count(&mut &response.encode_to_vec()[..]), Ok(counted));
    }
}
