//! The parsers of the built-in resolver. No target sends a query.

use transport_http_net::internal::{
    hosts_addresses, hosts_names, nsswitch_source_count, parse_resolv_conf, parse_response,
};

const HOST: &str = "db";

/// Text that is read as `resolv.conf`, `nsswitch.conf` and a hosts file. A lookup must always have a server, a name and
/// a source to try, and a forward lookup must agree with the reverse lookup.
pub fn resolver_files(data: &[u8]) {
    // An address with an IPv6 zone would be passed to the C library's resolver.
    let file = String::from_utf8_lossy(data).replace('%', "");
    let (servers, names) = parse_resolv_conf(&file, HOST);
    assert!((1..=3).contains(&servers.len()));
    assert!(names.iter().any(|name| name == HOST));
    assert!((1..=2).contains(&nsswitch_source_count(&file)));
    if let Some(address) = hosts_addresses(&file, HOST).pop() {
        let names = hosts_names(&file, address);
        assert!(names.iter().any(|name| name.eq_ignore_ascii_case(HOST)));
    }
}

/// A name server's response. The names in it must be safe to print.
pub fn response(data: &[u8]) {
    for name in parse_response(data) {
        assert!(!name.contains(char::is_control), "{name:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::{super::super::seeds::samples, *};

    #[test]
    fn the_seeds_are_accepted() {
        let (servers, names) = parse_resolv_conf(samples::RESOLV_CONF, HOST);
        assert_eq!(servers[0].to_string(), "192.0.2.1:53");
        assert_eq!(names, ["db.a.example", "db"]);
        assert_eq!(hosts_addresses(samples::HOSTS, HOST).len(), 2);
        assert_eq!(nsswitch_source_count(samples::NSSWITCH), 1);
        assert_eq!(
            parse_response(samples::DNS_RESPONSE),
            ["192.0.2.1", "2001:db8::1", "s.example", "p.example"]
        );
    }
}
