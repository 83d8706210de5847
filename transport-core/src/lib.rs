#![doc = include_str!("../README.md")]
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`id`] | [`MemberId`] and [`ClusterId`], as etcd derives, parses and prints them |
//! | [`raftpb`] | raft messages, a decoder for untrusted bytes and a fast encoder |
//! | [`frame`] | the framings of streams and snapshots |
//! | [`http1`] | the heads and the chunked body of a stream |
//! | [`handshake`] | which requests are accepted, and the answers to the others |
//! | [`route`] | the channel for a message |
//! | [`lane`] | queues with a limit in bytes, in which heartbeats never wait |
//! | [`status`] | whether a peer is reachable |
//! | [`metrics`] | declarations and handles of metrics, for the crates above this one |
//! | [`failpoint`](mod@failpoint) | places where tests end or delay a member |
//!
//! **Architecture invariant.** Nothing here does I/O, reads a clock, spawns a task, logs or depends on a runtime. The
//! same input always gives the same output. Untrusted bytes never cause a panic, and take at most a small multiple of
//! their length in memory; `tests/memory.rs` checks that with a counting allocator.
//!
//! # How a message travels
//!
//! 1. [`route::pick`] picks its channel: the append stream, the message stream, or a POST.
//! 2. [`lane::Lane`] queues it until the channel can write.
//! 3. The encoder of the stream ([`frame::MsgAppEncoder`] or [`frame::MessageEncoder`]) or [`raftpb::encode_message`]
//!    encodes it. Payloads of 4 KiB or more are not copied into a [`raftpb::Output`]. With a [`raftpb::EntryCache`],
//!    entries for several members are encoded once.
//! 4. The receiver has requested the stream. The sender has checked the request with [`handshake::check_stream`], and
//!    the receiver the answer with [`handshake::DialVerdict`].
//! 5. The receiver's decoder returns the message. Its entries are slices of the received bytes.
//!
//! # Accepting a stream
//!
//! ```
//! use http::{Method, StatusCode};
//! use transport_core::{ClusterId, MemberId, handshake::*};
//!
//! struct Members;
//! impl Membership for Members {
//!     fn is_removed(&self, id: MemberId) -> bool { id == MemberId(3) }
//!     fn is_peer(&self, id: MemberId) -> bool { id == MemberId(2) }
//! }
//!
//! let cluster = ClusterId(0xc1);
//! let ours = Identity::new(MemberId(1), cluster, Version::new(3, 6, 0));
//! let ask = |from: u64| {
//!     let theirs = Identity::new(MemberId(from), cluster, Version::new(3, 5, 0));
//!     let headers = theirs.request_headers(Some(ours.id));
//!     let path = StreamKind::Message.path(theirs.id);
//!     check_stream(&ours, &Method::GET, &path, &headers, &Members)
//! };
//! assert_eq!(ask(2)?.from, MemberId(2));
//! let verdict = ask(3).unwrap_err();
//! assert_eq!((verdict.status(), &verdict.body()[..]), (StatusCode::GONE, "removed member\n"));
//! # Ok::<(), Verdict>(())
//! ```
//!
//! # Queueing for a connection
//!
//! ```
//! use transport_core::{lane::{Budget, Lane}, raftpb::{Message, MessageType}};
//!
//! let mut lane = Lane::new(Budget::default(), None);
//! for (kind, commit) in [(MessageType::Append, 1), (MessageType::Heartbeat, 1), (MessageType::Heartbeat, 2)] {
//!     let message = Message { msg_type: kind as i32, commit, ..Message::default() };
//!     lane.push(message).map_err(|refused| refused.reason).unwrap();
//! }
//! let mut batch = Vec::new();
//! lane.drain(64 << 10, &mut batch);
//! let kinds: Vec<_> = batch.iter().map(|m| (m.kind().unwrap(), m.commit)).collect();
//! assert_eq!(kinds, [(MessageType::Heartbeat, 2), (MessageType::Append, 1)]);
//! ```
//!
//! # Limits and errors
//!
//! Every input and every queue has a limit: [`lane::Budget`], or a constant whose name ends in `_MAX`. Its
//! documentation says what happens beyond it.
//!
//! After an error, a decoder returns no more messages. Close its connection, and use a new decoder for the next one.
//! For a refused request, a [`handshake::Verdict`] contains the same status, headers and body as the answer of a Go
//! member. It is never 403, because Go members take that for their own removal. A message of an unknown type is
//! decoded, and the receiver should drop it.
//!
//! # Versions
//!
//! This crate reads what etcd 3.4 to 3.8 write, and writes what all of them read. `tests/protocol/captures.rs` and
//! `golden.rs` compare it with bytes of real members.

#![forbid(unsafe_code)]

pub mod failpoint;
pub mod frame;
pub mod handshake;
pub mod http1;
pub mod id;
pub mod lane;
pub mod metrics;
pub mod raftpb;
pub mod route;
pub mod status;

pub use id::{ClusterId, MemberId};
