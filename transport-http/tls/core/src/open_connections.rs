//! Closes open connections whose certificate has been revoked, or whose CA is no longer trusted.
//!
//! While there are such connections to check, a task polls the files. Each change starts a new generation, and every
//! connection from an earlier generation is verified again.
//!
//! Invariant: a connection is closed only because of a usable CRL or CA file, and never because time has passed.

use std::{
    io::{self, IoSlice},
    mem::DropGuard,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    task::{Context, Poll},
    time::Duration,
};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{certificate::CertificateNames, chain::Purpose, origin::Origin, reload::Tls};

/// How often the files are polled while connections are open.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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

impl Tls {
    /// Starts to watch a connection whose handshake began in this `generation`. Returns `None` if no change of the
    /// files could close it.
    pub(super) fn watch_connection(
        &self,
        purpose: Purpose,
        chain: Option<&[CertificateDer<'static>]>,
        generation: u64,
    ) -> Option<Arc<OpenConnection>> {
        let (leaf, intermediates) = chain.filter(|_| self.reloads_trust())?.split_first()?;
        let connection = Arc::new(OpenConnection {
            purpose,
            leaf: leaf.clone(),
            intermediates: intermediates.to_vec(),
            opened_at: UnixTime::now(),
            generation: generation.into(),
            is_closed: false.into(),
            reader: AtomicWaker::new(),
        });
        let mut state = self.open_connections().0.lock();
        state.connections.push(Arc::downgrade(&connection));
        if !state.is_polling {
            state.is_polling = true;
            drop(state);
            // If this runtime shuts down, a connection on another one starts a new task.
            let tls = DropGuard::new(self.clone(), |tls| {
                tls.open_connections().0.lock().is_polling = false;
            });
            tokio::spawn(async move {
                while tls.poll_files().await {}
                DropGuard::dismiss(tls);
            });
        }
        Some(connection)
    }

    /// Waits, and then checks the connections against any changed files. Returns `false` if none is left.
    async fn poll_files(&self) -> bool {
        tokio::time::sleep(POLL_INTERVAL).await;
        self.current_configs().await;
        let generation = self.generation();
        let outdated: Vec<_> = {
            let state = &mut *self.open_connections().0.lock();
            state.connections.retain(|open| open.strong_count() > 0);
            state.is_polling = !state.connections.is_empty();
            if !state.is_polling {
                return false;
            }
            let open = state.connections.iter().filter_map(Weak::upgrade);
            open.filter(|open| open.generation.swap(generation, SeqCst) != generation)
                .collect()
        };
        if !outdated.is_empty() {
            let tls = self.clone();
            let verify = move || {
                outdated
                    .iter()
                    .for_each(|open| tls.close_if_distrusted(open))
            };
            // Fails only when the runtime shuts down.
            let _ = tokio::task::spawn_blocking(verify).await;
        }
        true
    }

    fn close_if_distrusted(&self, open: &OpenConnection) {
        let verifier = &self.loaded_configs().verifier;
        let Some(reason) = verifier.distrust(
            open.purpose,
            &open.leaf,
            &open.intermediates,
            open.opened_at,
        ) else {
            return;
        };
        if !open.is_closed.swap(true, SeqCst) {
            let names = CertificateNames::read(&open.leaf).unwrap_or_default();
            tracing::warn!(
                subject = names.common_name,
                dns_names = %go_fmt::quoted_list(&names.dns),
                reason,
                "closed a connection whose certificate is no longer trusted"
            );
            open.reader.wake();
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
