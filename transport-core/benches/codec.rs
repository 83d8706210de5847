//! Benchmarks encoding and decoding time per message for both stream framings: `cargo bench -p transport-core`.
//!
//! Reports the fastest of several rounds, because the slower ones include interference from other processes.

use std::{
    hint::black_box,
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use transport_core::{
    MemberId,
    frame::{MessageDecoder, MessageEncoder, MsgAppDecoder, MsgAppEncoder},
    priority_queue::{Budget, PriorityQueue, SharedBudget},
    raftpb::{ENTRY_CACHE_BYTES, Entry, EntryCache, Message, MessageType, Output},
};

const ROUNDS: usize = 40;
/// Maximum number of bytes that one round encodes into a single buffer, mimicking a stream writer's batching.
const BATCH_BYTES: usize = 256 << 10;

fn append(index: u64, entries: u64, bytes: usize) -> Message {
    let data = Bytes::from(vec![7; bytes]);
    Message {
        msg_type: MessageType::Append as i32,
        to: 0xb66b_2921_ec55_2136,
        from: 0x5772_99c1_7ddd_c6e8,
        term: 5,
        log_term: 5,
        index,
        entries: (1..=entries)
            .map(|n| Entry {
                entry_type: 0,
                term: 5,
                index: index + n,
                data: data.clone(),
            })
            .collect(),
        commit: index,
        ..Message::default()
    }
}

fn heartbeat() -> Message {
    Message {
        msg_type: MessageType::Heartbeat as i32,
        context: Bytes::from_static(b"12345678"),
        ..append(300, 0, 0)
    }
}

fn report(name: &str, phase: &str, best: Duration, messages: usize) {
    let nanos_per_message = best.as_nanos() as f64 / messages as f64;
    println!("{name:24} {phase:7} {nanos_per_message:9.1} ns/message");
}

fn best_time(mut round: impl FnMut() -> Duration) -> Duration {
    (0..ROUNDS).map(|_| round()).min().unwrap_or_default()
}

/// Builds enough consecutive appends to fill one batch.
fn appends(entries: u64, bytes: usize) -> Vec<Message> {
    let count = (BATCH_BYTES / (entries as usize * (bytes + 20) + 20)).max(1) as u64;
    (0..count)
        .map(|n| append(1000 + n * entries, entries, bytes))
        .collect()
}

/// Benchmarks one codec. This is a macro because the two codecs have no trait in common.
macro_rules! stream {
    ($name:expr, $messages:ident, $encoder:expr, $decoder:expr) => {
        let mut body = BytesMut::with_capacity(2 * BATCH_BYTES);
        let encode = best_time(|| {
            body.clear();
            let mut encoder = $encoder();
            let start = Instant::now();
            for message in &$messages {
                black_box(encoder.encode(message, &mut body)).ok();
            }
            start.elapsed()
        });
        report($name, "encode", encode, $messages.len());
        let body = Bytes::copy_from_slice(&body);
        let decode = best_time(|| {
            let mut decoder = $decoder();
            let start = Instant::now();
            decoder.feed(body.clone());
            while let Ok(Some(message)) = decoder.next() {
                black_box(message);
            }
            start.elapsed()
        });
        report($name, "decode", decode, $messages.len());
    };
}

fn bench_queue(name: &str, messages: &[Message]) {
    let mut queue = PriorityQueue::new(Budget::default(), Some(SharedBudget::default()));
    let mut batch = Vec::with_capacity(messages.len());
    let time = best_time(|| {
        let queued: Vec<Message> = messages.to_vec();
        batch.clear();
        let start = Instant::now();
        for message in queued {
            black_box(queue.push(message).is_ok());
        }
        queue.drain(usize::MAX, &mut batch);
        start.elapsed()
    });
    report(name, "lane", time, messages.len());
}

/// Measures how long a leader takes to encode its appends for all followers, first by encoding the entries separately
/// for each follower and then by sharing the encoded entries.
fn bench_fan_out(name: &str, messages: &[Message], followers: usize) {
    let mut outputs: Vec<Output> = (0..followers).map(|_| Output::new()).collect();
    let separate_time = best_time(|| {
        let batch = vec![messages.to_vec(); followers];
        let start = Instant::now();
        for (messages, output) in batch.into_iter().zip(&mut outputs) {
            let mut encoder = MsgAppEncoder::new();
            for message in messages {
                black_box(encoder.encode(&message, output)).ok();
            }
            while let Some(chunk) = output.pop() {
                black_box(chunk);
            }
        }
        start.elapsed()
    });
    report(name, "alone", separate_time, messages.len());
    let shared_time = best_time(|| {
        let batch = vec![messages.to_vec(); followers];
        let start = Instant::now();
        let mut cache = EntryCache::new(ENTRY_CACHE_BYTES);
        for (mut messages, output) in batch.into_iter().zip(&mut outputs) {
            let mut encoder = MsgAppEncoder::new();
            for message in &mut messages {
                if let Some(entries) = cache.share(message) {
                    black_box(encoder.encode_shared(message, &entries, output)).ok();
                }
            }
            while let Some(chunk) = output.pop() {
                black_box(chunk);
            }
        }
        start.elapsed()
    });
    report(name, "once", shared_time, messages.len());
}

fn main() {
    for (name, entries, bytes) in [
        ("append 1 x 64 B", 1, 64),
        ("append 1 x 1 KiB", 1, 1024),
        ("append 64 x 1 KiB", 64, 1024),
        ("append 64 x 256 B", 64, 256),
    ] {
        let messages = appends(entries, bytes);
        let decoder = || MsgAppDecoder::new(MemberId(2), MemberId(1));
        stream!(name, messages, MsgAppEncoder::new, decoder);
        let message_name = format!("{name}, message");
        stream!(
            &message_name,
            messages,
            MessageEncoder::new,
            MessageDecoder::new
        );
        bench_queue(name, &messages);
    }
    let heartbeats = vec![heartbeat(); 4000];
    stream!(
        "heartbeat",
        heartbeats,
        MessageEncoder::new,
        MessageDecoder::new
    );
    for (entries, bytes) in [(1, 64), (1, 256), (64, 256), (1, 16 << 10)] {
        let messages = appends(entries, bytes);
        for followers in [2, 4] {
            let name = format!("{entries} x {bytes} B to {followers}");
            bench_fan_out(&name, &messages, followers);
        }
    }
}
