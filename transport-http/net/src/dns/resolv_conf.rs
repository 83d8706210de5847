//! The resolver configuration file, resolv.conf(5) (Go: net/dnsconfig_unix.go).
//!
//! Invariant: an unknown line or option does not affect the others.

use std::{
    env,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::OnceLock,
    time::Duration,
};

use crate::system_files::{self, parse_address};

const PORT: u16 = 53;
/// Maximum number of name servers (`MAXNS` in the C library).
const MAX_SERVERS: usize = 3;
/// Larger values of the `ndots` option are reduced to this, as in Go.
const MAX_NDOTS: usize = 15;
/// Larger option values are reduced to this one.
const MAX_NUMBER: usize = 0xff_ffff;

/// The settings of the DNS client.
#[derive(Clone, Debug, Default)]
pub(super) struct Settings {
    /// Never empty after parsing.
    pub(super) servers: Vec<SocketAddr>,
    pub(super) search: Vec<String>,
    pub(super) ndots: usize,
    /// Timeout for one query to one server.
    pub(super) timeout: Duration,
    /// Number of rounds through the servers.
    pub(super) attempts: usize,
    /// Whether each query starts with the next server.
    pub(super) rotate: bool,
    /// Whether the AAAA query waits until the A query has finished.
    pub(super) single_request: bool,
    pub(super) tcp_only: bool,
    pub(super) trust_ad: bool,
    pub(super) edns: bool,
    no_reload: bool,
}

impl Settings {
    /// Reads the system's settings. Blocks.
    pub(super) fn system() -> Settings {
        static CACHED_SETTINGS: OnceLock<Settings> = OnceLock::new();
        if let Some(settings) = CACHED_SETTINGS.get() {
            return settings.clone();
        }
        let read = |path| system_files::read(path).unwrap_or_default();
        let host_name = read("/proc/sys/kernel/hostname");
        let mut settings = Settings::parse(&read("/etc/resolv.conf"), host_name.trim());
        // etcd deployments need this setting if their name server mishandles EDNS.
        let debug = env::var("GODEBUG").unwrap_or_default();
        settings.edns = debug
            .rsplit(',')
            .find_map(|pair| pair.strip_prefix("netedns0="))
            != Some("0");
        if settings.no_reload {
            CACHED_SETTINGS.get_or_init(|| settings.clone());
        }
        settings
    }

    /// Parses the file. The name server defaults to localhost, and the search list to the domain of `host_name`.
    pub(super) fn parse(file: &str, host_name: &str) -> Settings {
        let mut settings = Settings {
            ndots: 1,
            timeout: Duration::from_secs(5),
            attempts: 2,
            edns: true,
            ..Settings::default()
        };
        // Only an entire line can be a comment, and it is skipped like any other unknown line.
        for line in file.lines() {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            match &fields[..] {
                ["nameserver", server, ..] if settings.servers.len() < MAX_SERVERS => {
                    settings.servers.extend(parse_address(server, PORT));
                }
                ["domain", name, ..] => settings.search = vec![name.to_string()],
                ["search", names @ ..] => {
                    let names = names.iter().filter(|name| **name != ".");
                    settings.search = names.map(ToString::to_string).collect();
                }
                ["options", options @ ..] => options
                    .iter()
                    .for_each(|option| settings.apply_option(option)),
                _ => {}
            }
        }
        if settings.servers.is_empty() {
            settings.servers = vec![
                (Ipv4Addr::LOCALHOST, PORT).into(),
                (Ipv6Addr::LOCALHOST, PORT).into(),
            ];
        }
        if settings.search.is_empty()
            && let Some((_, domain)) = host_name.split_once('.')
            && !domain.is_empty()
        {
            settings.search.push(domain.to_owned());
        }
        settings
    }

    fn apply_option(&mut self, option: &str) {
        match option.split_once(':') {
            Some(("ndots", value)) => self.ndots = parse_number(value).min(MAX_NDOTS),
            Some(("timeout", value)) => {
                self.timeout = Duration::from_secs(parse_number(value).max(1) as u64)
            }
            Some(("attempts", value)) => self.attempts = parse_number(value).max(1),
            _ => match option {
                "rotate" => self.rotate = true,
                "single-request" | "single-request-reopen" => self.single_request = true,
                "use-vc" | "usevc" | "tcp" => self.tcp_only = true,
                "trust-ad" => self.trust_ad = true,
                "no-reload" => self.no_reload = true,
                _ => {}
            },
        }
    }
}

/// The value of the leading digits, or zero if there are none.
fn parse_number(text: &str) -> usize {
    let digits = text.chars().map_while(|c| c.to_digit(10));
    digits.fold(0, |number, digit| {
        (number * 10 + digit as usize).min(MAX_NUMBER)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_unknown_lines_do_not_affect_other_settings() {
        let settings = Settings::parse(
            "  # indented\n\t; too\nlookup file bind\nnameserver\nnameserver no.address\n\
             nameserver 192.0.2.1 # first\n  nameserver 192.0.2.2 more\n\
             options ndots:x unknown timeout:3 single-request-reopen\nsearch a.example\n#search b.example\n",
            "n1.other.example",
        );
        assert_eq!(
            format!("{:?}", settings.servers),
            "[192.0.2.1:53, 192.0.2.2:53]"
        );
        assert_eq!(settings.timeout, Duration::from_secs(3));
        assert_eq!(settings.search, ["a.example"]);
        assert!(settings.single_request);
    }

    #[test]
    fn the_domain_of_the_host_is_the_default_search_list() {
        let search = |host_name| Settings::parse("", host_name).search;
        assert_eq!(search("n1.corp.example"), ["corp.example"]);
        assert!(search("n1").is_empty());
    }
}
