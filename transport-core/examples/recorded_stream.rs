//! Decodes a stream recorded from an etcd member. The example validates the response head as a dialing member would,
//! then decodes the body in small chunks, as if it were arriving from a socket.
//!
//! ```sh
//! cargo run -p transport-core --example recorded_stream
//! cargo run -p transport-core --example recorded_stream -- message FILE
//! cargo run -p transport-core --example recorded_stream -- msgapp FILE ID_OF_THE_RECEIVER ID_OF_THE_SENDER
//! ```
//!
//! A recording contains the bytes that one member sent over one connection, as captured by `nc` or `tcpflow`. The
//! `decode_recording` function shows how to use this crate. The rest is HTTP parsing that a client library would normally do for
//! you.

use std::{env, error::Error, fs};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use transport_core::{
    MemberId,
    frame::{FrameError, MessageDecoder, MsgAppDecoder},
    handshake::{DialVerdict, StreamKind, Version},
    raftpb::Message,
};

/// The version of the local member.
const LOCAL_VERSION: Version = Version::new(3, 6, 0);
/// Size of the simulated socket reads. Frame boundaries do not have to line up with them.
const CHUNK_BYTES: usize = 100;

/// Returns the messages of a recorded stream, in order.
///
/// `to` is the member that requested the stream, and `from` is the sender. The decoder needs both because the append
/// stream's compact frames omit them.
pub(crate) fn decode_recording(
    recording: &[u8],
    kind: StreamKind,
    to: MemberId,
    from: MemberId,
) -> Result<Vec<Message>, Box<dyn Error>> {
    let (status, headers, rest) = read_head(recording)?;
    match DialVerdict::read(LOCAL_VERSION, kind, status, &headers, &[]) {
        DialVerdict::Accepted => {}
        rejection => return Err(format!("this is no stream to read from: {rejection:?}").into()),
    }
    // Decoders track the last entry they saw, so each connection needs a new one.
    let mut decoder = match kind {
        StreamKind::Message => Decoder::Message(MessageDecoder::new()),
        StreamKind::MsgAppV2 => Decoder::MsgApp(MsgAppDecoder::new(to, from)),
    };
    let mut messages = Vec::new();
    let body = decode_chunked(rest);
    for start in (0..body.len()).step_by(CHUNK_BYTES) {
        decoder.feed(body.slice(start..body.len().min(start + CHUNK_BYTES)));
        // One chunk can yield any number of messages, including none.
        while let Some(message) = decoder.next()? {
            messages.push(message);
        }
    }
    Ok(messages)
}

/// A decoder for one of the two framings.
enum Decoder {
    Message(MessageDecoder),
    MsgApp(MsgAppDecoder),
}

impl Decoder {
    fn feed(&mut self, chunk: Bytes) {
        match self {
            Decoder::Message(decoder) => decoder.feed(chunk),
            Decoder::MsgApp(decoder) => decoder.feed(chunk),
        }
    }

    fn next(&mut self) -> Result<Option<Message>, FrameError> {
        match self {
            Decoder::Message(decoder) => decoder.next(),
            Decoder::MsgApp(decoder) => decoder.next(),
        }
    }
}

/// Parses the response head, returning the status, the headers and the remaining bytes.
fn read_head(recording: &[u8]) -> Result<(StatusCode, HeaderMap, &[u8]), Box<dyn Error>> {
    let end = recording
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .ok_or("no end of the head")?;
    let mut lines = str::from_utf8(&recording[..end])?.split("\r\n");
    let status = lines.next().and_then(|line| line.split(' ').nth(1));
    let status = status.ok_or("no status line")?.parse()?;
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(':').ok_or("a header without a colon")?;
        headers.append(
            name.parse::<HeaderName>()?,
            value.trim().parse::<HeaderValue>()?,
        );
    }
    Ok((status, headers, &recording[end + 4..]))
}

/// Decodes a body in chunked transfer encoding. The recording may be truncated at any point.
fn decode_chunked(mut rest: &[u8]) -> Bytes {
    let mut body = Vec::new();
    while let Some(end) = rest.windows(2).position(|window| window == b"\r\n") {
        let size = str::from_utf8(&rest[..end]).ok();
        let size = size.and_then(|digits| usize::from_str_radix(digits, 16).ok());
        let Some(size @ 1..) = size else { break };
        let data = &rest[end + 2..];
        body.extend_from_slice(&data[..size.min(data.len())]);
        rest = data.get(size + 2..).unwrap_or_default();
    }
    body.into()
}

fn print(message: &Message) {
    if message.is_link_heartbeat() {
        return println!("link heartbeat");
    }
    let kind = message.kind().map(|kind| format!("{kind:?}"));
    println!(
        "{:22} {} → {}  term {:3}  index {:5}  commit {:5}  {} entries, {} bytes{}",
        kind.unwrap_or_else(|| format!("type {}", message.msg_type)),
        MemberId(message.from),
        MemberId(message.to),
        message.term,
        message.index,
        message.commit,
        message.entries.len(),
        message
            .entries
            .iter()
            .map(|entry| entry.data.len())
            .sum::<usize>(),
        if message.reject { "  rejected" } else { "" },
    );
}

#[allow(dead_code, reason = "the test of this example calls `join`")]
fn main() -> Result<(), Box<dyn Error>> {
    let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let recorded = |kind, name, [to, from]: [u64; 2]| {
        let file = format!("{fixtures}/{name}");
        (kind, file, MemberId(to), MemberId(from))
    };
    let members = [0x5ce0_794a_533f_a0dd, 0x692b_ffaf_34d1_0007];
    let streams = match arguments[..] {
        [] => vec![
            recorded(
                StreamKind::Message,
                "message-from-3.6.16-leader.http",
                members,
            ),
            recorded(StreamKind::MsgAppV2, "msgapp-from-3.6.16.http", members),
        ],
        ["message", file] => {
            vec![(StreamKind::Message, file.into(), MemberId(0), MemberId(0))]
        }
        ["msgapp", file, to, from] => {
            vec![(
                StreamKind::MsgAppV2,
                file.into(),
                to.parse()?,
                from.parse()?,
            )]
        }
        _ => return Err("usage: recorded_stream [message FILE | msgapp FILE TO FROM]".into()),
    };
    for (kind, file, to, from) in streams {
        println!("{kind} in {file}");
        for message in decode_recording(&fs::read(&file)?, kind, to, from)? {
            print(&message);
        }
    }
    Ok(())
}
