//! Syntax checks for the strings in a certificate: ASN.1 string types, domains, URIs and email addresses.
//!
//! Invariant: any string that Go's `crypto/x509` rejects is also rejected here.

use std::net::{IpAddr, Ipv6Addr};

const UTF8_STRING: u8 = 12;
const NUMERIC_STRING: u8 = 18;
const PRINTABLE_STRING: u8 = 19;
const T61_STRING: u8 = 20;
const IA5_STRING: u8 = 22;
const BMP_STRING: u8 = 30;

/// Whether Go treats a value with this tag as a string.
pub(super) fn is_string(tag: u8) -> bool {
    matches!(
        tag,
        UTF8_STRING | NUMERIC_STRING | PRINTABLE_STRING | T61_STRING | IA5_STRING | BMP_STRING
    )
}

/// Decodes a string by its tag. `None` if the type is unknown or does not allow these bytes.
pub(super) fn decode_string(tag: u8, bytes: &[u8]) -> Option<String> {
    let is_valid = match tag {
        UTF8_STRING => true,
        IA5_STRING => bytes.is_ascii(),
        NUMERIC_STRING => bytes.iter().all(|byte| b" 0123456789".contains(byte)),
        // The standard does not allow `*` and `&`, but real certificates contain them.
        PRINTABLE_STRING => consists_of(bytes, b" '()+,-./:=?*&"),
        // Go decodes a T61String as Latin-1.
        T61_STRING => return Some(bytes.iter().copied().map(char::from).collect()),
        BMP_STRING => return decode_ucs2(bytes),
        _ => false,
    };
    let text = str::from_utf8(bytes).ok().filter(|_| is_valid);
    text.map(str::to_owned)
}

fn decode_ucs2(bytes: &[u8]) -> Option<String> {
    let units = bytes.trim_suffix(&[0, 0]).chunks(2);
    let decode_unit = |unit: &[u8]| match u16::from_be_bytes(unit.try_into().ok()?) {
        // Unicode reserves these code points as noncharacters. Surrogates are rejected by `from_u32`.
        0xfdd0..=0xfdef | 0xfffe.. => None,
        unit => char::from_u32(unit.into()),
    };
    units.map(decode_unit).collect()
}

/// Whether each byte is an ASCII letter, a digit or one of `extra_chars`.
fn consists_of(bytes: &[u8], extra_chars: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || extra_chars.contains(byte);
    bytes.iter().all(is_allowed)
}

/// Whether a name is empty, or consists of non-empty labels of visible ASCII characters.
pub(super) fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// Like [`is_domain`], but allows a leading dot.
pub(super) fn is_domain_constraint(name: &str) -> bool {
    name != "." && is_domain(name.trim_prefix('.'))
}

/// Whether the host of a URI is a domain, which name constraints can apply to.
pub(super) fn is_named_host(host: &str) -> bool {
    !host.is_empty() && !host.contains([':', '[']) && !is_ip_address(host) && is_domain(host)
}

pub(super) fn is_ip_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

/// Returns a URI's host without the port, or an empty string if the URI has no host. Returns `None` if the URI is
/// invalid.
pub(super) fn uri_host(uri: &str) -> Option<&str> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.bytes().any(|byte| byte.is_ascii_control()) || !has_valid_escapes(fragment) {
        return None;
    }
    let uri = uri.split_once('?').map_or(uri, |(before, _)| before);
    let rest = match uri.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => {
            let is_scheme = scheme.starts_with(|first: char| first.is_ascii_alphabetic())
                && consists_of(scheme.as_bytes(), b"+-.");
            if !is_scheme || !rest.starts_with('/') {
                // An opaque URI such as `urn:a:b`, whose remainder is not parsed.
                return is_scheme.then_some("");
            }
            rest
        }
        _ => uri,
    };
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_once('/').unwrap_or((rest, "")),
        None => ("", rest),
    };
    authority_host(authority).filter(|_| has_valid_escapes(path))
}

fn authority_host(authority: &str) -> Option<&str> {
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port),
        _ => (address, ""),
    };
    let is_host = match host.strip_prefix('[') {
        Some(literal) => {
            let literal = literal.strip_suffix(']')?;
            let without_zone = literal.split_once("%25").map_or(literal, |(ip, _)| ip);
            without_zone.parse::<Ipv6Addr>().is_ok()
        }
        None => consists_of(host.as_bytes(), b"-._~!$&'()*+,;=<>\""),
    };
    let is_valid = is_host
        && is_domain(address)
        && port.bytes().all(|byte| byte.is_ascii_digit())
        && consists_of(user.as_bytes(), b"-._~!$&'()*+,;=:%@")
        && has_valid_escapes(user);
    is_valid.then_some(host)
}

