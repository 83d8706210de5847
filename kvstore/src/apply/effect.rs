//! Applies requests that set the cluster version or publish a member's attributes.
//!
//! etcd 3.4 and 3.5 write these requests to the raft log in the format of the v2 API. All other v2 requests are
//! ignored, including health checks, the v2 store's clock ticks, and data from v2 clients.

use std::sync::Arc;

use bytes::Bytes;
use go_fmt::quoted;

use super::{
    StateMachine,
    decode::{Decoded, V2Request},
    storage_version_row, write_storage_version,
};
use crate::{
    error::{EntryError, FatalError},
    membership::json,
    request::Request,
    response::{Applied, SideEffect},
    version::Version,
};

/// The effect of a request on the cluster's metadata.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Sets the cluster version.
    ClusterVersion(String),
    /// Sets the attributes that a member has published.
    Attributes {
        member: u64,
        name: String,
        client_urls: Vec<String>,
    },
    /// Writes a v2 key, user or role at this path. The store does not keep v2 data.
    ClientData(Bytes),
    /// Has no effect on the cluster's metadata.
    Nothing,
}

impl Decoded {
    /// Returns the entry's effect, or an error if its request is malformed.
    pub(crate) fn effect(&self) -> Result<Effect, EntryError> {
        match self {
            Decoded::Empty => Ok(Effect::Nothing),
            Decoded::V2(request) => request.effect(),
            Decoded::V3 { request, .. } => Ok(request.into()),
        }
    }
}

impl From<&Request> for Effect {
    fn from(request: &Request) -> Effect {
        match request {
            Request::ClusterVersionSet(set) => Effect::ClusterVersion(set.ver.clone()),
            Request::ClusterMemberAttrSet(set) => {
                let attributes = set.member_attributes.clone().unwrap_or_default();
                let client_urls = attributes.client_urls.iter();
                Effect::Attributes {
                    member: set.member_id,
                    name: json::to_string_lossy(&attributes.name),
                    client_urls: client_urls.map(|url| json::to_string_lossy(url)).collect(),
                }
            }
            _ => Effect::Nothing,
        }
    }
}

impl V2Request {
    /// Returns the request's effect, or an error if it is malformed.
    pub(crate) fn effect(&self) -> Result<Effect, EntryError> {
        let is_write = [&b"PUT"[..], b"POST"].contains(&&self.method[..]);
        if !is_write {
            return Ok(Effect::Nothing);
        }
        if &self.path[..] == b"/0/version" {
            let version = String::from_utf8_lossy(&self.val).into_owned();
            return Ok(Effect::ClusterVersion(version));
        }
        if let Some(member) = parse_attributes_path(&self.path) {
            let attributes = json::parse_member(&self.val)
                .map_err(|error| EntryError::Attributes(member, error))?;
            return Ok(Effect::Attributes {
                member,
                name: attributes.name,
                client_urls: attributes.client_urls,
            });
        }
        // etcd creates the user and role directories itself, so only paths below them come from clients.
        let prefixes = [&b"/1/"[..], b"/2/users/", b"/2/roles/"];
        let is_client_data = prefixes.iter().any(|prefix| self.path.starts_with(prefix));
        Ok(if is_client_data {
            Effect::ClientData(self.path.clone())
        } else {
            Effect::Nothing
        })
    }
}

impl StateMachine {
    pub(super) fn apply_effect(
        &mut self,
        entry: &mut Applied,
        effect: Effect,
    ) -> Result<(), FatalError> {
        let index = entry.index;
        let impossible = |reason| FatalError::Impossible { index, reason };
        let membership = &mut self.state.membership;
        match effect {
            Effect::ClusterVersion(text) => {
                let current: Version = text.parse().map_err(|_| {
                    impossible(format!("{} is not a cluster version", quoted(&text)))
                })?;
                let previous = membership.cluster_version();
                Arc::make_mut(membership).set_cluster_version(current, &mut self.batch);
                write_storage_version(storage_version_row(Some(current)), &mut self.batch);
                self.metadata_changed = true;
                entry.side_effect = Some(SideEffect::ClusterVersion { previous, current });
            }
            Effect::Attributes {
                member,
                name,
                client_urls,
            } => {
                self.metadata_changed = true;
                Arc::make_mut(membership)
                    .set_attributes(member.into(), name, client_urls, &mut self.batch)
                    .map_err(|error| impossible(error.to_string()))?;
            }
            // Log only the first v2 write, because a client can send any number of them.
            Effect::ClientData(path) if !self.v2_data_dropped => {
                self.v2_data_dropped = true;
                tracing::error!(
                    index,
                    path = %String::from_utf8_lossy(&path),
                    "a client is writing v2 API data through another member; this member does not store v2 data, so \
                     members that receive a snapshot from it will lose that data"
                );
            }
            Effect::ClientData(_) | Effect::Nothing => {}
        }
        Ok(())
    }
}

/// Extracts the member ID from a path of the form `/0/members/<hex id>/attributes`.
fn parse_attributes_path(path: &[u8]) -> Option<u64> {
    let path = std::str::from_utf8(path).ok()?;
    let id = path.strip_circumfix("/0/members/", "/attributes")?;
    let is_hex = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    u64::from_str_radix(id, 16).ok().filter(|_| is_hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_member_ids_from_attributes_paths() {
        let path = |id: &str| format!("/0/members/{id}/attributes");
        assert_eq!(
            parse_attributes_path(path("bab344ef759be6ee").as_bytes()),
            Some(0xbab3_44ef_759b_e6ee)
        );
        for bad in ["", "+1", "x", "11112222333344445", "1/2"] {
            assert_eq!(parse_attributes_path(path(bad).as_bytes()), None, "{bad}");
        }
        assert_eq!(parse_attributes_path(b"/0/members/1/raftAttributes"), None);
        assert_eq!(parse_attributes_path(b"/1/members/1/attributes"), None);
    }

    #[test]
    fn only_v2_writes_to_keys_users_and_roles_count_as_client_data() {
        let effect = |method: &'static str, path: &'static str| {
            let request = V2Request {
                method: method.into(),
                path: path.into(),
                ..V2Request::default()
            };
            request.effect().unwrap()
        };
        for (method, path) in [("PUT", "/1/a"), ("POST", "/1/q"), ("PUT", "/2/users/ann")] {
            assert_eq!(
                effect(method, path),
                Effect::ClientData(path.into()),
                "{path}"
            );
        }
        for (method, path) in [
            ("QGET", "/1/a"),
            ("DELETE", "/1/a"),
            ("SYNC", ""),
            ("PUT", "/2/users"),
            ("PUT", "/2/enabled"),
        ] {
            assert_eq!(effect(method, path), Effect::Nothing, "{path}");
        }
    }
}
