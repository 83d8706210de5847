//! Free ports for test members.

use std::{
    net::TcpListener,
    sync::atomic::{AtomicU32, Ordering},
};

/// Finds a free port below the range that the system assigns automatically. It never returns a port twice, and other
/// processes start at another port.
pub(crate) fn free_port() -> u16 {
    const FIRST: u32 = 10_000;
    const PORTS: u32 = 22_000;
    const APART: u32 = 211;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(APART) % PORTS;
    loop {
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(next < PORTS, "no port is free");
        let port = (FIRST + (begin + next) % PORTS) as u16;
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}