fn has_valid_escapes(text: &str) -> bool {
    let mut escapes = text.split('%').skip(1);
    escapes.all(|escape| escape.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2)
}

/// An e-mail address.
#[derive(Debug)]
pub(super) struct Mailbox<'a> {
    /// The part before the `@`, with quotes and escapes removed.
    local: String,
    pub(super) domain: &'a str,
}

impl PartialEq for Mailbox<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.local == other.local && self.domain.eq_ignore_ascii_case(other.domain)
    }
}

/// Parses an RFC 2821 email address.
pub(super) fn parse_mailbox(address: &str) -> Option<Mailbox<'_>> {
    let is_quoted = address.starts_with('"');
    let terminator = if is_quoted { '"' } else { '@' };
    let mut chars = address[usize::from(is_quoted)..].chars();
    let mut local = String::new();
    loop {
        match chars.next() {
            Some('\\') => local.extend(chars.next()),
            Some(c) if c == terminator => break,
            Some(c) if is_quoted && c != '\t' => local.push(c),
            Some(c) if c.is_ascii_graphic() && !"\"(),:;<>[]".contains(c) => {
                local.push(c);
            }
            _ => return None,
        }
    }
    let rest = chars.as_str();
    let (is_valid, domain) = if is_quoted {
        (!local.contains(['\0', '\n', '\r']), rest.strip_prefix('@')?)
    } else {
        (local.split('.').all(|word| !word.is_empty()), rest)
    };
    (is_valid && is_domain(domain) && !domain.contains('@')).then_some(Mailbox { local, domain })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_is_decoded_by_its_tag() {
        for (tag, bytes, expected) in [
            (BMP_STRING, &b"\0r\0o\0o\0t"[..], Some("root")),
            (BMP_STRING, b"root", Some("\u{726f}\u{6f74}")),
            (BMP_STRING, b"\0r\0\0", Some("r")),
            (BMP_STRING, b"\0r\0", None),
            (BMP_STRING, b"\xd8\x3d\xde\x00", None),
            (BMP_STRING, b"\xff\xff", None),
            (T61_STRING, b"\xc3\xa4", Some("\u{c3}\u{a4}")),
            (UTF8_STRING, b"\xc3\xa4", Some("\u{e4}")),
            (UTF8_STRING, b"\xff", None),
            (IA5_STRING, b"a@b", Some("a@b")),
            (IA5_STRING, b"\xc3\xa4", None),
            (PRINTABLE_STRING, b"*.a & b", Some("*.a & b")),
            (PRINTABLE_STRING, b"a_b", None),
            (NUMERIC_STRING, b"1 2", Some("1 2")),
            (NUMERIC_STRING, b"root", None),
            // An OCTET STRING.
            (4, b"root", None),
        ] {
            assert_eq!(
                decode_string(tag, bytes).as_deref(),
                expected,
                "{tag} {bytes:?}"
            );
        }
    }

    #[test]
    fn uri_host_is_extracted_and_invalid_uris_are_rejected() {
        for (uri, expected) in [
            ("spiffe://example.org/a%20b?%#c", Some("example.org")),
            ("https://user:secret@a.example:443", Some("a.example")),
            ("https://[::1]:1/", Some("[::1]")),
            ("urn:uuid:1", Some("")),
            ("a/b:c", Some("")),
            ("spiffe://example.org./a", None),
            ("spiffe://a b/", None),
            ("spiffe://a:b/", None),
            ("spiffe://a/%zz", None),
            ("https://[a]/", None),
            ("://a", None),
            ("a\n", None),
        ] {
            assert_eq!(uri_host(uri), expected, "{uri:?}");
        }
    }

    #[test]
    fn parse_mailbox_requires_a_valid_local_part_and_domain() {
        for valid in ["a.b+c@example.org", "\"a b@\"@example.org", "a\\ b@c"] {
            assert!(parse_mailbox(valid).is_some(), "{valid}");
        }
        for invalid in [
            "", "a", "@b", "a..b@c", "a b@c", "a@b.", "a@b@c", "\"a@b", "\"a\"b",
        ] {
            assert!(parse_mailbox(invalid).is_none(), "{invalid}");
        }
    }
}
