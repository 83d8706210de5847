//! HTTP headers of peer requests and responses.
//!
//! etcd: rafthttp/util.go, `createPostRequest` and `setPeerURLsHeader`; rafthttp/stream.go, `dial`.

use http::{HeaderMap, HeaderValue, header::HeaderName};

use super::{MIN_CLUSTER_VERSION, Version, VersionError};
use crate::{ClusterId, MemberId};

/// Member ID of the request's sender.
pub const SERVER_FROM_HEADER: HeaderName = HeaderName::from_static("x-server-from");
/// Server version of the member that sent the request or response.
pub const SERVER_VERSION_HEADER: HeaderName = HeaderName::from_static("x-server-version");
/// The oldest cluster version that the request's sender supports.
pub const MIN_CLUSTER_VERSION_HEADER: HeaderName = HeaderName::from_static("x-min-cluster-version");
/// Cluster ID of the member that sent the request or response.
pub const CLUSTER_ID_HEADER: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// Member ID of the intended recipient of a stream request.
pub const RAFT_TO_HEADER: HeaderName = HeaderName::from_static("x-raft-to");
/// The sender's advertised peer URLs, separated by commas.
pub const PEER_URLS_HEADER: HeaderName = HeaderName::from_static("x-peerurls");

/// Maximum number of peer URLs read from one request; the rest are ignored. Real members have only a few.
const MAX_PEER_URLS: usize = 32;

/// The version assumed for a sender that does not announce one.
const UNVERSIONED: Version = Version::new(2, 0, 0);

/// The identity that the local member presents to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Member ID.
    pub id: MemberId,
    /// Cluster ID.
    pub cluster_id: ClusterId,
    /// Announced server version. Peers compare only the major and minor components.
    pub server_version: Version,
    /// Announced minimum cluster version: 3.0.0 in every release from 3.4 to 3.8.
    pub min_cluster_version: Version,
    /// Advertised peer URLs. If the list is empty, the header is omitted.
    pub peer_urls: Vec<String>,
}

impl Identity {
    /// Creates an identity with etcd's minimum cluster version and no peer URLs.
    pub fn new(id: MemberId, cluster_id: ClusterId, server_version: Version) -> Self {
        Identity {
            id,
            cluster_id,
            server_version,
            min_cluster_version: MIN_CLUSTER_VERSION,
            peer_urls: Vec::new(),
        }
    }

    /// Builds the headers for a request to a peer. Pass `to` only for stream requests.
    pub fn request_headers(&self, to: Option<MemberId>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(SERVER_FROM_HEADER, header_value(self.id));
        headers.insert(SERVER_VERSION_HEADER, header_value(self.server_version));
        headers.insert(
            MIN_CLUSTER_VERSION_HEADER,
            header_value(self.min_cluster_version),
        );
        headers.insert(CLUSTER_ID_HEADER, header_value(self.cluster_id));
        if let Some(to) = to {
            headers.insert(RAFT_TO_HEADER, header_value(to));
        }
        let urls = HeaderValue::try_from(self.peer_urls.join(","));
        if let Ok(urls) = urls
            && !urls.is_empty()
        {
            headers.insert(PEER_URLS_HEADER, urls);
        }
        headers
    }

    /// Builds the headers for the 200 response that accepts a stream. An etcd dialer hangs if the version is missing.
    pub fn stream_headers(&self) -> HeaderMap {
        let mut headers = self.cluster_headers();
        headers.insert(SERVER_VERSION_HEADER, header_value(self.server_version));
        headers
    }

    /// Builds the headers for the 204 response that accepts a message or snapshot.
    pub fn cluster_headers(&self) -> HeaderMap {
        HeaderMap::from_iter([(CLUSTER_ID_HEADER, header_value(self.cluster_id))])
    }
}

/// Converts an ID or a version, both of which are valid ASCII, to a header value.
pub(super) fn header_value(text: impl ToString) -> HeaderValue {
    HeaderValue::try_from(text.to_string()).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// The ID and peer URLs that a sender includes in its request. They allow a member that does not know the sender yet to
/// send messages back to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Introduction {
    /// Member ID.
    pub id: MemberId,
    /// Peer URLs. There is at least one, and they have not been validated.
    pub urls: Vec<String>,
}

