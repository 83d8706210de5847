//! Domain name syntax and the search list.

use domain::base::Name;

use super::resolv_conf::Settings;

/// Maximum length of a name in text form, without its final dot (RFC 1035).
const MAX_NAME_BYTES: usize = 253;
/// Maximum length of one label of a name.
const MAX_LABEL_BYTES: usize = 63;

/// Whether `name` is a host name (RFC 1123), except that underscores are allowed. It must not be entirely numeric.
pub(crate) fn is_domain_name(name: &str) -> bool {
    let is_label = |label: &str| {
        (1..=MAX_LABEL_BYTES).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
    };
    let name = without_root(name);
    name.len() <= MAX_NAME_BYTES
        && name.split('.').all(is_label)
        && name.contains(|c: char| !c.is_ascii_digit() && c != '.')
}

/// The names to query, in order. `ndots` only decides whether the name itself comes first or last.
pub(super) fn candidates(name: &str, settings: &Settings) -> Vec<String> {
    if !is_domain_name(name) {
        return Vec::new();
    }
    let domains = settings.search.iter().filter(|_| !name.ends_with('.'));
    let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
    let is_first = name.matches('.').count() >= settings.ndots;
    names.insert(if is_first { 0 } else { names.len() }, name.to_owned());
    // RFC 7686 forbids sending these names to DNS.
    names.retain(|name| !without_root(name).to_ascii_lowercase().ends_with(".onion"));
    names
}

/// Converts a name to wire format. Unlike in a zone file, only the dot has a special meaning.
pub(super) fn encode(name: &str) -> Option<Name<Vec<u8>>> {
    let mut bytes = Vec::new();
    for label in without_root(name).split('.') {
        bytes.push(u8::try_from(label.len()).ok()?);
        bytes.extend(label.bytes());
    }
    bytes.push(0);
    Name::from_octets(bytes).ok()
}

fn without_root(name: &str) -> &str {
    name.trim_suffix('.')
}
