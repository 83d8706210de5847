//! Unix sockets, for members and clients on the same machine.
//!
//! Invariant: a socket file is never removed while another process is listening on it.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::FileTypeExt,
    path::{self, Path, PathBuf},
    time::Duration,
};

use socket2::{Domain, SockAddr, Socket, Type};
use tokio::net::{UnixListener, UnixStream};

use super::connector::{Accepted, Acceptor};

/// A listening Unix socket. Its file is removed when it is dropped.
#[derive(Debug)]
pub struct UnixSocket {
    listener: UnixListener,
    /// The path as passed to `bind`.
    path: PathBuf,
    /// The absolute path, in case the process changes its working directory.
    absolute_path: PathBuf,
}

impl UnixSocket {
    /// Binds a socket at `path`, replacing a stale socket left by a process that has exited. Must be called inside a
    /// tokio runtime.
    ///
    /// # Errors
    /// Returns `AddrInUse` if another process is listening there, and `AlreadyExists` if the file is not a socket.
    pub fn bind(path: &Path) -> io::Result<UnixSocket> {
        remove_stale(path)?;
        Ok(UnixSocket {
            listener: UnixListener::bind(path)?,
            path: path.to_owned(),
            absolute_path: path::absolute(path)?,
        })
    }

    /// The path as it was given.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Accepts a connection. The remote address is reported as loopback with port 0, since the other side is local.
    /// Cancel-safe.
    pub async fn accept(&self) -> io::Result<(UnixStream, SocketAddr)> {
        let (stream, _) = self.listener.accept().await?;
        Ok((stream, (Ipv4Addr::LOCALHOST, 0).into()))
    }
}

/// Removes a socket on which nobody listens.
fn remove_stale(path: &Path) -> io::Result<()> {
    let Ok(metadata) = fs::metadata(path) else {
        return Ok(());
    };
    if !metadata.file_type().is_socket() {
        let reason = "the file exists and is not a socket; move it away, or choose another path";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
    }
    // Connect without blocking, because the listening process may not be accepting connections.
    let probe = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    probe.set_nonblocking(true)?;
    match probe.connect(&SockAddr::unix(path)?) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path),
        _ => Err(io::ErrorKind::AddrInUse.into()),
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // Remove the file before closing the socket, because once the socket is closed, another process may bind the
        // same path. Errors are ignored, since the file may already be gone.
        let _ = fs::remove_file(&self.absolute_path);
    }
}

impl Acceptor for UnixSocket {
    async fn accept(&mut self, _: Duration) -> io::Result<Accepted> {
        let (stream, remote) = UnixSocket::accept(self).await?;
        Ok(Accepted::ready(stream, remote))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_socket_without_a_listener_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.sock");
        let first = UnixSocket::bind(&path).unwrap();
        let error = UnixSocket::bind(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        let (client, accepted) = tokio::join!(UnixStream::connect(&path), first.accept());
        assert!(client.is_ok() && accepted.unwrap().1.ip().is_loopback());
        drop(first);
        assert!(!path.exists(), "the file stays");

        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(UnixSocket::bind(&path).unwrap());

        fs::write(&path, "text").unwrap();
        let error = UnixSocket::bind(&path).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(fs::read(&path).unwrap(), b"text");
    }
}
