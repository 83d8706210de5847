//! The length of a socket's send queue, which neither the standard library nor `rustix` provides.

#![expect(unsafe_code, reason = "no dependency wraps these system calls")]

use std::{
    ffi::c_int,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
};

/// Returns how many bytes written to a TCP socket have not been acknowledged yet, or 0 if that is unknown.
///
/// For a Unix socket, Linux reports the memory used by the data that the peer has not read. macOS reports 0 unless the
/// peer's receive buffer is full.
pub fn length(socket: impl AsFd) -> usize {
    usize::try_from(query(socket.as_fd())).unwrap_or(0)
}

#[cfg(not(target_vendor = "apple"))]
fn query(socket: BorrowedFd<'_>) -> c_int {
    let mut bytes: c_int = 0;
    // SAFETY: The descriptor is open while it is borrowed. `TIOCOUTQ`, also known as `SIOCOUTQ`, writes one `int`
    // through the pointer, or nothing if it fails.
    unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    bytes
}

#[cfg(target_vendor = "apple")]
fn query(socket: BorrowedFd<'_>) -> c_int {
    let mut bytes: c_int = 0;
    let mut size = size_of::<c_int>() as libc::socklen_t;
    // SAFETY: The descriptor is open while it is borrowed. The call writes at most `size` bytes through the pointer, or
    // nothing if it fails.
    unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_NWRITE,
            (&raw mut bytes).cast(),
            &raw mut size,
        )
    };
    bytes
}

#[cfg(test)]
mod tests {
    use std::{
        io::Write,
        net::{TcpListener, TcpStream},
    };

    use super::*;

    #[test]
    fn data_beyond_the_peer_receive_buffer_is_queued() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        assert_eq!(length(&stream), 0);
        stream.set_nonblocking(true).unwrap();
        let mut written = 0;
        while let Ok(bytes) = stream.write(&[0; 1 << 16]) {
            written += bytes;
        }
        assert!((1..=written).contains(&length(&stream)));
    }
}
