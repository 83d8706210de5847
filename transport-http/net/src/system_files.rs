//! Reads the system files that configure name resolution.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
};

/// Maximum size of a file. Hosts files that serve as block lists reach tens of megabytes.
const MAX_FILE_BYTES: u64 = 128 << 20;

/// Reads a file, replacing invalid UTF-8. A file that is missing or off limits to this process counts as empty. Blocks.
pub(crate) fn read(path: &str) -> io::Result<String> {
    let mut bytes = Vec::new();
    let result =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_end(&mut bytes));
    let error = match result {
        Ok(length) if length as u64 == MAX_FILE_BYTES => ErrorKind::FileTooLarge.into(),
        Ok(_) => return Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) => error,
    };
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::PermissionDenied | ErrorKind::IsADirectory => {
            Ok(String::new())
        }
        kind => Err(io::Error::new(kind, format!("cannot read {path}: {error}"))),
    }
}

/// The lines of a file, without `#` comments.
pub(crate) fn uncommented_lines(file: &str) -> impl Iterator<Item = &str> {
    file.lines().filter_map(|line| line.split('#').next())
}

/// Parses an IP address, which may have an IPv6 zone, as in `fe80::1%eth0`.
#[cfg(feature = "dns")]
pub(crate) fn parse_address(text: &str, port: u16) -> Option<std::net::SocketAddr> {
    use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs};

    let Some((address, _zone)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, port));
    };
    let address: Ipv6Addr = address.parse().ok()?;
    // The C library only maps the zone to an interface index here. It sends no query for a valid address.
    let scoped = (text, port).to_socket_addrs().unwrap_or_default().next();
    Some(scoped.unwrap_or((address, port).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_and_invalid_utf8_are_not_errors() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hosts");
        let contents = || read(path.to_str().unwrap()).unwrap();
        assert_eq!(contents(), "");
        std::fs::write(&path, b"# caf\xe9\n10.0.0.1 a").unwrap();
        assert_eq!(contents(), "# caf\u{fffd}\n10.0.0.1 a");
    }
}
