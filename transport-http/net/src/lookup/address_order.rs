//! Destination address selection (RFC 6724, section 6).
//!
//! As in Go (net/addrselect.go), rules 3, 4 and 7 are omitted, and rule 9 applies only to IPv6, because it would defeat
//! round-robin DNS for IPv4.

use std::{
    cmp::Reverse,
    net::{IpAddr, SocketAddr},
};

use crate::dns::connect_udp;

/// Sorts addresses from most to least preferred. Ties keep their order. IPv4-mapped addresses become IPv4 addresses.
pub(super) fn sort(addresses: &mut [SocketAddr]) {
    for address in &mut *addresses {
        address.set_ip(address.ip().to_canonical());
    }
    // Rule 1: a destination without a route has no preference, and sorts last.
    addresses.sort_by_cached_key(|&to| {
        Reverse(source_address(to).map(|from| Preference::new(from, to.ip())))
    });
}

/// The source address that the kernel would choose. Connecting a UDP socket sends nothing.
fn source_address(mut destination: SocketAddr) -> Option<IpAddr> {
    // Some systems reject port 0.
    destination.set_port(53);
    Some(connect_udp(destination).ok()?.local_addr().ok()?.ip())
}

/// Rules 2, 5, 6, 8 and 9, in that order. Greater is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    scope_matches: bool,
    label_matches: bool,
    precedence: u8,
    scope: Reverse<u8>,
    common_prefix_bits: u32,
}

impl Preference {
    fn new(source: IpAddr, destination: IpAddr) -> Preference {
        let (precedence, label) = policy(destination);
        let (_, source_label) = policy(source);
        Preference {
            scope_matches: scope(source) == scope(destination),
            label_matches: label == source_label,
            precedence,
            scope: Reverse(scope(destination)),
            common_prefix_bits: match (source, destination) {
                // The interface identifier does not count.
                (IpAddr::V6(a), IpAddr::V6(b)) => {
                    (a.to_bits() ^ b.to_bits()).leading_zeros().min(64)
                }
                _ => 0,
            },
        }
    }
}

/// The precedence and label in the default policy table (section 2.1).
fn policy(address: IpAddr) -> (u8, u8) {
    let IpAddr::V6(address) = address else {
        return (35, 4);
    };
    match address.segments() {
        [0, 0, 0, 0, 0, 0, 0, 1] => (50, 0),
        [0, 0, 0, 0, 0, 0, ..] => (1, 3),
        [0x2001, 0, ..] => (5, 5),
        [0x2002, ..] => (30, 2),
        [0x3ffe, ..] => (1, 12),
        [0xfc00..=0xfdff, ..] => (3, 13),
        [0xfec0..=0xfeff, ..] => (1, 11),
        _ => (40, 1),
    }
}

/// The scope of an address (section 3).
fn scope(address: IpAddr) -> u8 {
    const LINK: u8 = 2;
    const SITE: u8 = 5;
    const GLOBAL: u8 = 14;
    match address {
        _ if address.is_loopback() => LINK,
        IpAddr::V4(address) if address.is_link_local() => LINK,
        IpAddr::V4(_) => GLOBAL,
        IpAddr::V6(address) => match address.octets() {
            [0xfe, 0x80..=0xbf, ..] => LINK,
            [0xfe, 0xc0..=0xff, ..] => SITE,
            [0xff, multicast, ..] => multicast & 0xf,
            _ => GLOBAL,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rfc_6724_address_rule_breaks_ties_of_the_earlier_rules() {
        let preference =
            |(from, to): (&str, &str)| Preference::new(from.parse().unwrap(), to.parse().unwrap());
        let v4 = ("10.0.0.1", "10.0.0.2");
        let v6 = ("2001:db8::1", "2001:db8::2");
        for (better, worse) in [
            (v4, ("fe80::1", "2001:db8::2")),
            (v4, ("fd00::1", "2001:db8::2")),
            (v6, v4),
            (v4, ("fd00::1", "fd00::2")),
            (("127.0.0.1", "127.0.0.2"), v4),
            (v6, ("2001:db8::1", "2001:db8:1::2")),
        ] {
            assert!(
                preference(better) > preference(worse),
                "{better:?} {worse:?}"
            );
        }
        assert!(preference(v4) == preference(("10.0.0.1", "192.0.2.1")));
    }
}