/// Typed access to the headers of a peer request or response.
#[derive(Clone, Copy, Debug)]
pub struct Headers<'a>(&'a HeaderMap);

impl<'a> Headers<'a> {
    /// Wraps a header map.
    pub fn new(headers: &'a HeaderMap) -> Self {
        Headers(headers)
    }

    /// The sender's server version, or 2.0.0 if the header is missing.
    pub fn server_version(self) -> Result<Version, VersionError> {
        self.version(&SERVER_VERSION_HEADER)
    }

    /// The sender's minimum cluster version, or 2.0.0 if the header is missing.
    pub fn min_cluster_version(self) -> Result<Version, VersionError> {
        self.version(&MIN_CLUSTER_VERSION_HEADER)
    }

    /// The cluster ID, unparsed. Compare it as a string, because only the canonical form is valid.
    pub fn cluster_id(self) -> Option<&'a str> {
        self.text(&CLUSTER_ID_HEADER)
    }

    /// The recipient's member ID, unparsed. Like the cluster ID, it must be compared as a string.
    pub fn raft_to(self) -> Option<&'a str> {
        self.text(&RAFT_TO_HEADER)
    }

    /// The sender's member ID, or `None` if the header is missing or invalid.
    pub fn server_from(self) -> Option<MemberId> {
        self.text(&SERVER_FROM_HEADER)?.parse().ok()
    }

    /// Up to 32 of the sender's peer URLs, without validation. The list is empty if the header is missing.
    pub fn peer_urls(self) -> Vec<String> {
        let text = self.text(&PEER_URLS_HEADER).unwrap_or_default();
        let urls = text.split(',').filter(|url| !url.is_empty());
        urls.take(MAX_PEER_URLS).map(str::to_owned).collect()
    }

    fn version(self, name: &HeaderName) -> Result<Version, VersionError> {
        match self.0.get(name) {
            // etcd treats an empty header as missing.
            None => Ok(UNVERSIONED),
            Some(value) if value.is_empty() => Ok(UNVERSIONED),
            Some(value) => value.to_str().unwrap_or("not text").parse(),
        }
    }

    fn text(self, name: &HeaderName) -> Option<&'a str> {
        self.0.get(name)?.to_str().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_carries_the_headers_that_etcd_expects() {
        let mut identity = Identity::new(
            MemberId(0x5772_99c1_7ddd_c6e8),
            ClusterId(0x0e28_7c36_e4a5_3caa),
            Version::new(3, 5, 1),
        );
        let headers = identity.request_headers(None);
        assert!(!headers.contains_key(PEER_URLS_HEADER));
        assert!(!headers.contains_key(RAFT_TO_HEADER));
        identity.peer_urls = vec!["http://a:1".into(), "http://b:2".into()];
        let headers = identity.request_headers(Some(MemberId(0xb66b_2921_ec55_2136)));
        for (name, text) in [
            ("X-Server-From", "577299c17dddc6e8"),
            ("X-Server-Version", "3.5.1"),
            ("X-Min-Cluster-Version", "3.0.0"),
            ("X-Etcd-Cluster-ID", "e287c36e4a53caa"),
            ("X-Raft-To", "b66b2921ec552136"),
            ("X-PeerURLs", "http://a:1,http://b:2"),
        ] {
            assert_eq!(headers.get(name).unwrap(), text, "{name}");
        }
        assert_eq!(headers.len(), 6);
        assert_eq!(Headers::new(&headers).peer_urls(), identity.peer_urls);
        assert_eq!(Headers::new(&headers).server_from(), Some(identity.id));
    }

    #[test]
    fn missing_and_empty_versions_default_to_2_0_0() {
        let mut headers = HeaderMap::new();
        assert_eq!(Headers::new(&headers).server_version(), Ok(UNVERSIONED));
        headers.insert(SERVER_VERSION_HEADER, HeaderValue::from_static(""));
        assert_eq!(Headers::new(&headers).server_version(), Ok(UNVERSIONED));
        headers.insert(SERVER_VERSION_HEADER, HeaderValue::from_static("3.6"));
        assert!(Headers::new(&headers).server_version().is_err());
        let not_text = HeaderValue::from_bytes(&[0xff]).unwrap();
        headers.insert(SERVER_VERSION_HEADER, not_text);
        assert!(Headers::new(&headers).server_version().is_err());
    }
}
