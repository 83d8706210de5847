//! The hosts file, hosts(5) (Go: net/hosts.go).

#[cfg(feature = "dns")]
use std::net::SocketAddr;
use std::{io, net::IpAddr};

use tokio::task::spawn_blocking;

use crate::system_files;

const PATH: &str = "/etc/hosts";

/// Returns all addresses that are listed for `host`. Blocks.
#[cfg(feature = "dns")]
pub(super) fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(addresses_in(&system_files::read(PATH)?, host, port))
}

/// Returns all names that are listed for `address`.
pub(super) async fn names(address: IpAddr) -> io::Result<Vec<String>> {
    spawn_blocking(move || Ok(names_in(&system_files::read(PATH)?, address))).await?
}

#[cfg(feature = "dns")]
pub(super) fn addresses_in(file: &str, host: &str, port: u16) -> Vec<SocketAddr> {
    /// A final dot matters only after a single label: `db.` is a top-level domain, and `db` is a local alias.
    fn normalize(name: &str) -> &str {
        name.strip_suffix('.')
            .filter(|name| name.contains('.'))
            .unwrap_or(name)
    }
    entries(file)
        .filter(|(_, name)| normalize(name).eq_ignore_ascii_case(normalize(host)))
        .filter_map(|(address, _)| system_files::parse_address(address, port))
        .collect()
}

pub(super) fn names_in(file: &str, address: IpAddr) -> Vec<String> {
    entries(file)
        .filter(|(listed, _)| listed.parse() == Ok(address))
        .map(|(_, name)| name.to_owned())
        .collect()
}

/// All pairs of an address and a name, in file order.
fn entries(file: &str) -> impl Iterator<Item = (&str, &str)> {
    system_files::uncommented_lines(file).flat_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let address = fields.next().unwrap_or_default();
        fields.map(move |name| (address, name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str =
        "10.0.0.7 m7 M7.example. # m8\n#10.0.0.7 m8\n::7\tm7.example\nbad m8\n10.0.0.7\tdb";

    #[cfg(feature = "dns")]
    #[test]
    fn a_host_matches_regardless_of_case_but_not_in_comments() {
        let lookup = |host| format!("{:?}", addresses_in(FILE, host, 1));
        assert_eq!(lookup("m7.EXAMPLE"), "[10.0.0.7:1, [::7]:1]");
        assert_eq!(lookup("m7"), "[10.0.0.7:1]");
        assert_eq!(lookup("m7."), "[]");
        assert_eq!(lookup("m8"), "[]");
    }

    #[test]
    fn all_names_of_an_address_are_found() {
        assert_eq!(
            names_in(FILE, [10, 0, 0, 7].into()),
            ["m7", "M7.example.", "db"]
        );
    }
}
