//! Peak memory during decoding is at most a small multiple of the input size. A valid message needs at most one
//! allocation to decode, and none to encode.
//!
//! This binary has only one test, because the allocator counts for the whole process.

mod support;

use std::sync::atomic::Ordering::Relaxed;

use bytes::{Bytes, BytesMut};
use proptest::{
    collection::vec,
    prelude::*,
    strategy::ValueTree,
    test_runner::{Config, TestRunner},
};
use testkit::allocator::{ALLOCATION_COUNT, CountingAllocator, LIVE_BYTES, PEAK_BYTES};
use transport_core::{
    MemberId,
    frame::{MessageDecoder, MessageEncoder, MsgAppDecoder, MsgAppEncoder, snapshot},
    raftpb::*,
};

use support::chunks;

/// The memory limit: a multiple of the input size, plus a fixed overhead for any input.
const MAX_BYTES_PER_INPUT_BYTE: usize = 16;
const MAX_OVERHEAD_BYTES: usize = 64 << 10;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// Returns the peak number of bytes allocated while `work` runs.
fn peak_bytes<R>(work: impl FnOnce() -> R) -> usize {
    let before = LIVE_BYTES.load(Relaxed);
    PEAK_BYTES.store(before, Relaxed);
    let result = work();
    let peak = PEAK_BYTES.load(Relaxed) - before;
    drop(result);
    peak
}

fn count_allocations<R>(work: impl FnOnce() -> R) -> (usize, R) {
    let before = ALLOCATION_COUNT.load(Relaxed);
    let result = work();
    (ALLOCATION_COUNT.load(Relaxed) - before, result)
}

/// Decodes the input in chunks with all three decoders, retaining the messages. Returns the peak memory usage.
fn decode_everything(bytes: &Bytes, sizes: &[usize]) -> usize {
    let mut max_peak = peak_bytes(|| decode_message(bytes.clone()));
    max_peak = max_peak.max(peak_bytes(|| decode_snapshot(bytes.clone())));
    max_peak = max_peak.max(peak_bytes(|| decode_conf_state(bytes.clone())));
    max_peak = max_peak.max(peak_bytes(|| {
        let mut decoder = MessageDecoder::new();
        let mut messages = Vec::with_capacity(1);
        for chunk in chunks(bytes, sizes) {
            decoder.feed(chunk);
            messages.clear();
            while let Ok(Some(message)) = decoder.next() {
                messages.clear();
                messages.push(message);
            }
        }
        (decoder, messages)
    }));
    max_peak = max_peak.max(peak_bytes(|| {
        let mut decoder = MsgAppDecoder::new(MemberId(2), MemberId(1));
        let mut messages = Vec::with_capacity(1);
        for chunk in chunks(bytes, sizes) {
            decoder.feed(chunk);
            while let Ok(Some(message)) = decoder.next() {
                messages.clear();
                messages.push(message);
            }
        }
        (decoder, messages)
    }));
    max_peak.max(peak_bytes(|| {
        let mut decoder = snapshot::EnvelopeDecoder::new(snapshot::ENVELOPE_BYTES_MAX);
        let mut envelope = None;
        for chunk in chunks(bytes, sizes) {
            match decoder.feed(chunk) {
                Ok(None) => {}
                other => {
                    envelope = other.ok();
                    break;
                }
            }
        }
        (decoder, envelope)
    }))
}

/// Short inputs that could take a lot of memory to decode.
fn hostile_inputs() -> Vec<(&'static str, Vec<u8>)> {
    let framed = |tag: Option<u8>, body: &[u8]| {
        let length = (body.len() as u64).to_be_bytes();
        let tag = tag.iter().copied();
        tag.chain(length)
            .chain(body.iter().copied())
            .collect::<Vec<u8>>()
    };
    let compact = |count: u64, body: &[u8]| [&[1][..], &count.to_be_bytes(), body].concat();
    let empty_entries = b"\x3a\x00".repeat(100_000);
    let small_entries = b"\x3a\x04\x10\x01\x18\x01".repeat(50_000);
    let interleaved_entries = b"\x3a\x02\x18\x01\x40\x01".repeat(50_000);
    let unpacked_ids = b"\x08\x01".repeat(100_000);
    let packed_ids = [&[0x0a, 0xa0, 0x8d, 0x06][..], &[1; 100_000]].concat();
    let snapshots = b"\x4a\x06\x12\x04\x0a\x02\x08\x01".repeat(50_000);
    vec![
        ("empty entries", empty_entries.clone()),
        ("empty entries in a frame", framed(None, &empty_entries)),
        (
            "empty entries in a full append",
            framed(Some(2), &empty_entries),
        ),
        ("small entries", small_entries.clone()),
        ("small entries in a frame", framed(None, &small_entries)),
        (
            "small entries in a full append",
            framed(Some(2), &small_entries),
        ),
        ("interrupted runs of entries", interleaved_entries),
        ("ids one by one", unpacked_ids),
        ("ids packed", packed_ids),
        ("snapshots merged", snapshots),
        (
            "empty entries in the compact form",
            compact(100_000, &[0; 800_000]),
        ),
        (
            "more compact entries promised than sent",
            compact(1 << 25, &[0; 80_000]),
        ),
        (
            "as many compact entries as allowed",
            compact(1 << 26, &[0; 64]),
        ),
        ("a length promised", (512u64 << 20).to_be_bytes().to_vec()),
        (
            "a full append promised",
            framed(Some(2), b"")[..1]
                .iter()
                .copied()
                .chain((512u64 << 20).to_be_bytes())
                .collect(),
        ),
        (
            "an envelope promised",
            (64u64 << 20)
                .to_be_bytes()
                .iter()
                .chain(&[0; 3])
                .copied()
                .collect(),
        ),
    ]
}

