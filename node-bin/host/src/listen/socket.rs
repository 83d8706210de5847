//! A listening socket of a member.

use std::{io, time::Duration};

use tokio::{net::TcpListener, sync::mpsc};
use transport_http::net::{Accepted, Acceptor, UnixSocket};

/// A listening socket, for members, clients or probes.
#[derive(Debug)]
pub enum ListeningSocket {
    /// For an `http` or `https` URL.
    Tcp(TcpListener),
    /// For a `unix` or `unixs` URL.
    Unix(UnixSocket),
}

impl ListeningSocket {
    /// Returns the address and port, or the Unix socket path, for use in log messages.
    pub fn address(&self) -> String {
        match self {
            ListeningSocket::Tcp(listener) => {
                let address = listener.local_addr();
                address.map_or_else(|_| String::new(), |address| address.to_string())
            }
            ListeningSocket::Unix(socket) => socket.path().display().to_string(),
        }
    }
}

impl From<TcpListener> for ListeningSocket {
    fn from(listener: TcpListener) -> Self {
        ListeningSocket::Tcp(listener)
    }
}

impl Acceptor for ListeningSocket {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        match self {
            ListeningSocket::Tcp(listener) => Acceptor::accept(listener, user_timeout).await,
            ListeningSocket::Unix(socket) => Acceptor::accept(socket, user_timeout).await,
        }
    }

    async fn accept_to_wrap(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        match self {
            ListeningSocket::Tcp(listener) => listener.accept_to_wrap(user_timeout).await,
            ListeningSocket::Unix(socket) => socket.accept_to_wrap(user_timeout).await,
        }
    }
}

/// The source of incoming peer connections.
#[derive(Debug)]
pub enum PeerListener {
    /// A socket of this member.
    Socket(ListeningSocket),
    /// Connections accepted by the embedding program.
    Given(mpsc::Receiver<Accepted>),
}

impl Acceptor for PeerListener {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        match self {
            PeerListener::Socket(socket) => Acceptor::accept(socket, user_timeout).await,
            PeerListener::Given(accepted) => match accepted.recv().await {
                Some(accepted) => Ok(accepted),
                // The embedding program has closed the channel, so no more connections will arrive.
                None => std::future::pending().await,
            },
        }
    }

    async fn accept_to_wrap(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        match self {
            PeerListener::Socket(socket) => socket.accept_to_wrap(user_timeout).await,
            PeerListener::Given(_) => self.accept(user_timeout).await,
        }
    }
}
