//! The `hosts` line of nsswitch.conf(5), as Go interprets it without cgo (Go: net/conf.go, `lookupOrder`).
//!
//! Actions such as `[NOTFOUND=return]` are ignored. Unlike Go, we accept a tab between two sources: Go reads
//! `files<TAB>dns` as one unknown module, and then skips the hosts file.

use crate::system_files;

/// A source of host names and addresses.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Source {
    Files,
    Dns,
}

/// The sources to consult, in order. Blocks.
pub(super) fn sources() -> Vec<Source> {
    parse_sources(&system_files::read("/etc/nsswitch.conf").unwrap_or_default())
}

pub(super) fn parse_sources(file: &str) -> Vec<Source> {
    let modules = host_modules(file).unwrap_or_default();
    if modules.is_empty() {
        return vec![Source::Files, Source::Dns];
    }
    let lists_dns = modules.contains(&"dns");
    let mut sources = Vec::new();
    for module in modules {
        let source = match module {
            "files" => Source::Files,
            "dns" => Source::Dns,
            _ if lists_dns => continue,
            // Modules such as systemd's `resolve` cannot be loaded, and DNS is the closest substitute.
            _ => Source::Dns,
        };
        if !sources.contains(&source) {
            sources.push(source);
        }
    }
    sources
}

/// The modules of the `hosts` database, or `None` if any line of the file is malformed.
fn host_modules(file: &str) -> Option<Vec<&str>> {
    let mut hosts = Vec::new();
    for line in system_files::uncommented_lines(file).filter(|line| !line.trim().is_empty()) {
        let (database, list) = line.split_once(':')?;
        let mut parts = list.split('[');
        let mut modules: Vec<_> = parts.next()?.split_whitespace().collect();
        for part in parts {
            let (actions, rest) = part.split_once(']')?;
            if !actions
                .split_whitespace()
                .all(|action| action.contains('='))
            {
                return None;
            }
            modules.extend(rest.split_whitespace());
        }
        if database.trim() == "hosts" {
            hosts.extend(modules);
        }
    }
    Some(hosts)
}

#[cfg(test)]
mod tests {
    use super::{Source::*, *};

    #[test]
    fn the_nsswitch_hosts_line_sets_the_lookup_order() {
        for (file, expected) in [
            ("", &[Files, Dns][..]),
            ("passwd: files\nhosts:\tdns\tfiles", &[Dns, Files]),
            ("hosts: files [NOTFOUND=return] # dns", &[Files]),
            ("hosts: resolve [!UNAVAIL=return] files dns", &[Files, Dns]),
            ("hosts: resolve files myhostname", &[Dns, Files]),
            ("hosts: dns\nmalformed", &[Files, Dns]),
        ] {
            assert_eq!(parse_sources(file), expected, "{file}");
        }
    }
}
