//! The v2store document, a JSON encoding of the membership. etcd up to 3.7 requires it in the data field of raft
//! snapshots.
//!
//! The document is the key tree of etcd's v2 API. Only the members, the IDs of removed members and the cluster version
//! are still used, and the parser skips everything else. The encoder writes the smallest document that etcd 3.4 to 3.6
//! accepts (etcd: server/etcdserver/api/v2store/store.go and server/etcdserver/api/membership/store.go).
//!
//! Invariant: parsing uses memory proportional to the number of members and removed IDs, both of which are bounded.

use std::{collections::BTreeMap, fmt};

use go_fmt::quoted;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, IgnoredAny, MapAccess, Visitor},
};
use transport_core::{
    MemberId,
    raftpb::{Entry, EntryType, Snapshot},
};

use crate::{
    apply::{Effect, decode, may_affect_cluster},
    membership::{Member, Membership, json},
};

/// Maximum number of members in a document. Real clusters have fewer than ten.
const MAX_MEMBERS: usize = 1 << 10;
/// Maximum number of removed members in a document. Their IDs are kept forever.
const MAX_REMOVED: usize = 1 << 20;

/// Maximum number of nodes in the v2 auth directory, which normally has three.
const MAX_AUTH: usize = 1 << 10;

/// The document's `CurrentIndex` field, which counts writes to the v2 key tree. Only watches of the v2 API used it.
const CURRENT_INDEX: u64 = 9;
/// The version of the document format. No other version exists.
const CURRENT_VERSION: u64 = 2;

const RAFT_ATTRIBUTES: &str = "raftAttributes";
const ATTRIBUTES: &str = "attributes";

/// An error from parsing a v2store document.
#[derive(Debug, thiserror::Error)]
pub enum V2StoreError {
    /// The document is not valid JSON, or is not a v2store tree.
    #[error("the v2store document cannot be read: {0}")]
    Json(#[from] serde_json::Error),
    /// The name of a member's directory is not a valid member ID.
    #[error("the v2store document has an invalid member id {}", quoted(.0))]
    Id(String),
    /// The attributes of a member are missing or invalid.
    #[error("the v2store document has no valid {file} of member {id}")]
    Member {
        /// The member's ID.
        id: MemberId,
        /// The missing or invalid file.
        file: &'static str,
    },
    /// The cluster version is invalid.
    #[error("the v2store document has an invalid cluster version {}", quoted(.0))]
    Version(String),
}

/// Parses the membership from a document.
pub fn parse(document: &[u8]) -> Result<Membership, V2StoreError> {
    let document: Document = serde_json::from_slice(document)?;
    let tree = children(children(Some(document.root)).cluster);
    let mut members = Vec::new();
    for (name, node) in children(tree.members).0 {
        members.push(parse_member(
            parse_id(name)?,
            node.children.unwrap_or_default(),
        )?);
    }
    let removed = children(tree.removed_members).0.into_iter();
    let removed: Result<Vec<MemberId>, _> = removed.map(|(name, _)| parse_id(name)).collect();
    let version = match tree.version {
        Some(node) => {
            let text = node.value.unwrap_or_default();
            Some(text.parse().map_err(|_| V2StoreError::Version(text))?)
        }
        None => None,
    };
    Ok(Membership::new(members, removed?, version))
}

/// Returns whether the document contains keys, users or roles that clients wrote through the v2 API. etcd 3.6 and later
/// does not keep such data.
pub fn holds_client_keys(document: &[u8]) -> Result<bool, V2StoreError> {
    let document: Document = serde_json::from_slice(document)?;
    let root = children(Some(document.root));
    let mut auth = children(root.auth).0.into_iter();
    let has_children = |directory: Option<Node<AnyNode>>| !children(directory).0.is_empty();
    // etcd creates the user and role directories itself, so only their contents count.
    Ok(has_children(root.clients) || auth.any(|(_, directory)| has_children(Some(directory))))
}

/// Returns whether a raft log contains v2 client data, either in its initial snapshot or in the `entries` after it.
pub fn log_holds_client_keys(
    snapshot: Option<&Snapshot>,
    entries: &[Entry],
) -> Result<bool, V2StoreError> {
    let document = snapshot.map_or(&[][..], |snapshot| &snapshot.data);
    Ok(
        (!document.is_empty() && holds_client_keys(document)?)
            || entries.iter().any(is_client_data),
    )
}

fn is_client_data(entry: &Entry) -> bool {
    let effect = || decode(&entry.data).and_then(|decoded| decoded.effect());
    entry.kind() == Some(EntryType::Normal)
        && may_affect_cluster(&entry.data)
        && matches!(effect(), Ok(Effect::ClientData(_)))
}

fn children<C: Default>(node: Option<Node<C>>) -> C {
    node.and_then(|node| node.children).unwrap_or_default()
}

fn parse_id(name: String) -> Result<MemberId, V2StoreError> {
    name.parse().map_err(|_| V2StoreError::Id(name))
}

fn parse_member(id: MemberId, files: MemberFiles) -> Result<Member, V2StoreError> {
    let read = |file: &'static str, node: Option<File>| -> Result<Option<Member>, V2StoreError> {
        let text = node.map(|node| node.value.unwrap_or_default());
        let parsed = text.map(|text| json::parse_member(text.as_bytes()));
        parsed
            .transpose()
            .map_err(|_| V2StoreError::Member { id, file })
    };
    let raft = read(RAFT_ATTRIBUTES, files.raft_attributes)?.ok_or(V2StoreError::Member {
        id,
        file: RAFT_ATTRIBUTES,
    })?;
    // The attributes file is missing until the member has published its attributes.
    let attributes = read(ATTRIBUTES, files.attributes)?.unwrap_or_default();
    Ok(Member {
        id,
        peer_urls: raft.peer_urls,
        is_learner: raft.is_learner,
        name: attributes.name,
        client_urls: attributes.client_urls,
    })
}

