//! Reads the system's settings for DNS.
//!
//! The parser of the `domain` crate ends at the first line that it does not know, and loses the name servers after it.
//! Invariant: such a line or option has no effect on the others, as in Go and the C library.

use std::{fs, net::IpAddr, time::Duration};

use domain::resolv::{StubResolver, stub::conf::ResolvConf};

/// A resolver with the settings in `/etc/resolv.conf`. Blocks.
pub fn system_resolver() -> StubResolver {
    // Without the file, the name server is this machine.
    let file = fs::read("/etc/resolv.conf").unwrap_or_default();
    StubResolver::from_conf(settings(&String::from_utf8_lossy(&file)))
}

fn settings(file: &str) -> ResolvConf {
    let mut settings = ResolvConf::new();
    let mut add = |keyword: &str, value: &str| {
        // An invalid setting is left out.
        let _ = settings.parse(&mut format!("{keyword} {value}").as_bytes());
    };
    for line in file.lines() {
        let line = line.split(['#', ';']).next().unwrap_or_default();
        let words: Vec<&str> = line.split_whitespace().collect();
        match &words[..] {
            // The parser would look up a host name.
            ["nameserver", server, ..] if is_address(server) => add("nameserver", server),
            ["domain", name, ..] => add("domain", name),
            ["search", names @ ..] => add("search", &names.join(" ")),
            ["options", options @ ..] => options.iter().for_each(|option| add("options", option)),
            _ => {}
        }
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
}
