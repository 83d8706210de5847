//! The subject alternative names (SANs) of a certificate, and a CA's name constraints (RFC 5280, section 4.2.1.10).
//!
//! Invariant: the rules match Go's. A domain constraint therefore includes its subdomains, even for URIs and email
//! addresses. Constraint types that Go does not support, such as directory names, are treated as unknown: they have no
//! effect and must not be critical.

use std::net::IpAddr;

use super::{
    elements::{CONTEXT_CONSTRUCTED, CONTEXT_PRIMITIVE, DerReader, SEQUENCE},
    syntax::{self, Mailbox},
};

// Tags of the name types that Go recognises.
const EMAIL: u8 = CONTEXT_PRIMITIVE + 1;
const DNS: u8 = CONTEXT_PRIMITIVE + 2;
pub(super) const URI: u8 = CONTEXT_PRIMITIVE + 6;
const IP: u8 = CONTEXT_PRIMITIVE + 7;

/// Maximum number of name and constraint comparisons for one CA. If it is exceeded, the chain is rejected.
const MAX_COMPARISONS: usize = 250_000;

/// The alternative names of a certificate.
#[derive(Debug, Default)]
pub(super) struct SubjectAltNames<'a> {
    pub(super) dns: Vec<&'a str>,
    pub(super) ips: Vec<IpAddr>,
    uri_hosts: Vec<&'a str>,
    mailboxes: Vec<Mailbox<'a>>,
    /// Whether the certificate has a name that cannot be checked against name constraints.
    has_incomparable: bool,
}

impl<'a> SubjectAltNames<'a> {
    /// Parses a subject alternative name extension. Returns whether it contains a name of a known type.
    pub(super) fn add(&mut self, mut value: DerReader<'a>) -> Option<bool> {
        let mut is_known = false;
        value.read(SEQUENCE)?.for_each(|names| {
            let (kind, name) = names.read_any()?;
            let is_comparable = match kind {
                EMAIL => {
                    let mailbox = syntax::parse_mailbox(ascii(name)?);
                    mailbox
                        .map(|mailbox| self.mailboxes.push(mailbox))
                        .is_some()
                }
                URI => {
                    let host = syntax::uri_host(ascii(name)?)?;
                    self.uri_hosts.push(host);
                    syntax::is_named_host(host)
                }
                DNS => {
                    let name = ascii(name)?;
                    self.dns.push(name);
                    syntax::is_domain(name)
                }
                IP => {
                    self.ips.push(address(name)?);
                    true
                }
                _ => return Some(()),
            };
            is_known = true;
            self.has_incomparable |= !is_comparable;
            Some(())
        })?;
        Some(is_known)
    }

    fn count(&self) -> usize {
        self.dns.len() + self.ips.len() + self.uri_hosts.len() + self.mailboxes.len()
    }
}

/// A CA's name constraints.
#[derive(Debug)]
pub(super) struct Constraints<'a> {
    permitted: Subtrees<'a>,
    excluded: Subtrees<'a>,
}

#[derive(Debug, Default)]
struct Subtrees<'a> {
    dns: Vec<&'a str>,
    /// IP networks, each encoded as an address followed by its mask.
    networks: Vec<&'a [u8]>,
    uri_hosts: Vec<&'a str>,
    /// Email constraints, each either a mailbox or a domain.
    emails: Vec<&'a str>,
    has_unknown: bool,
}