#[derive(Deserialize)]
struct Document {
    #[serde(rename = "Root")]
    root: Node<Root>,
}

/// A node of the tree. Directories have children, files have a value.
#[derive(Deserialize)]
#[serde(bound = "C: Deserialize<'de>")]
struct Node<C> {
    #[serde(rename = "Value")]
    value: Option<String>,
    #[serde(rename = "Children")]
    children: Option<C>,
}

type File = Node<IgnoredAny>;

#[derive(Default, Deserialize)]
struct Root {
    #[serde(rename = "0")]
    cluster: Option<Node<Cluster>>,
    #[serde(rename = "1")]
    clients: Option<Node<AnyNode>>,
    #[serde(rename = "2")]
    auth: Option<Node<Children<Node<AnyNode>, MAX_AUTH>>>,
}

#[derive(Default, Deserialize)]
struct Cluster {
    members: Option<Node<Children<Node<MemberFiles>, MAX_MEMBERS>>>,
    removed_members: Option<Node<Children<IgnoredAny, MAX_REMOVED>>>,
    version: Option<File>,
}

#[derive(Default, Deserialize)]
struct MemberFiles {
    #[serde(rename = "raftAttributes")]
    raft_attributes: Option<File>,
    attributes: Option<File>,
}

/// The first `MAX` children of a node, with their names. If the node has more children, parsing fails when `ALL` is
/// set, and skips them otherwise.
struct Children<T, const MAX: usize, const ALL: bool = true>(Vec<(String, T)>);

/// At most one child, which is enough to tell whether a directory is empty.
type AnyNode = Children<IgnoredAny, 1, false>;

impl<T, const MAX: usize, const ALL: bool> Default for Children<T, MAX, ALL> {
    fn default() -> Self {
        Children(Vec::new())
    }
}

impl<'de, T, const MAX: usize, const ALL: bool> Deserialize<'de> for Children<T, MAX, ALL>
where
    T: Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Children::default())
    }
}

impl<'de, T, const MAX: usize, const ALL: bool> Visitor<'de> for Children<T, MAX, ALL>
where
    T: Deserialize<'de>,
{
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object of nodes")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while self.0.len() < MAX {
            match map.next_entry()? {
                Some(entry) => self.0.push(entry),
                None => return Ok(self),
            }
        }
        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {
            if ALL {
                return Err(A::Error::custom(format_args!("more than {MAX} nodes")));
            }
        }
        Ok(self)
    }
}

/// Encodes a membership as a document.
pub fn render(membership: &Membership) -> Vec<u8> {
    let text = |json: Vec<u8>| String::from_utf8_lossy(&json).into_owned();
    let members = membership.members().map(|member| {
        let path = format!("/0/members/{}", member.id);
        let raft = text(json::raft_attributes(member));
        let mut files = vec![Element::file(format!("{path}/{RAFT_ATTRIBUTES}"), raft)];
        if member.has_published() {
            let attributes = text(json::attributes(member));
            files.push(Element::file(format!("{path}/{ATTRIBUTES}"), attributes));
        }
        Element::directory(path, files)
    });
    let mut cluster = vec![Element::directory("/0/members", members)];
    let removed = membership.removed();
    if removed.len() > 0 {
        let path = |id| format!("/0/removed_members/{id}");
        let removed = removed.map(|id| Element::file(path(id), String::new()));
        cluster.push(Element::directory("/0/removed_members", removed));
    }
    if let Some(version) = membership.cluster_version() {
        cluster.push(Element::file("/0/version", version.to_string()));
    }
    let root = [
        Element::directory("/0", cluster),
        Element::directory("/1", []),
    ];
    json::encode(&EncodedDocument {
        root: Element::directory("/", root),
        current_index: CURRENT_INDEX,
        current_version: CURRENT_VERSION,
    })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct EncodedDocument {
    root: Element,
    current_index: u64,
    current_version: u64,
}

/// A node to encode.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Element {
    path: String,
    created_index: u64,
    modified_index: u64,
    expire_time: &'static str,
    value: String,
    /// `None` for a file. etcd writes the children sorted by name.
    children: Option<BTreeMap<String, Element>>,
}

impl Element {
    fn file(path: impl Into<String>, value: String) -> Element {
        Element {
            path: path.into(),
            created_index: 0,
            modified_index: 0,
            expire_time: "0001-01-01T00:00:00Z",
            value,
            children: None,
        }
    }

    fn directory(path: impl Into<String>, children: impl IntoIterator<Item = Element>) -> Element {
        let name = |path: &str| path.rsplit('/').next().unwrap_or_default().to_owned();
        let children = children.into_iter();
        Element {
            children: Some(children.map(|child| (name(&child.path), child)).collect()),
            ..Element::file(path, String::new())
        }
    }
}

#[cfg(test)]
mod tests;