fn hostile_input_is_bounded() {
    for (name, bytes) in hostile_inputs() {
        let bytes = Bytes::from(bytes);
        for sizes in [&[usize::MAX >> 1][..], &[1], &[1000], &[65_536]] {
            // The first clone of a `Bytes` allocates its shared state, so clone it before measuring.
            let _shared_handle = bytes.clone();
            let max_peak = decode_everything(&bytes, sizes);
            let bound = MAX_BYTES_PER_INPUT_BYTE * bytes.len() + MAX_OVERHEAD_BYTES;
            assert!(
                max_peak <= bound,
                "{name} in pieces of {sizes:?}: {max_peak} > {bound}"
            );
        }
    }
}

fn random_input_is_bounded() {
    let mut runner = TestRunner::new(Config::default());
    let byte = prop_oneof![0u8..20, Just(0x3a), Just(0x4a), Just(0x62), any::<u8>()];
    let strategy = (vec(byte, 0..4000), vec(1usize..3000, 1..4));
    for _ in 0..300 {
        let (bytes, sizes) = strategy.new_tree(&mut runner).unwrap().current();
        let bytes = Bytes::from(bytes);
        let max_peak = decode_everything(&bytes, &sizes);
        assert!(
            max_peak <= MAX_BYTES_PER_INPUT_BYTE * bytes.len() + MAX_OVERHEAD_BYTES,
            "{max_peak} for {bytes:?}"
        );
    }
}

fn append(index: u64) -> Message {
    Message {
        msg_type: MessageType::Append as i32,
        to: 2,
        from: 1,
        term: 5,
        log_term: 5,
        index,
        entries: vec![Entry {
            entry_type: 0,
            term: 5,
            index: index + 1,
            data: Bytes::from_static(&[7; 64]),
        }],
        commit: index,
        ..Message::default()
    }
}

fn valid_messages_cost_one_allocation() {
    const MESSAGES: usize = 1000;
    let messages: Vec<Message> = (1..=MESSAGES as u64).map(append).collect();
    let mut buf = BytesMut::with_capacity(1 << 20);
    let mut encoder = MsgAppEncoder::new();
    let (count, ()) = count_allocations(|| {
        for message in &messages {
            encoder.encode(message, &mut buf).unwrap();
        }
    });
    assert_eq!(count, 0, "encoding appends");
    let body = buf.split().freeze();
    let mut decoder = MsgAppDecoder::new(MemberId(2), MemberId(1));
    let mut decoded = Vec::with_capacity(messages.len());
    let (count, ()) = count_allocations(|| {
        decoder.feed(body);
        while let Some(message) = decoder.next().unwrap() {
            decoded.push(message);
        }
    });
    assert_eq!(decoded, messages);
    let slack = 4; // the queue of chunks, and the buffer's reference count
    assert!(count <= MESSAGES + slack, "decoding appends: {count}");

    let mut encoder = MessageEncoder::new();
    let heartbeat = Message {
        msg_type: MessageType::Heartbeat as i32,
        context: Bytes::from_static(b"12345678"),
        ..append(1)
    };
    let heartbeat = Message {
        entries: Vec::new(),
        ..heartbeat
    };
    buf.reserve(1 << 20);
    let (count, ()) = count_allocations(|| {
        for _ in 0..MESSAGES {
            encoder.encode(&heartbeat, &mut buf).unwrap();
        }
    });
    assert_eq!(count, 0, "encoding heartbeats");
    let mut decoder = MessageDecoder::new();
    let (count, ()) = count_allocations(|| {
        decoder.feed(buf.split().freeze());
        while let Some(message) = decoder.next().unwrap() {
            assert_eq!(message.context, heartbeat.context);
        }
    });
    assert!(count <= slack, "decoding heartbeats: {count}");
}

#[test]
fn memory_is_bounded_by_the_input() {
    hostile_input_is_bounded();
    random_input_is_bounded();
    valid_messages_cost_one_allocation();
}
