//! systemd integration: readiness notifications for `Type=notify` units, and advice for errors caused by a unit's
//! sandbox.

use std::{
    env,
    error::Error,
    ffi::OsStr,
    io, iter,
    os::unix::net::{SocketAddr, UnixDatagram},
};

/// Sends a message to the socket in `NOTIFY_SOCKET`. Returns false if there is none.
///
/// # Errors
/// Fails if the message cannot be sent.
pub fn notify(message: &str) -> io::Result<bool> {
    let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else {
        return Ok(false);
    };
    send(&socket, message)?;
    Ok(true)
}

fn send(socket: &OsStr, message: &str) -> io::Result<usize> {
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address(socket)?)
}

/// A leading `@` selects Linux's abstract namespace, as described in sd_notify(3).
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}

/// Returns troubleshooting advice if a service was denied access to a file. The unit's sandbox is not apparent from a
/// shell, where the same user can open the same path.
pub fn sandbox_advice(error: &(dyn Error + 'static)) -> Option<&'static str> {
    let is_service = env::var_os("INVOCATION_ID").is_some();
    (is_service && is_denied(error)).then_some(
        "if the service's user has access to this path, the systemd unit may restrict it: run `systemctl edit` on the \
         unit and add ReadWritePaths=DIRECTORY, and also ProtectHome=no for a path below /home or /root",
    )
}

fn is_denied(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
    iter::successors(Some(error), |&error| error.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| matches!(cause.kind(), PermissionDenied | ReadOnlyFilesystem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifications_reach_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let mut sockets = vec![path.display().to_string()];
        if cfg!(target_os = "linux") {
            sockets.push(format!("@{}-abstract", path.display()));
        }
        for socket in sockets {
            let manager = UnixDatagram::bind_addr(&address(socket.as_ref()).unwrap()).unwrap();
            let is_file = manager.local_addr().unwrap().as_pathname().is_some();
            assert_eq!(is_file, !socket.starts_with('@'));
            send(socket.as_ref(), "READY=1").unwrap();
            let mut message = [0; 16];
            let length = manager.recv(&mut message).unwrap();
            assert_eq!(&message[..length], b"READY=1");
        }
    }
}
