//! Free ports on loopback, for processes that run side by side.
//!
//! A member binds its port some time after it was chosen, and again at each restart. So a process reserves a block of
//! TCP ports by binding the UDP port at its start. The system frees that when the process ends.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// Below the ports that the system assigns, and those of etcd's own tests.
const PORTS: Range<u16> = 10_000..20_000;
const BLOCK_PORTS: u16 = 20;
const BLOCKS: u32 = ((PORTS.end - PORTS.start) / BLOCK_PORTS) as u32;
/// A process with more blocks gives up its oldest one.
const HELD_BLOCKS_MAX: usize = 100;

/// Finds a free port that no other caller gets, in this process or another.
pub fn free_port() -> io::Result<u16> {
    static OWN: Mutex<Reservation> = Mutex::new(Reservation::new());
    OWN.lock().unwrap_or_else(PoisonError::into_inner).take()
}

struct Reservation {
    held: VecDeque<UdpSocket>,
    unused: Range<u16>,
    tried_blocks: u32,
}

impl Reservation {
    const fn new() -> Reservation {
        Reservation {
            held: VecDeque::new(),
            unused: 0..0,
            tried_blocks: 0,
        }
    }

    fn take(&mut self) -> io::Result<u16> {
        let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
        for _ in 0..=BLOCKS {
            if let Some(port) = self.unused.find(is_free) {
                return Ok(port);
            }
            self.tried_blocks += 1;
            let block = (std::process::id() + self.tried_blocks) % BLOCKS;
            let first = PORTS.start + block as u16 * BLOCK_PORTS;
            if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first)) {
                self.held.push_front(socket);
                self.held.truncate(HELD_BLOCKS_MAX);
                self.unused = first + 1..first + BLOCK_PORTS;
            }
        }
        let why = format!("no port in {PORTS:?} is free on 127.0.0.1");
        Err(io::Error::other(why))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_that_begin_at_the_same_block_share_no_port() {
        let mut both = [Reservation::new(), Reservation::new()];
        let ports = (0..100).map(|turn| both[turn % 2].take().unwrap());
        assert_eq!(BTreeSet::from_iter(ports).len(), 100);
    }
}
