//! Messages to systemd, for units with `Type=notify`. Abstract sockets (`@name`) are not supported.

use std::{env, io, os::unix::net::UnixDatagram, path::Path};

/// Sends a message to the socket in `NOTIFY_SOCKET`. Returns false if there is none.
///
/// # Errors
/// The message cannot be sent.
pub fn notify(message: &str) -> io::Result<bool> {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else {
        return Ok(false);
    };
    UnixDatagram::unbound()?.send_to(message.as_bytes(), Path::new(&socket))?;
    Ok(true)
}
