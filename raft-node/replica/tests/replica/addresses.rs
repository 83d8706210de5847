//! Addresses for members on real sockets.

use std::net::{Ipv4Addr, TcpListener};

/// The ids and URLs of members. Each has a loopback address of its own, where no other test takes its port.
pub(crate) fn urls(scheme: &str, count: u64) -> Vec<(u64, String)> {
    let url = |id| {
        let host = Ipv4Addr::new(
            127,
            rand::random_range(1..255),
            rand::random(),
            rand::random_range(1..255),
        );
        // Below the ports that the system hands out.
        let free = (20_000..30_000).find_map(|port| TcpListener::bind((host, port)).ok());
        (
            id,
            format!("{scheme}://{}", free.unwrap().local_addr().unwrap()),
        )
    };
    (1..=count).map(url).collect()
}
