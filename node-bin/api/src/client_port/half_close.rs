//! Decides when the end of an HTTP/1 client's input cancels its request.
//!
//! hyper drops a request when it reads the end of the input. That is how a watch or a lock request learns that its client
//! is gone, so hyper's own `half_close` option, which applies to every request, cannot be used. Two corrections are needed:
//!
//! - A client may shut down its side of the socket after it has sent a health probe, as `nc` and `socat` do.
//! - hyper stops reading while it has unparsed input, such as a line break after the body. An idle watch or a waiting lock
//!   request writes nothing either, so it would outlast its client. Like Go's server, this module reads ahead.
//!
//! Invariants: hyper gets every byte in order. The end of the input is withheld only until a probe's response is written.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use kvstore::pb::method_table::Traffic;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of bytes to read ahead of hyper.
const MAX_READ_AHEAD_BYTES: usize = 256;

/// A socket wrapper. `current_traffic` returns the class of the request in progress: [`Traffic::Urgent`] only for a probe, and
/// [`Traffic::Normal`] if there is none.
pub(super) struct HalfClose<T, C> {
    io: T,
    current_traffic: C,
    is_eof_withheld: bool,
    read_ahead_buf: Vec<u8>,
}

impl<T: AsyncRead + Unpin, C> HalfClose<T, C> {
    pub(super) fn new(io: T, current_traffic: C) -> Self {
        HalfClose {
            io,
            current_traffic,
            is_eof_withheld: false,
            read_ahead_buf: Vec::new(),
        }
    }

    /// Makes hyper read again after a write that may have completed the response.
    fn after_write(
        &self,
        write_result: Poll<io::Result<usize>>,
        cx: &Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if self.is_eof_withheld && write_result.is_ready() {
            cx.waker().wake_by_ref();
        }
        write_result
    }

    /// Fails if the input has ended.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut bytes = [0; MAX_READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes[self.read_ahead_buf.len()..]);
        if buffer.remaining() == 0
            || Pin::new(&mut self.io)
                .poll_read(cx, &mut buffer)?
                .is_pending()
        {
            return Ok(());
        }
        if buffer.filled().is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read_ahead_buf.extend_from_slice(buffer.filled());
        // hyper may be waiting for these bytes, and the end of the input may follow them.
        cx.waker().wake_by_ref();
        Ok(())
    }
}

impl<T: AsyncRead + Unpin, C: Fn() -> Traffic + Unpin> AsyncRead for HalfClose<T, C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.read_ahead_buf.is_empty() {
            let length = self.read_ahead_buf.len().min(buffer.remaining());
            buffer.put_slice(self.read_ahead_buf.drain(..length).as_slice());
            return Poll::Ready(Ok(()));
        }
        let filled = buffer.filled().len();
        ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
        self.is_eof_withheld =
            buffer.filled().len() == filled && (self.current_traffic)() == Traffic::Urgent;
        if self.is_eof_withheld {
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin, C: Fn() -> Traffic + Unpin> AsyncWrite for HalfClose<T, C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.after_write(write_result, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.io).poll_write_vectored(cx, slices);
        self.after_write(write_result, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    /// hyper flushes whenever its task is woken, even if it has written nothing.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.io).poll_flush(cx))?;
        if matches!(
            (self.current_traffic)(),
            Traffic::Events | Traffic::Blocking
        ) {
            self.read_ahead(cx)?;
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, time::Duration};

    use http::Response;
    use hyper::{server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::{sleep, timeout},
    };

    use super::*;

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";

    /// Sends each of `writes`, half-closes the socket, and returns what the server sends until it closes the connection.
    /// A probe takes a minute, and any other request never ends.
    async fn exchange(traffic: Traffic, writes: &[&[u8]]) -> String {
        let (server, mut client) = duplex(1000);
        let service = service_fn(move |_| async move {
            if traffic != Traffic::Urgent {
                pending::<()>().await;
            }
            sleep(Duration::from_secs(60)).await;
            let response = Response::builder().header("connection", "close");
            Ok::<_, !>(response.body("healthy".to_owned()).unwrap())
        });
        let io = TokioIo::new(HalfClose::new(server, move || traffic));
        tokio::spawn(http1::Builder::new().serve_connection(io, service));
        for bytes in writes {
            client.write_all(bytes).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
        client.shutdown().await.unwrap();
        let mut response = String::new();
        let read_result = timeout(
            Duration::from_secs(600),
            client.read_to_string(&mut response),
        );
        read_result
            .await
            .expect("the connection stays open")
            .unwrap();
        response
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_probe_gets_a_response_on_a_half_closed_socket() {
        let response = exchange(Traffic::Urgent, &[REQUEST]).await;
        assert!(response.ends_with("healthy"), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_watch_or_lock_request_notices_a_closed_socket_despite_stray_input() {
        let request_with_stray_crlf = [REQUEST, b"\r\n"].concat();
        for writes in [
            &[REQUEST][..],
            &[&request_with_stray_crlf],
            &[&request_with_stray_crlf, b"\r\n"],
        ] {
            assert_eq!(exchange(Traffic::Events, writes).await, "");
            assert_eq!(exchange(Traffic::Blocking, writes).await, "");
        }
    }
}
