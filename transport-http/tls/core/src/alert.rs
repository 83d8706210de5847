//! Surfaces the TLS alert when a server rejects a client certificate, instead of a broken pipe error.
//!
//! In TLS 1.3 the client completes its handshake before the server has seen its certificate. The server then sends an
//! alert and closes the connection, so a write may fail before the alert is read.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf},
    time::{Sleep, sleep},
};
use tokio_rustls::client::TlsStream;
use transport_http_net::BoxIo;

use super::rejection::map_stream_error;

/// How long to wait for an alert after a failed write. The alert is already in the socket buffer, but tokio only sees
/// it after the next poll of its I/O driver.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);

/// A client TLS stream. If a write fails and an alert has arrived, the alert is returned as the error.
pub(super) struct AlertingStream {
    io: TlsStream<BoxIo>,
    /// The write error, held while waiting for an alert that explains it.
    failed_write: Option<(io::Error, Pin<Box<Sleep>>)>,
}

impl AlertingStream {
    pub(super) fn new(io: TlsStream<BoxIo>) -> AlertingStream {
        AlertingStream {
            io,
            failed_write: None,
        }
    }

    fn write<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut TlsStream<BoxIo>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let (error, mut deadline) = match self.failed_write.take() {
            Some(failed_write) => failed_write,
            None => match write(Pin::new(&mut self.io), cx) {
                Poll::Ready(Err(error)) => (error, Box::pin(sleep(ALERT_TIMEOUT))),
                result => return result,
            },
        };
        match Pin::new(&mut self.io).poll_fill_buf(cx) {
            Poll::Ready(Err(alert)) if alert.kind() == io::ErrorKind::InvalidData => {
                Poll::Ready(Err(map_stream_error(alert)))
            }
            Poll::Pending if deadline.as_mut().poll(cx).is_pending() => {
                self.failed_write = Some((error, deadline));
                Poll::Pending
            }
            _ => Poll::Ready(Err(error)),
        }
    }
}

impl AsyncRead for AlertingStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io)
            .poll_read(cx, buffer)
            .map_err(map_stream_error)
    }
}

impl AsyncWrite for AlertingStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.write(cx, |io, cx| io.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write(cx, |io, cx| io.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write(cx, AsyncWrite::poll_shutdown)
    }
}
