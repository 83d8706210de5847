#![doc = include_str!("../README.md")]
//!
//! # Modules
//!
//! | module | contents |
//! |---|---|
//! | [`id`] | [`MemberId`] and [`ClusterId`], derived, parsed and formatted as in etcd |
//! | [`raftpb`] | Raft messages, a decoder for untrusted input and a fast encoder |
//! | [`frame`] | framing for streams and snapshots |
//! | [`http1`] | the HTTP heads and chunked body of a stream |
//! | [`handshake`] | validation of peer requests, and the responses to rejected ones |
//! | [`route`] | channel selection for outgoing messages |
//! | [`priority_queue`] | priority queues that are bounded in bytes and send heartbeats first |
//! | [`status`] | peer reachability |
//! | [`metrics`] | metric declarations and handles, for the crates built on this one |
//! | [`failpoint`](mod@failpoint) | failpoints, where tests can crash or delay a member |
//!
//! **Architecture invariant.** This crate never performs I/O, reads a clock, spawns a task, logs, or depends on a
//! runtime. The same input always produces the same output. Untrusted input never causes a panic, and decoding it
//! allocates at most a small multiple of its size; `tests/memory.rs` verifies this with a counting allocator.
//!
//! # How a message travels
//!
//! 1. [`route::pick`] selects a channel: the append stream, the message stream, or a POST request.
//! 2. A [`priority_queue::PriorityQueue`] holds the message until the channel is ready to write.
//! 3. The stream's encoder ([`frame::MsgAppEncoder`] or [`frame::MessageEncoder`]) or [`raftpb::encode_message`]
//!    encodes it. A [`raftpb::Output`] references payloads of 4 KiB or more instead of copying them. With a
//!    [`raftpb::EntryCache`], entries sent to several members are encoded only once.
//! 4. The bytes go out on a stream that the receiver opened earlier. At that time, the sender validated the request
//!    with [`handshake::check_stream`], and the receiver checked the response with [`handshake::DialVerdict`].
//! 5. The receiver's decoder returns the message, whose entry data is sliced from the received bytes.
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
//! let local = Identity::new(MemberId(1), cluster, Version::new(3, 6, 0));
//! let request_from = |from: u64| {
//!     let remote = Identity::new(MemberId(from), cluster, Version::new(3, 5, 0));
//!     let headers = remote.request_headers(Some(local.id));
//!     let path = StreamKind::Message.path(remote.id);
//!     check_stream(&local, &Method::GET, &path, &headers, &Members)
//! };
//! assert_eq!(request_from(2)?.from, MemberId(2));
//! let verdict = request_from(3).unwrap_err();
//! assert_eq!((verdict.status(), &verdict.body()[..]), (StatusCode::GONE, "removed member\n"));
//! # Ok::<(), Verdict>(())
//! ```
//!
//! # Queueing for a connection
//!
//! ```
//! use transport_core::{priority_queue::{Budget, PriorityQueue}, raftpb::{Message, MessageType}};
//!
//! let mut queue = PriorityQueue::new(Budget::default(), None);
//! for (kind, commit) in [(MessageType::Append, 1), (MessageType::Heartbeat, 1), (MessageType::Heartbeat, 2)] {
//!     let message = Message { msg_type: kind as i32, commit, ..Message::default() };
//!     queue.push(message).map_err(|rejected| rejected.reason).unwrap();
//! }
//! let mut batch = Vec::new();
//! queue.drain(64 << 10, &mut batch);
//! let kinds: Vec<_> = batch.iter().map(|m| (m.kind().unwrap(), m.commit)).collect();
//! assert_eq!(kinds, [(MessageType::Heartbeat, 2), (MessageType::Append, 1)]);
//! ```
//!
//! # Limits and errors
//!
//! Every input and every queue is bounded, either by a [`priority_queue::Budget`] or by a constant whose name ends in `_MAX`. The
//! documentation of each limit explains what happens when it is exceeded.
//!
//! After an error, a decoder returns no more messages. Close the connection and use a new decoder for the next one.
//! When a request is rejected, the [`handshake::Verdict`] has the same status, headers and body that an etcd member
//! would send. The status is never 403, which an etcd member interprets as its own removal from the cluster. Messages
//! of an unknown type decode successfully, and the receiver should drop them.
//!
//! # Versions
//!
//! This crate can read the output of etcd 3.4 to 3.8, and all of those versions can read its output.
//! `tests/protocol/captures.rs` and `golden.rs` check it against bytes captured from real members.

#![forbid(unsafe_code)]

pub mod failpoint;
pub mod frame;
pub mod handshake;
pub mod http1;
pub mod id;
pub mod metrics;
pub mod priority_queue;
pub mod raftpb;
pub mod route;
pub mod status;

pub use id::{ClusterId, MemberId};
