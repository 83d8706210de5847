//! Exposes the DNS client's private parsers to the fuzz targets.

use std::net::SocketAddr;

use domain::base::{Message, Rtype};

use super::{name, resolv_conf::Settings, response::Answer};

/// Parses a `resolv.conf` file. Returns its name servers, and the names that a lookup of `host` would query.
pub fn parse_resolv_conf(file: &str, host: &str) -> (Vec<SocketAddr>, Vec<String>) {
    let settings = Settings::parse(file, "");
    let mut names = name::candidates(host, &settings);
    names.retain(|candidate| name::encode(candidate).is_some());
    (settings.servers, names)
}

/// Parses a message as the response to each type of query. Returns all addresses and host names that it yields.
pub fn parse_response(bytes: &[u8]) -> Vec<String> {
    let answer = |record_type| {
        let message = Message::from_octets(bytes.to_vec()).ok()?;
        Answer::from_response(message, record_type).ok().flatten()
    };
    let mut results: Vec<String> = Vec::new();
    if let Some(answer) = answer(Rtype::A).or(answer(Rtype::AAAA)) {
        let addresses = answer.addresses().unwrap_or_default();
        results.extend(addresses.iter().map(ToString::to_string));
    }
    if let Some(answer) = answer(Rtype::SRV) {
        let services = answer.services().unwrap_or_default();
        results.extend(services.into_iter().map(|(host, _)| host));
    }
    if let Some(answer) = answer(Rtype::PTR) {
        results.extend(answer.names().unwrap_or_default());
    }
    results
}