impl<'a> Constraints<'a> {
    /// Parses a name constraints extension.
    pub(super) fn read(mut value: DerReader<'a>) -> Option<Constraints<'a>> {
        let mut subtree_lists = value.read(SEQUENCE)?;
        let permitted = subtree_lists.optional(CONTEXT_CONSTRUCTED)?;
        let excluded = subtree_lists.optional(CONTEXT_CONSTRUCTED + 1)?;
        if !value.is_empty()
            || !subtree_lists.is_empty()
            || (permitted.is_empty() && excluded.is_empty())
        {
            return None;
        }
        Some(Constraints {
            permitted: Subtrees::read(permitted)?,
            excluded: Subtrees::read(excluded)?,
        })
    }

    /// Whether all constraints are of a known type.
    pub(super) fn are_known(&self) -> bool {
        !self.permitted.has_unknown && !self.excluded.has_unknown
    }

    fn allow(&self, names: &SubjectAltNames<'_>) -> bool {
        let Constraints {
            permitted,
            excluded,
        } = self;
        let allows_host = |host: &str, permitted: &[&str], excluded: &[&str]| {
            is_permitted(permitted, |domain| is_within(host, domain))
                && !excluded.iter().any(|domain| may_be_within(host, domain))
        };
        let allows_dns = |name: &&str| allows_host(name, &permitted.dns, &excluded.dns);
        let allows_uri = |host: &&str| allows_host(host, &permitted.uri_hosts, &excluded.uri_hosts);
        let allows_ip = |ip: &IpAddr| {
            let contains = |network: &&[u8]| is_in_network(*ip, network);
            is_permitted(&permitted.networks, contains) && !excluded.networks.iter().any(contains)
        };
        let allows_mailbox = |mailbox: &Mailbox<'_>| {
            let matches_constraint =
                |constraint: &str, is_within: fn(&str, &str) -> bool| match syntax::parse_mailbox(
                    constraint,
                ) {
                    Some(required) => required == *mailbox,
                    None => is_within(mailbox.domain, constraint),
                };
            is_permitted(&permitted.emails, |constraint| {
                matches_constraint(constraint, is_within)
            }) && !excluded
                .emails
                .iter()
                .any(|constraint| matches_constraint(constraint, may_be_within))
        };
        !names.has_incomparable
            && names.dns.iter().all(allows_dns)
            && names.uri_hosts.iter().all(allows_uri)
            && names.ips.iter().all(allows_ip)
            && names.mailboxes.iter().all(allows_mailbox)
    }
}

