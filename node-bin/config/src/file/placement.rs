//! Handles misplaced configuration keys: those in a section where etcd does not read them.
//!
//! node-bin still applies a misplaced key, because ignoring it could start a member without its data or its security
//! settings.
//!
//! Invariant: a misplaced key never overrides a correctly placed one, never grants access that the correctly placed
//! keys deny, and never puts data at risk.

use serde_json::Value as Json;

use super::{
    CLIENT_SECTION, DISCOVERY_SECTION, PEER_SECTION, SOCKET_SECTION, is_v3_discovery_flag,
};
use crate::{
    flags::{Effect, Flag},
    settings::Settings,
    url::Url,
};

/// Keys that appear in both TLS sections. The corresponding peer flags have the prefix `peer-`.
const TLS_KEYS: [&str; 7] = [
    "auto-tls",
    "cert-file",
    "client-cert-auth",
    "client-cert-file",
    "client-key-file",
    "key-file",
    "trusted-ca-file",
];

/// Returns the section and key from which etcd reads a flag. An empty section name means the top level.
pub(super) fn expected_location(flag: &'static str) -> (&'static str, &'static str) {
    match (flag, flag.split_once('-')) {
        ("client-cert-allowed-cn", _) => (CLIENT_SECTION, "allowed-cn"),
        ("client-cert-allowed-hostname", _) => (CLIENT_SECTION, "allowed-hostname"),
        ("peer-cert-allowed-cn", _) => (PEER_SECTION, "allowed-cn"),
        ("peer-cert-allowed-hostname", _) => (PEER_SECTION, "allowed-hostname"),
        // etcd's configuration file has no keys for revocation lists.
        ("client-crl-file", _) => (CLIENT_SECTION, flag),
        _ if TLS_KEYS.contains(&flag) => (CLIENT_SECTION, flag),
        (_, Some(("peer", key))) => (PEER_SECTION, key),
        (_, Some(("socket", key))) => (SOCKET_SECTION, key),
        (_, Some((_, key))) if is_v3_discovery_flag(flag) => (DISCOVERY_SECTION, key),
        _ => ("", flag),
    }
}

/// Returns the reason to ignore a misplaced key, if there is one. `well_placed` holds the correctly placed keys. `has_ca`
/// says whether the file specifies a client CA anywhere.
pub(super) fn reason_to_ignore(
    well_placed: &Settings,
    has_ca: bool,
    flag: &Flag,
    value: &Json,
) -> Option<&'static str> {
    let name = canonical_name(flag);
    // Templates use an empty value to mean "not set".
    let is_set = |other: &Flag| {
        let configured = well_placed
            .is_specified(other.name)
            .then(|| well_placed.value(other.name));
        configured
            .is_some_and(|configured| configured != "" && configured != Json::Array(Vec::new()))
    };
    if crate::table::flags().any(|other| canonical_name(other) == name && is_set(other)) {
        return Some("the setting also appears in the correct place");
    }
    let requires_certificates = |port: &str| {
        well_placed.get(&format!("{port}client-cert-auth"))
            || well_placed
                .path(&format!("{port}trusted-ca-file"))
                .is_some()
    };
    let widens_access = match name {
        "force-new-cluster" | "unsafe-no-fsync" => {
            return (*value == true).then_some("applying it could cause data loss");
        }
        "trusted-ca-file" => requires_certificates(""),
        "peer-trusted-ca-file" => requires_certificates("peer-"),
        // If a CA is set, client certificates are already required. This key then only adds authentication of users by
        // the name in their certificate.
        "client-cert-auth" => *value == true && has_ca && well_placed.path("cert-file").is_some(),
        "peer-skip-client-san-verification" => *value == true,
        "auth-token" => true,
        "listen-client-urls" | "listen-client-http-urls" | "listen-metrics-urls" => {
            requires_certificates("") && has_plain_url(value)
        }
        "listen-peer-urls" => requires_certificates("peer-") && has_plain_url(value),
        _ => false,
    };
    widens_access.then_some("it could admit clients that upstream etcd rejects")
}

/// Maps mutually exclusive flags to a common name.
fn canonical_name(flag: &Flag) -> &'static str {
    match (flag.effect, flag.name) {
        (Effect::Alias(name), _) => name,
        (_, "client-cert-allowed-hostname") => "client-cert-allowed-cn",
        (_, "peer-cert-allowed-hostname") => "peer-cert-allowed-cn",
        (_, name) => name,
    }
}

