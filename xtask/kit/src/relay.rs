//! A loopback TCP relay for fault injection. A gate callback inspects the bytes of each connection, and may delay or
//! drop them.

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

/// What a connection is about to do. An empty slice means that one side has closed the connection.
pub enum Step<'a> {
    /// Connect to the server.
    Connect,
    /// Forward bytes to the server.
    Request(&'a [u8]),
    /// Forward bytes to the client.
    Response(&'a [u8]),
}

/// A relay that runs on its own thread. Dropping it closes its port and its connections.
pub struct Relay {
    /// The port that it listens on.
    pub port: u16,
    worker: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Relay {
    /// Forwards connections from `port`, or from any free port if that is 0, to `target_port`.
    ///
    /// `make_gate` receives a client's port, and returns the gate for that connection. Each step waits for the gate,
    /// and `false` closes the connection.
    pub fn start<G>(
        port: u16,
        target_port: u16,
        make_gate: impl Fn(u16) -> G + Send + 'static,
    ) -> io::Result<Relay>
    where
        G: AsyncFn(Step<'_>) -> bool + 'static,
    {
        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let (stop_tx, stop_rx) = oneshot::channel();
        let thread = thread::spawn(move || {
            let mut runtime = tokio::runtime::Builder::new_current_thread();
            let runtime = runtime.enable_all().build().unwrap();
            let tasks = LocalSet::new();
            tasks.spawn_local(async move {
                let listener = TcpListener::from_std(listener).unwrap();
                while let Ok((client, client_addr)) = listener.accept().await {
                    spawn_local(relay(client, target_port, make_gate(client_addr.port())));
                }
            });
            _ = tasks.block_on(&runtime, stop_rx);
        });
        let worker = Some((stop_tx, thread));
        Ok(Relay { port, worker })
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some((stop_tx, thread)) = self.worker.take() {
            drop(stop_tx);
            // If the thread panicked, it has already printed the panic.
            _ = thread.join();
        }
    }
}

async fn relay(
    mut client: TcpStream,
    target_port: u16,
    gate: impl AsyncFn(Step<'_>) -> bool,
) -> io::Result<()> {
    let pass_gate = async |step: Step<'_>| {
        gate(step)
            .await
            .ok_or_else(|| io::Error::other("the gate is closed"))
    };
    let copy =
        async |mut source: ReadHalf<'_>, mut sink: WriteHalf<'_>, step: fn(&[u8]) -> Step<'_>| {
            let mut bytes = vec![0; 64 << 10];
            loop {
                let read_result = source.read(&mut bytes).await;
                // Errors also wait for the gate. Otherwise a link that should be silent would reveal them.
                pass_gate(step(&bytes[..*read_result.as_ref().unwrap_or(&0)])).await?;
                match read_result? {
                    0 => return sink.shutdown().await,
                    count => sink.write_all(&bytes[..count]).await?,
                }
            }
        };
    pass_gate(Step::Connect).await?;
    let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target_port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (requests, to_client) = client.split();
    let (responses, to_server) = server.split();
    let copy_requests = copy(requests, to_server, |bytes| Step::Request(bytes));
    let copy_responses = copy(responses, to_client, |bytes| Step::Response(bytes));
    tokio::try_join!(copy_requests, copy_responses).map(drop)
}
