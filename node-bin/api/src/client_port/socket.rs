//! Stall detection for sockets: closes a connection that has accepted no data for several seconds while other clients
//! are waiting for memory.
//!
//! Canceling the connection's requests would not be enough. A partially written frame stays in memory, and in HTTP/1.1
//! closing the connection is the only way to abort a request.

use std::{
    io,
    pin::Pin,
    sync::atomic::Ordering::Relaxed,
    task::{Context, Poll},
};

use node_admission::in_flight::{Account, Stall};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// A socket wrapper that fails permanently once its client has stalled.
pub(super) struct StallGuard<T> {
    io: T,
    account: Account,
    stall: Stall,
    /// Whether the last write would have blocked.
    was_full: bool,
    has_stalled: bool,
    /// Maximum number of bytes per read.
    max_read_bytes: u64,
}

impl<T: Unpin> StallGuard<T> {
    pub(super) fn new(io: T, account: Account) -> StallGuard<T> {
        StallGuard {
            io,
            account,
            stall: Stall::default(),
            was_full: false,
            has_stalled: false,
            max_read_bytes: u64::MAX,
        }
    }

    pub(super) fn with_max_read_bytes(self, max_read_bytes: u64) -> StallGuard<T> {
        StallGuard {
            max_read_bytes,
            ..self
        }
    }

    fn check_stalled(&self) -> io::Result<()> {
        if self.has_stalled {
            let message = "the client stopped reading while other requests were waiting";
            return Err(io::Error::new(io::ErrorKind::TimedOut, message));
        }
        Ok(())
    }

    fn poll_guarded<R>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut T>, &mut Context<'_>) -> Poll<io::Result<R>>,
    ) -> Poll<io::Result<R>> {
        self.check_stalled()?;
        let write_result = write(Pin::new(&mut self.io), cx);
        let writes = &self.account.progress().writes;
        if std::mem::replace(&mut self.was_full, write_result.is_pending())
            && write_result.is_ready()
        {
            writes.fetch_add(1, Relaxed);
        }
        if write_result.is_pending()
            && (self
                .stall
                .poll(&self.account, Some(writes.load(Relaxed)), cx))
            .is_ready()
        {
            self.has_stalled = true;
            cx.waker().wake_by_ref();
        }
        write_result
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for StallGuard<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_stalled()?;
        let max_read_bytes = self.max_read_bytes;
        Pin::new(&mut (&mut self.io).take(max_read_bytes)).poll_read(cx, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for StallGuard<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_guarded(cx, |io, cx| io.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_guarded(cx, |io, cx| io.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_guarded(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_guarded(cx, AsyncWrite::poll_shutdown)
    }
}
