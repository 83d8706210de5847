//! A TCP relay on loopback, for fault injection: a gate sees the bytes of each connection, and may hold or drop them.

use std::{
    io,
    net::Ipv4Addr,
    thread::{self, JoinHandle},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::oneshot,
    task::{LocalSet, spawn_local},
};

/// What a connection is about to do. No bytes mean that one end has closed it.
pub enum Step<'a> {
    /// Connect to the server.
    Connect,
    /// Pass bytes to the server.
    Request(&'a [u8]),
    /// Pass bytes to the client.
    Response(&'a [u8]),
}

/// A relay with a thread of its own. Dropping it closes its port and its connections.
pub struct Relay {
    /// The port at which it listens.
    pub port: u16,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Relay {
    /// Passes the connections at `port`, or at any if that is 0, on to port `to`.
    ///
    /// `gate` gets the port of a client, and returns the gate of that connection. Each step waits for this gate, and
    /// `false` closes the connection.
    pub fn start<G>(
        port: u16,
        to: u16,
        gate: impl Fn(u16) -> G + Send + 'static,
    ) -> io::Result<Relay>
    where
        G: AsyncFn(Step<'_>) -> bool + 'static,
    {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let (stop, stopped) = oneshot::channel();
        let thread = thread::spawn(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            let tasks = LocalSet::new();
            tasks.spawn_local(async move {
                let listener = TcpListener::from_std(listener).unwrap();
                while let Ok((client, from)) = listener.accept().await {
                    spawn_local(relay(client, to, gate(from.port())));
                }
            });
            _ = tasks.block_on(&runtime, stopped);
        });
        let running = Some((stop, thread));
        Ok(Relay { port, running })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A thread that has panicked has said so.
            _ = thread.join();
        }
    }
}

async fn relay(
    mut client: TcpStream,
    to: u16,
    gate: impl AsyncFn(Step<'_>) -> bool,
) -> io::Result<()> {
    let pass = async |step: Step<'_>| match gate(step).await {
        true => Ok(()),
        false => Err(io::Error::other("the gate is closed")),
    };
    let copy =
        async |mut source: ReadHalf<'_>, mut sink: WriteHalf<'_>, step: fn(&[u8]) -> Step<'_>| {
            let mut bytes = vec![0; 64 << 10];
            loop {
                let read = source.read(&mut bytes).await;
                // An error waits for the gate too, or a silent link would tell of it.
                pass(step(&bytes[..*read.as_ref().unwrap_or(&0)])).await?;
                match read? {
                    0 => return sink.shutdown().await,
                    count => sink.write_all(&bytes[..count]).await?,
                }
            }
        };
    pass(Step::Connect).await?;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, to)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (requests, to_client) = client.split();
    let (responses, to_server) = server.split();
    let forth = copy(requests, to_server, |bytes| Step::Request(bytes));
    let back = copy(responses, to_client, |bytes| Step::Response(bytes));
    tokio::try_join!(forth, back).map(drop)
}
