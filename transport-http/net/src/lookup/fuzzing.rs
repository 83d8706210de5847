//! Exposes the parsers of the hosts file and `nsswitch.conf` to the fuzz targets.

use std::net::{IpAddr, SocketAddr};

use super::{hosts, nsswitch};

/// Returns the addresses that a hosts file lists for `host`.
pub fn hosts_addresses(file: &str, host: &str) -> Vec<IpAddr> {
    let addresses = hosts::addresses_in(file, host, 0);
    addresses.iter().map(SocketAddr::ip).collect()
}

/// Returns the names that a hosts file lists for `address`.
pub fn hosts_names(file: &str, address: IpAddr) -> Vec<String> {
    hosts::names_in(file, address)
}

/// Returns the number of sources that a lookup would consult with this `nsswitch.conf` file.
pub fn nsswitch_source_count(file: &str) -> usize {
    nsswitch::parse_sources(file).len()
}