/// Whether a CA's name constraints, if any, allow the names in all certificates below it.
pub(super) fn allow(
    constraints: Option<&Constraints<'_>>,
    subordinate_names: &[&SubjectAltNames<'_>],
) -> bool {
    constraints.is_none_or(|constraints| {
        let names: usize = subordinate_names.iter().map(|names| names.count()).sum();
        let subtrees = constraints.permitted.count() + constraints.excluded.count();
        names * subtrees <= MAX_COMPARISONS
            && subordinate_names
                .iter()
                .all(|names| constraints.allow(names))
    })
}

impl<'a> Subtrees<'a> {
    fn read(list: DerReader<'a>) -> Option<Subtrees<'a>> {
        let mut subtrees = Subtrees::default();
        list.for_each(|list| {
            let (kind, name) = list.read(SEQUENCE)?.read_any()?;
            let domain = || ascii(name).filter(|name| syntax::is_domain_constraint(name));
            match kind {
                DNS => subtrees.dns.push(domain()?),
                URI => subtrees
                    .uri_hosts
                    .push(domain().filter(|host| !syntax::is_ip_address(host))?),
                EMAIL if name.contains(&b'@') => {
                    subtrees
                        .emails
                        .push(ascii(name).filter(|name| syntax::parse_mailbox(name).is_some())?);
                }
                EMAIL => subtrees.emails.push(domain()?),
                IP => subtrees.networks.push(is_network(name).then_some(name)?),
                _ => subtrees.has_unknown = true,
            }
            Some(())
        })?;
        Some(subtrees)
    }

    fn count(&self) -> usize {
        self.dns.len() + self.networks.len() + self.uri_hosts.len() + self.emails.len()
    }
}

/// A name is permitted by default if there are no permitted subtrees of its type.
fn is_permitted<T>(subtrees: &[T], contains: impl FnMut(&T) -> bool) -> bool {
    subtrees.is_empty() || subtrees.iter().any(contains)
}

/// Whether `name` is `domain` or one of its subdomains. A leading dot in `domain` matches only subdomains.
fn is_within(name: &str, domain: &str) -> bool {
    let Some(offset) = name.len().checked_sub(domain.len()) else {
        return false;
    };
    let (labels, suffix) = name.as_bytes().split_at(offset);
    let is_at_label_boundary =
        labels.is_empty() || labels.ends_with(b".") || domain.starts_with('.');
    domain.is_empty() || (is_at_label_boundary && suffix.eq_ignore_ascii_case(domain.as_bytes()))
}

/// Like [`is_within`], but also true if a wildcard in `name` could match `domain`.
fn may_be_within(name: &str, domain: &str) -> bool {
    let parents = name.split_once('.').zip(domain.split_once('.'));
    let are_siblings = parents.is_some_and(|((_, a), (_, b))| a.eq_ignore_ascii_case(b));
    is_within(name, domain) || (name.starts_with('*') && are_siblings)
}

/// Whether this is an IPv4 address in the form `::ffff:10.0.0.1`, which a certificate must not contain.
pub(super) fn is_mapped(ip: &IpAddr) -> bool {
    ip.to_canonical() != *ip
}

fn is_in_network(ip: IpAddr, network: &[u8]) -> bool {
    let (base, mask) = network.split_at(network.len() / 2);
    let octets = octets(ip);
    let mut bytes = octets.iter().zip(base).zip(mask);
    octets.len() == base.len() && bytes.all(|((a, b), mask)| (a ^ b) & mask == 0)
}

fn octets(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// Whether the bytes are a valid address followed by a contiguous netmask.
fn is_network(bytes: &[u8]) -> bool {
    let (base, mask) = bytes.split_at(bytes.len() / 2);
    let bits = mask
        .iter()
        .flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1));
    matches!(bytes.len(), 8 | 32)
        && address(base).is_some_and(|ip| !is_mapped(&ip))
        && bits.skip_while(|bit| *bit == 1).all(|bit| bit == 0)
}

fn ascii(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.is_ascii())
}

fn address(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(octets).map(IpAddr::from);
    v4.or(v6).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an address is allowed by these permitted networks, each given as an address and a mask.
    fn permits(networks: &[(&str, &str)], ip: &str) -> bool {
        let element = |tag: u8, content: &[u8]| [&[tag, content.len() as u8], content].concat();
        let subtree = |(base, mask): &(&str, &str)| {
            let network = [base, mask].map(|text| octets(text.parse().unwrap()));
            element(SEQUENCE, &element(IP, &network.concat()))
        };
        let subtrees = Vec::from_iter(networks.iter().flat_map(subtree));
        let extension = element(SEQUENCE, &element(CONTEXT_CONSTRUCTED, &subtrees));
        let names = SubjectAltNames {
            ips: vec![ip.parse().unwrap()],
            ..SubjectAltNames::default()
        };
        let constraints = Constraints::read(DerReader(&extension)).unwrap();
        constraints.allow(&names)
    }

    #[test]
    fn an_address_may_be_in_any_permitted_network() {
        let nested = [("10.1.0.0", "255.255.0.0"), ("10.0.0.0", "255.0.0.0")];
        assert!(permits(&nested, "10.2.0.1") && !permits(&nested, "11.0.0.1"));
        let match_all = ("192.0.2.1", "0.0.0.0");
        assert!(permits(&[match_all], "10.1.0.1"));
        assert!(permits(
            &[match_all, ("10.0.0.1", "255.255.255.255")],
            "10.1.0.1"
        ));
    }

    #[test]
    fn an_ipv4_mapped_network_is_invalid() {
        let network = |base: &str| {
            [base, "ffff::"]
                .map(|text| octets(text.parse().unwrap()))
                .concat()
        };
        assert!(is_network(&network("::1")) && !is_network(&network("::ffff:10.0.0.1")));
    }
}
