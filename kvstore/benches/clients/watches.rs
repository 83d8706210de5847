//! Clients that watch. They only count events.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes, BytesMut};
use h2::{RecvStream, SendStream};
use kvstore::pb::etcdserverpb::WatchCreateRequest;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde::Deserialize;
use serde_json::{Value, json};
use testkit::request;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    BenchResult, MeasurementWindow,
    connection::{Connection, PREFIX_BYTES, framed, status},
    error_text, percentiles,
    rpcs::{Clients, PUT, put},
};

/// Field numbers of `WatchResponse`.
const CREATED: u32 = 3;
const EVENTS: u32 = 11;
/// Timeout of an expected response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// One client that puts a key, and one that watches it.
#[derive(Deserialize)]
pub(crate) struct PutToEvent {
    url: String,
    key: String,
    value_bytes: usize,
    #[serde(flatten)]
    span: MeasurementWindow,
}

/// Puts a key repeatedly, each time after the previous response and event. Returns the latencies of responses and
/// events in microseconds.
pub(crate) async fn put_to_event(load: PutToEvent) -> BenchResult<Value> {
    let put_connection = Connection::open(&load.url, None).await?;
    let watch_connection = Connection::open(&load.url, None).await?;
    let mut watch = Watch::open(&watch_connection, request::watch(&load.key, "", 0), 1).await?;
    let value = vec![b'v'; load.value_bytes];
    let request = put(load.key.clone().into(), value.into());
    let mut response_latencies = Vec::new();
    let mut event_latencies = Vec::new();
    let mut run = async |length_ms| {
        response_latencies.clear();
        event_latencies.clear();
        let phase_started = Instant::now();
        while phase_started.elapsed() < Duration::from_millis(length_ms) {
            let started = Instant::now();
            let response = async {
                put_connection.unary(PUT, request.clone()).await?;
                Ok(started.elapsed())
            };
            let event = async {
                watch.wait_for_event().await?;
                Ok::<_, String>(started.elapsed())
            };
            let (response, event) = tokio::try_join!(response, event)?;
            response_latencies.push(response);
            event_latencies.push(event);
        }
        Ok::<_, String>(())
    };
    run(load.span.warm_up_ms).await?;
    println!("measuring");
    run(load.span.length_ms).await?;
    Ok(json!({
        "answer_us": percentiles(response_latencies),
        "event_us": percentiles(event_latencies),
    }))
}

/// Watchers of one key, and clients that put it.
#[derive(Deserialize)]
pub(crate) struct FanOut {
    url: String,
    key: String,
    /// Each stream has its own connection.
    streams: usize,
    watchers_per_stream: usize,
    /// Each client has its own connection.
    putters: usize,
    value_bytes: usize,
    #[serde(flatten)]
    span: MeasurementWindow,
}

/// Runs the load. Returns the number of events during the measurement.
pub(crate) async fn fan_out(load: FanOut) -> BenchResult<Value> {
    let events = Arc::new(AtomicU64::new(0));
    let mut readers = JoinSet::<BenchResult>::new();
    for _ in 0..load.streams {
        let connection = Connection::open(&load.url, None).await?;
        let create_request = request::watch(&load.key, "", 0);
        let mut watch = Watch::open(&connection, create_request, load.watchers_per_stream).await?;
        let events = events.clone();
        readers.spawn(async move {
            loop {
                events.fetch_add(watch.next().await?.events, Ordering::Relaxed);
            }
        });
    }
    let mut clients = Clients::default();
    for _ in 0..load.putters {
        let connection = Connection::open(&load.url, None).await?;
        let key = load.key.clone();
        let value = vec![b'v'; load.value_bytes];
        clients.put(connection, value.into(), move |_| key.clone());
    }
    load.span.warm_up().await;
    let before = events.load(Ordering::Relaxed);
    let started = Instant::now();
    tokio::select! {
        () = load.span.wait_until_end() => {}
        Some(result) = readers.join_next() => result.map_err(error_text)??,
    }
    let results = json!({
        "events": events.load(Ordering::Relaxed) - before,
        "seconds": started.elapsed().as_secs_f64(),
    });
    clients.stop().await?;
    Ok(results)
}

