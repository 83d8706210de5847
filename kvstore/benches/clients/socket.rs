//! A socket that counts what it reads, and may read slowly, as a client on a bad link or short of CPU time does.

use std::{
    io,
    net::Ipv4Addr,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, Join, ReadBuf, join},
    net::{TcpSocket, tcp},
    time::{Instant, Sleep, sleep},
};

use crate::{BenchResult, error_text};

/// Time that a slow socket takes for a byte: 1 MB a second.
const SLOW_DELAY_PER_BYTE: Duration = Duration::from_micros(1);

pub(crate) type Socket = Join<Reader, tcp::OwnedWriteHalf>;

pub(crate) struct Reader {
    stream: tcp::OwnedReadHalf,
    /// For a slow socket, the delay until the next read.
    delay: Option<Pin<Box<Sleep>>>,
    received_bytes: Arc<AtomicU64>,
}

pub(crate) async fn connect(
    source: Ipv4Addr,
    address: &str,
    is_slow: bool,
    received_bytes: Arc<AtomicU64>,
) -> BenchResult<Socket> {
    let socket = TcpSocket::new_v4().map_err(error_text)?;
    socket.bind((source, 0).into()).map_err(error_text)?;
    let address = address.parse().map_err(error_text)?;
    let stream = socket.connect(address).await.map_err(error_text)?;
    stream.set_nodelay(true).map_err(error_text)?;
    let (stream, writer) = stream.into_split();
    let reader = Reader {
        stream,
        delay: is_slow.then(|| Box::pin(sleep(Duration::ZERO))),
        received_bytes,
    };
    Ok(join(reader, writer))
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Some(delay) = &mut self.delay {
            ready!(delay.as_mut().poll(cx));
        }
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        let bytes_read = buffer.filled().len() - before;
        self.received_bytes.fetch_add(bytes_read as u64, Relaxed);
        if let Some(delay) = &mut self.delay {
            delay
                .as_mut()
                .reset(Instant::now() + SLOW_DELAY_PER_BYTE * bytes_read as u32);
        }
        Poll::Ready(Ok(()))
    }
}
