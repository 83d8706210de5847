//! Allocates free loopback ports for processes that run concurrently.
//!
//! A member binds its port some time after the port was chosen, and again on each restart. A process therefore reserves
//! a block of TCP ports by binding the UDP port at the start of the block. The OS releases that port when the process
//! exits.

use std::{
    collections::VecDeque,
    io,
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// The range to allocate from. It lies below the OS's ephemeral ports, and below the ports that etcd's own tests use.
const PORTS: Range<u16> = 10_000..20_000;
const PORTS_PER_BLOCK: u16 = 20;
const BLOCKS: u32 = ((PORTS.end - PORTS.start) / PORTS_PER_BLOCK) as u32;
/// A process that holds more blocks than this releases its oldest one.
const MAX_HELD_BLOCKS: usize = 100;

/// Finds a free port that no other caller gets, in this process or another.
pub fn free_port() -> io::Result<u16> {
    static RESERVATION: Mutex<Reservation> = Mutex::new(Reservation::new());
    RESERVATION
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .take()
}

struct Reservation {
    held_blocks: VecDeque<UdpSocket>,
    unused_ports: Range<u16>,
    tried_blocks: u32,
}

impl Reservation {
    const fn new() -> Reservation {
        Reservation {
            held_blocks: VecDeque::new(),
            unused_ports: 0..0,
            tried_blocks: 0,
        }
    }

    fn take(&mut self) -> io::Result<u16> {
        let is_free = |port: &u16| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok();
        for _ in 0..=BLOCKS {
            if let Some(port) = self.unused_ports.find(is_free) {
                return Ok(port);
            }
            self.tried_blocks += 1;
            let block = (std::process::id() + self.tried_blocks) % BLOCKS;
            let first_port = PORTS.start + block as u16 * PORTS_PER_BLOCK;
            if let Ok(socket) = UdpSocket::bind((Ipv4Addr::LOCALHOST, first_port)) {
                self.held_blocks.push_front(socket);
                self.held_blocks.truncate(MAX_HELD_BLOCKS);
                self.unused_ports = first_port + 1..first_port + PORTS_PER_BLOCK;
            }
        }
        let message = format!("no port in {PORTS:?} is free on 127.0.0.1");
        Err(io::Error::other(message))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_reservations_starting_at_the_same_block_share_no_port() {
        let mut reservations = [Reservation::new(), Reservation::new()];
        let ports = (0..100).map(|i| reservations[i % 2].take().unwrap());
        assert_eq!(BTreeSet::from_iter(ports).len(), 100);
    }
}
