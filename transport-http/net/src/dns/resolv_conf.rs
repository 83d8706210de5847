//! Reads `/etc/resolv.conf`.
//!
//! The `domain` crate's parser stops at the first unknown line, and would miss any name servers after it.
//!
//! Invariant: an unknown line or option does not affect the others, as in Go and the C library.

use std::{fs, net::IpAddr, time::Duration};

use domain::resolv::stub::conf::ResolvConf;

/// The system's DNS settings. Blocks.
pub fn system_settings() -> ResolvConf {
    // If the file is missing, the name server defaults to localhost.
    let file = fs::read("/etc/resolv.conf").unwrap_or_default();
    let host_name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    settings(&String::from_utf8_lossy(&file), host_name.trim())
}

/// Parses the file. If it has no search list, the domain of `host_name` is searched, as resolv.conf(5) specifies.
pub(super) fn settings(file: &str, host_name: &str) -> ResolvConf {
    let mut settings = ResolvConf::new();
    let mut add = |keyword: &str, value: &str| {
        // An invalid setting is left out.
        let _ = settings.parse(&mut format!("{keyword} {value}").as_bytes());
    };
    for line in file.lines() {
        let line = line.split(['#', ';']).next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        match &words[..] {
            // Accept only IP addresses, because the parser would try to resolve a host name.
            ["nameserver", server, ..] if is_address(server) => add("nameserver", server),
            ["domain", name, ..] => add("domain", name),
            ["search", names @ ..] => add("search", &names.join(" ")),
            ["options", options @ ..] => options.iter().for_each(|option| add("options", option)),
            _ => {}
        }
    }
    let search = settings.options.search.as_slice();
    if search.iter().all(|domain| domain.is_root())
        && let Some((_, domain)) = host_name.split_once('.')
    {
        let _ = settings.parse(&mut format!("domain {domain}").as_bytes());
    }
    settings.options.timeout = settings.options.timeout.max(Duration::from_secs(1));
    settings.finalize();
    settings
}

fn is_address(server: &str) -> bool {
    let without_zone = server.split('%').next().unwrap_or_default();
    without_zone.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_unknown_lines_hide_no_setting() {
        let settings = settings(
            "  # indented\n\t; too\nlookup file bind\nnameserver\nnameserver no.address\n\
             nameserver 192.0.2.1 # first\n  nameserver 192.0.2.2 more\n\
             options ndots:x timeout:3\nsearch a.example # b.example\n",
            "n1.other.example",
        );
        let servers = settings.servers.iter();
        let servers: Vec<_> = servers.map(|server| server.addr.to_string()).collect();
        assert_eq!(servers, ["192.0.2.1:53", "192.0.2.2:53"]);
        assert_eq!(settings.options.timeout, Duration::from_secs(3));
        let search = settings.options.search.as_slice().iter();
        let search: Vec<_> = search
            .filter(|name| !name.is_root())
            .map(ToString::to_string)
            .collect();
        assert_eq!(search, ["a.example"]);
    }

    #[test]
    fn the_domain_of_the_host_is_the_default_search_list() {
        let search = |host_name| settings("", host_name).options.search[0].to_string();
        assert_eq!(search("n1.corp.example"), "corp.example");
        assert_eq!(search("n1"), ".");
    }
}