/// A watch stream.
pub(crate) struct Watch {
    /// Keeps the request stream open.
    _requests: SendStream<Bytes>,
    responses: RecvStream,
    /// The incomplete message at the end of the received data.
    received: BytesMut,
}

impl Watch {
    /// Opens a stream with `watchers` identical watchers.
    pub(crate) async fn open(
        connection: &Connection,
        create_request: WatchCreateRequest,
        watchers: usize,
    ) -> BenchResult<Watch> {
        let (response, mut requests) = connection.start_rpc("/etcdserverpb.Watch/Watch").await?;
        let create = framed(&request::create_watch(create_request));
        for _ in 0..watchers {
            requests
                .send_data(create.clone(), false)
                .map_err(error_text)?;
        }
        let response = timeout(RESPONSE_TIMEOUT, response);
        let response = response.await.map_err(error_text)?.map_err(error_text)?;
        if let Some(status) = status(response.headers()) {
            status?;
        }
        let mut watch = Watch {
            _requests: requests,
            responses: response.into_body(),
            received: BytesMut::new(),
        };
        let mut missing = watchers as u64;
        while missing > 0 {
            let counts = timeout(RESPONSE_TIMEOUT, watch.next()).await;
            missing -= counts.map_err(error_text)??.created;
        }
        Ok(watch)
    }

    /// Waits for an event.
    async fn wait_for_event(&mut self) -> BenchResult {
        while timeout(RESPONSE_TIMEOUT, self.next())
            .await
            .map_err(error_text)??
            .events
            == 0
        {}
        Ok(())
    }

    /// Counts the events and created watchers in the next chunk of the stream.
    async fn next(&mut self) -> BenchResult<ResponseCounts> {
        let mut counts = ResponseCounts::default();
        self.for_each_message(|_, message| counts.add(message).map_err(error_text))
            .await?;
        Ok(counts)
    }

    /// Waits for the next chunk of the stream. Calls `visit` for each message that the chunk completes, with the buffer
    /// that holds the message.
    pub(crate) async fn for_each_message(
        &mut self,
        mut visit: impl FnMut(&Bytes, &[u8]) -> BenchResult,
    ) -> BenchResult {
        let data = self.responses.data().await.ok_or("the stream has ended")?;
        let data = data.map_err(error_text)?;
        let window = self.responses.flow_control();
        window.release_capacity(data.len()).map_err(error_text)?;
        let mut unread = if self.received.is_empty() {
            data
        } else {
            self.received.extend_from_slice(&data);
            self.received.split().freeze()
        };
        while let Some((prefix, rest)) = unread.split_at_checked(PREFIX_BYTES) {
            let length = (&prefix[1..]).get_u32() as usize;
            let Some(message) = rest.get(..length) else {
                break;
            };
            visit(&unread, message)?;
            unread.advance(PREFIX_BYTES + length);
        }
        self.received.extend_from_slice(&unread);
        Ok(())
    }
}

/// Counts of what the watch responses contain.
#[derive(Default)]
struct ResponseCounts {
    /// Number of created watchers.
    created: u64,
    events: u64,
}

impl ResponseCounts {
    fn add(&mut self, mut response: &[u8]) -> Result<(), prost::DecodeError> {
        while response.has_remaining() {
            match decode_key(&mut response)? {
                (CREATED, WireType::Varint) => self.created += decode_varint(&mut response)?,
                (field, WireType::LengthDelimited) => {
                    self.events += u64::from(field == EVENTS);
                    let length = decode_varint(&mut response)? as usize;
                    response = response.get(length..).unwrap_or_default();
                }
                (field, wire_type) => {
                    skip_field(wire_type, field, &mut response, DecodeContext::default())?;
                }
            }
        }
        Ok(())
    }
}
