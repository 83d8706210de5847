//! Lets an HTTP/1 client shut down its side of the socket after it has sent a health probe, as `nc` and `socat` do.
//!
//! hyper drops a request when it reads the end of the input. That is how a watch or a lock request learns that its client
//! is gone, so hyper's own `half_close` option, which applies to every request, cannot be used.
//!
//! Invariant: the end of the input is withheld only until the response to a probe has been written.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A socket wrapper that withholds the end of the input while `is_probing` returns true.
pub(super) struct HalfClose<T, P> {
    io: T,
    is_probing: P,
    is_end_withheld: bool,
}

impl<T, P> HalfClose<T, P> {
    pub(super) fn new(io: T, is_probing: P) -> Self {
        HalfClose {
            io,
            is_probing,
            is_end_withheld: false,
        }
    }

    /// Makes hyper read again after a write that may have completed the response.
    fn wrote(&self, written: Poll<io::Result<usize>>, cx: &Context<'_>) -> Poll<io::Result<usize>> {
        if self.is_end_withheld && written.is_ready() {
            cx.waker().wake_by_ref();
        }
        written
    }
}

impl<T: AsyncRead + Unpin, P: Fn() -> bool + Unpin> AsyncRead for HalfClose<T, P> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        self.is_end_withheld = buffer.filled().len() == filled && (self.is_probing)();
        if self.is_end_withheld {
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin, P: Unpin> AsyncWrite for HalfClose<T, P> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.wrote(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.wrote(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