fn has_plain_url(value: &Json) -> bool {
    let urls = value.as_str().and_then(|text| Url::parse_list(text).ok());
    urls.is_some_and(|urls| urls.iter().any(|url| !url.is_secure()))
}

#[cfg(test)]
mod tests {
    use crate::{
        file::{ConfigFile, parse},
        flags::Effect,
        table::flags,
        value::Kind,
    };

    fn read(text: &str) -> ConfigFile {
        parse("f.yml", text.as_bytes()).unwrap()
    }

    #[test]
    fn a_key_in_its_section_overrides_a_misplaced_one() {
        let file = read(
            "trusted-ca-file: old\ncert-file: top\nkey-file: top\n\
             client-transport-security:\n  trusted-ca-file: ca\n  cert-file: ''\n  data-dir: d\n\
             peer-transport-security:\n  allowed-cn: [a]\n  cert-allowed-cn: [b]\n",
        );
        let names = ["trusted-ca-file", "cert-file", "key-file", "data-dir"];
        assert_eq!(
            names.map(|name| file.settings.text(name)),
            ["ca", "top", "top", "d"]
        );
        assert_eq!(file.settings.list("peer-cert-allowed-cn"), ["a"]);
        assert_eq!(file.warnings.len(), 5, "{:?}", file.warnings);
        let override_warning = "f.yml, line 1: trusted-ca-file belongs in client-transport-security, as trusted-ca-file; \
                         it has no effect here, because the setting also appears in the correct place";
        assert!(file.warnings.contains(&override_warning.to_owned()));
    }

    #[test]
    fn a_misplaced_key_never_widens_access_or_risks_data() {
        let client_section = "client-transport-security:\n  client-cert-auth: true\n";
        let peer_section = "peer-transport-security:\n  trusted-ca-file: ca\n";
        for (well_placed, misplaced) in [
            (client_section, "  force-new-cluster: true"),
            (client_section, "  unsafe-no-fsync: true"),
            (client_section, "trusted-ca-file: old"),
            (client_section, "  listen-client-urls: http://0.0.0.0:2379"),
            (client_section, "  auth-token: jwt,pub-key=old"),
            (
                client_section,
                "  experimental-peer-skip-client-san-verification: true",
            ),
            (
                "client-transport-security:\n  {trusted-ca-file: ca, cert-file: c}\n",
                "client-cert-auth: true",
            ),
            (peer_section, "peer-skip-client-san-verification: true"),
            (peer_section, "peer-trusted-ca-file: ''"),
            (client_section, "  listen-metrics-urls: http://0.0.0.0:2381"),
            (
                "peer-transport-security:\n  allowed-hostname: [a]\n",
                "peer-cert-allowed-cn: [b]",
            ),
        ] {
            let file = read(&format!("{well_placed}{misplaced}"));
            assert_eq!(file.settings, read(well_placed).settings, "{misplaced}");
            assert!(file.warnings[0].starts_with("f.yml, line 3: "));
        }
        let both_misplaced = read(
            "client-transport-security:\n  cert-file: c\ntrusted-ca-file: ca\nclient-cert-auth: true",
        );
        assert!(
            both_misplaced.settings.is_specified("trusted-ca-file")
                && !both_misplaced.settings.is_specified("client-cert-auth")
        );
        let secure = read(&format!(
            "{client_section}  listen-client-urls: https://0.0.0.0:1"
        ));
        assert!(secure.settings.is_specified("listen-client-urls"));
    }

    #[test]
    fn every_setting_is_read_without_a_warning_from_its_config_file_section() {
        for flag in flags().filter(|flag| flag.effect == Effect::Used) {
            let value = match flag.kind {
                Kind::Bool if flag.name != "version" => "true",
                Kind::Text | Kind::List if flag.name != "config-file" => "a",
                _ => continue,
            };
            let file = read(&match super::expected_location(flag.name) {
                ("", key) => format!("{key}: {value}"),
                (section, key) => format!("{section}:\n  {key}: {value}"),
            });
            assert!(file.settings.is_specified(flag.name), "{}", flag.name);
            assert_eq!(file.warnings, [""; 0]);
        }
    }
}
