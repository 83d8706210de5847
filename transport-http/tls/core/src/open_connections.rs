//! Closes open connections whose certificate has been revoked, or whose CA is no longer trusted.
//!
//! While there are such connections to check, a task polls the files. Each change starts a new generation, and every
//! connection from an earlier generation is verified again.
//!
//! Invariant: a connection is closed only because of a usable CRL or CA file, and never because time has passed.

use std::{
    io::{self, IoSlice},
    mem,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll},
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{certificate::CertificateNames, chain::Purpose, origin::Origin, verify::Verifier};

/// The connections on which the other side has presented a verified certificate.
#[derive(Default)]
pub(super) struct OpenConnections(Mutex<State>);

#[derive(Default)]
struct State {
    connections: Vec<Weak<OpenConnection>>,
    is_polling: bool,
}

/// The outcome of one handshake.
pub(super) struct OpenConnection {
    purpose: Purpose,
    leaf: CertificateDer<'static>,
    intermediates: Vec<CertificateDer<'static>>,
    opened_at: UnixTime,
    /// The generation of the files that the chain was last verified against.
    generation: AtomicU64,
    is_closed: AtomicBool,
    reader: AtomicWaker,
}

impl OpenConnections {
    /// Adds a connection. Returns `true` if the caller must start to poll the files.
    pub(super) fn add(&self, connection: &Arc<OpenConnection>) -> bool {
        let mut state = self.0.lock();
        state.connections.push(Arc::downgrade(connection));
        !mem::replace(&mut state.is_polling, true)
    }

    /// Notes that the polling task was aborted.
    pub(super) fn abort_polling(&self) {
        self.0.lock().is_polling = false;
    }

    /// Returns the connections that have not been verified in this `generation`, or `None` if no connection is left.
    /// The caller must then stop polling.
    pub(super) fn take_outdated(&self, generation: u64) -> Option<Vec<Arc<OpenConnection>>> {
        let state = &mut *self.0.lock();
        state.connections.retain(|open| open.strong_count() > 0);
        state.is_polling = !state.connections.is_empty();
        let open = state.connections.iter().filter_map(Weak::upgrade);
        let outdated = open.filter(|open| open.generation.swap(generation, SeqCst) != generation);
        state.is_polling.then(|| outdated.collect())
    }
}

impl OpenConnection {
    /// Returns `None` if the chain is empty.
    pub(super) fn new(
        purpose: Purpose,
        chain: &[CertificateDer<'static>],
        generation: u64,
    ) -> Option<OpenConnection> {
        let (leaf, intermediates) = chain.split_first()?;
        Some(OpenConnection {
            purpose,
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            opened_at: UnixTime::now(),
            generation: generation.into(),
            is_closed: false.into(),
            reader: AtomicWaker::new(),
        })
    }

    pub(super) fn close_if_distrusted(&self, verifier: &Verifier) {
        let Some(reason) = verifier.distrust(
            self.purpose,
            &self.leaf,
            &self.intermediates,
            self.opened_at,
        ) else {
            return;
        };
        if !self.is_closed.swap(true, SeqCst) {
            let names = CertificateNames::read(&self.leaf).unwrap_or_default();
            tracing::warn!(
                subject = names.common_name,
                dns_names = %go_fmt::quoted_list(&names.dns),
                reason,
                "closed a connection whose certificate is no longer trusted"
            );
            self.reader.wake();
        }
    }
}

/// A connection that has passed all checks. Its reads and writes fail once its certificate is no longer trusted.
pub(super) struct CheckedStream<S> {
    pub(super) io: S,
    pub(super) open: Option<Arc<OpenConnection>>,
    /// Keeps the client's [`Origin`] confirmed until the connection is dropped.
    pub(super) _origin: Option<Arc<Origin>>,
}

impl<S: Unpin> CheckedStream<S> {
    fn io(&mut self) -> io::Result<Pin<&mut S>> {
        if self
            .open
            .as_ref()
            .is_some_and(|open| open.is_closed.load(SeqCst))
        {
            let message = "the other side's certificate is no longer trusted";
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, message));
        }
        Ok(Pin::new(&mut self.io))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CheckedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(open) = &self.open {
            open.reader.register(cx.waker());
        }
        self.io()?.poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CheckedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.io()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_shutdown(cx)
    }
}
