//! Snapshots between two transports, and what can interrupt them.

mod lost;
mod receiving;
mod resuming;
mod sending;

use std::{
    fs, io,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use crate::common::{
    self, Member, Report,
    raw::{RawConnection, encode_chunk, encode_response, request},
    snapshot, with_timeout,
};
use testkit::recorder::TestRecorder;
use tokio::sync::oneshot;
use transport_core::{MemberId, frame::snapshot::encode_envelope, raftpb::Message};
use transport_http::{
    OutgoingSnapshot, SharedRecorder, SnapDir, SnapshotSink, SnapshotSource, SnapshotStatus,
    SnapshotWriter, TransportConfig,
};

/// A snapshot source that declares `declared_len` bytes, returns `actual_len` bytes, and then fails if `error` is set.
struct Database {
    declared_len: u64,
    actual_len: u64,
    error: Option<&'static str>,
    offset: u64,
}

impl Database {
    fn with_len(bytes: u64) -> Database {
        Database {
            declared_len: bytes,
            actual_len: bytes,
            error: None,
            offset: 0,
        }
    }

    fn byte(offset: u64) -> u8 {
        (offset * 31 % 251) as u8
    }

    fn content(bytes: u64) -> Vec<u8> {
        (0..bytes).map(Database::byte).collect()
    }
}

impl SnapshotSource for Database {
    fn len(&self) -> u64 {
        self.declared_len
    }

    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let remaining = (self.actual_len - self.offset) as usize;
        // The read size is aligned with neither chunks nor buffers.
        let len = remaining.min(buf.len()).min(70_001);
        for byte in &mut buf[..len] {
            *byte = Database::byte(self.offset);
            self.offset += 1;
        }
        match self.error {
            Some(error) if len == 0 => Err(io::Error::other(error)),
            _ => Ok(len),
        }
    }
}

impl Member {
    /// Sends a snapshot. The returned channel reports whether it was accepted.
    fn send_snapshot(&self, message: Message, source: Database) -> oneshot::Receiver<bool> {
        let (snapshot, done) = outgoing(message, source);
        self.transport.send_snapshot(snapshot);
        done
    }
}

fn outgoing(message: Message, source: Database) -> (OutgoingSnapshot, oneshot::Receiver<bool>) {
    let (done, done_rx) = oneshot::channel();
    (
        OutgoingSnapshot {
            message,
            source: Box::new(source),
            done: Some(done),
        },
        done_rx,
    )
}

fn sink(dir: &Path, recorder: &TestRecorder) -> Arc<dyn SnapshotSink> {
    Arc::new(SnapDir::new(dir, &SharedRecorder::new(recorder.clone())))
}

async fn start_pair(dir: &Path, configure: impl FnOnce(&mut TransportConfig)) -> (Member, Member) {
    let a = Member::start(1).await;
    let b = Member::start_with_sink(2, configure, sink(dir, &TestRecorder::default())).await;
    a.add_peer(&b);
    b.add_peer(&a);
    (a, b)
}

fn file_names(dir: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

async fn was_accepted(done: oneshot::Receiver<bool>) -> bool {
    with_timeout("the snapshot to end", done).await.unwrap()
}
