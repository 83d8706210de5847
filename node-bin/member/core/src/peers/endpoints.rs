//! The peer HTTP endpoints other than Raft's: member list, version, promotion, hashes and leases (etcd:
//! api/etcdhttp/peer.go, etcdserver/corrupt.go).
//!
//! Invariant: no response has status 403, because other members would take it to mean that they have been removed.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body;
use http_body_util::{BodyExt, Limited};
use kvstore::{
    ApplyError,
    membership::{Member, json},
};
use node_go::http::{BoxError, JSON, build_response, error, method_not_allowed, not_found};
use transport_core::{ClusterId, MemberId};

use super::{
    hash::{HashKv, HashRequest},
    lease::{self, LeaderLeases, MAX_BODY},
    versions::Versions,
};
use crate::error::{Result, ServerError};

/// The header that carries the cluster ID.
pub const CLUSTER_ID: &str = "x-etcd-cluster-id";

const PROMOTE_PATH: &str = "/members/promote/";
/// A path that only node-bin members serve.
pub const NODE_BIN_PATH: &str = "/node-bin";
/// The path of the report for `--members-file`. It is followed by the ID of the member that asks.
pub const REPORT_PATH: &str = "/node-bin/members-file/";
/// The path at which a member asks whether it was removed without a quorum. It is followed by that member's ID.
pub(crate) const DROPPED_PATH: &str = "/node-bin/dropped/";
const GET_PATHS: [&str; 5] = [
    NODE_BIN_PATH,
    "/version",
    "/members",
    "/members/hashkv",
    "/downgrade/enabled",
];

/// The promotion errors that are passed between members, each with its HTTP status and etcd's message.
static PROMOTION_ERRORS: [(ServerError, StatusCode, &str); 4] = [
    (
        ServerError::Apply(ApplyError::MemberNotFound),
        StatusCode::NOT_FOUND,
        "membership: ID not found",
    ),
    (
        ServerError::Timeout,
        StatusCode::REQUEST_TIMEOUT,
        "etcdserver: request timed out",
    ),
    (
        ServerError::LearnerNotReady,
        StatusCode::PRECONDITION_FAILED,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
    (
        ServerError::Apply(ApplyError::MemberNotLearner),
        StatusCode::PRECONDITION_FAILED,
        "membership: can only promote a learner member",
    ),
];

/// The state of the member that the endpoints need.
pub trait PeerState: LeaderLeases {
    /// The id of this member's cluster.
    fn cluster_id(&self) -> ClusterId;
    /// The cluster's members, sorted by ID.
    fn members(&self) -> Vec<Member>;
    /// The response for `/version`.
    fn versions(&self) -> Versions;
    /// Whether the cluster is being downgraded.
    fn is_downgrading(&self) -> bool;
    /// Promotes a learner on behalf of the client with this token. Returns all members.
    fn promote(
        &self,
        id: MemberId,
        authorization: Option<&[u8]>,
    ) -> impl Future<Output = Result<Vec<Member>>> + Send;
    /// Hashes the data at `revision`, or at the current revision if it is 0.
    fn hash_kv(&self, revision: i64) -> impl Future<Output = Result<HashKv, String>> + Send;
}

/// Whether requests for this path take only microseconds and never block, so that they may be served on the Raft
/// thread.
pub(crate) fn is_non_blocking(path: &str) -> bool {
    matches!(path, "/version" | "/members" | "/downgrade/enabled")
}

/// Handles a peer request other than a Raft message.
pub async fn handle<S, B>(state: &S, request: Request<B>) -> Response<Bytes>
where
    S: PeerState,
    B: Body,
    B::Error: Into<BoxError>,
{
    let (head, body) = request.into_parts();
    let id = state.cluster_id();
    let path = head.uri.path();
    let allowed_method = if path.starts_with(PROMOTE_PATH) {
        "POST"
    } else {
        "GET"
    };
    let is_known = allowed_method == "POST" || GET_PATHS.contains(&path);
    if is_known && head.method != allowed_method {
        return method_not_allowed(allowed_method);
    }
    match path {
        "/version" => build_response(StatusCode::OK, JSON, state.versions().json()),
        NODE_BIN_PATH => Response::default(),
        "/members" => with_cluster_id(id, member_list(&state.members())),
        "/members/hashkv" => hash_kv(state, &head.headers, body).await,
        "/downgrade/enabled" => with_cluster_id(
            id,
            build_response(
                StatusCode::OK,
                HeaderValue::from_static("text/plain"),
                state.is_downgrading().to_string(),
            ),
        ),
        lease::RENEW_PATH | lease::TIME_TO_LIVE_PATH => {
            lease::handle(state, &head.method, path, body).await
        }
        _ => match path.strip_prefix(PROMOTE_PATH) {
            Some(member) => with_cluster_id(id, promote(state, member, &head.headers).await),
            None => not_found(),
        },
    }
}

pub(crate) fn with_cluster_id(id: ClusterId, mut response: Response<Bytes>) -> Response<Bytes> {
    // Cannot fail: hexadecimal digits are valid in a header.
    if let Ok(id) = HeaderValue::try_from(id.to_string()) {
        response.headers_mut().insert(CLUSTER_ID, id);
    }
    response
}

fn member_list(members: &[Member]) -> Response<Bytes> {
    build_response(StatusCode::OK, JSON, json::members(members))
}

async fn promote<S: PeerState>(state: &S, member: &str, headers: &HeaderMap) -> Response<Bytes> {
    let Ok(id) = member.parse::<u64>().map(MemberId) else {
        return error(
            StatusCode::NOT_FOUND,
            &format!("member {member} not found in cluster"),
        );
    };
    let token = headers
        .get(header::AUTHORIZATION)
        .map(HeaderValue::as_bytes);
    let failure = match state.promote(id, token).await {
        Ok(members) => return member_list(&members),
        Err(failure) => failure,
    };
    let known_error = PROMOTION_ERRORS
        .iter()
        .find(|(known_error, ..)| *known_error == failure);
    let text = known_error.map_or_else(|| failure.to_string(), |(_, _, text)| text.to_string());
    tracing::warn!(member_id = %id, error = text, "failed to promote a member");
    match known_error {
        Some((_, status, _)) => error(*status, &text),
        None => {
            let body = "{\"message\":\"Internal Server Error\"}";
            build_response(StatusCode::INTERNAL_SERVER_ERROR, JSON, body)
        }
    }
}

/// Parses the leader's response to a forwarded promotion.
pub(crate) fn parse_promotion_response(status: StatusCode, body: &[u8]) -> Result<Vec<Member>> {
    if status == StatusCode::OK {
        return json::parse_members(body)
            .map_err(|error| ServerError::NoResponse(error.to_string()));
    }
    let text = String::from_utf8_lossy(body);
    let known = PROMOTION_ERRORS.iter().find(|(_, known, known_text)| {
        // Several errors share status 412, so only for that status must the message match as well.
        *known == status && (status != StatusCode::PRECONDITION_FAILED || text.contains(known_text))
    });
    Err(match known {
        Some((error, ..)) => error.clone(),
        None => ServerError::NoResponse(format!("member promote: unknown error({text})")),
    })
}

async fn hash_kv<S, B>(state: &S, headers: &HeaderMap, body: B) -> Response<Bytes>
where
    S: PeerState,
    B: Body,
    B::Error: Into<BoxError>,
{
    let id = state.cluster_id();
    let expected = headers
        .get(CLUSTER_ID)
        .map(HeaderValue::as_bytes)
        .filter(|expected| !expected.is_empty());
    if expected.is_some_and(|expected| expected != id.to_string().as_bytes()) {
        return error(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch");
    }
    // This cluster has only one member, so the sender cannot belong to it. If this member was wiped and bootstrapped
    // again, the sender may belong to the original cluster. Returning a hash would then make the sender exit because of
    // the mismatch.
    if expected.is_some() && state.members().len() == 1 {
        return error(StatusCode::BAD_REQUEST, "this member has no peers");
    }
    let Ok(body) = Limited::new(body, MAX_BODY).collect().await else {
        return error(StatusCode::BAD_REQUEST, "error reading body");
    };
    let request: HashRequest = match serde_json::from_slice(&body.to_bytes()) {
        Ok(request) => request,
        Err(failure) => {
            tracing::warn!(error = %failure, "failed to unmarshal request");
            return error(StatusCode::BAD_REQUEST, "error unmarshalling request");
        }
    };
    match state.hash_kv(request.revision).await {
        Ok(hash) => with_cluster_id(id, build_response(StatusCode::OK, JSON, hash.json())),
        Err(failure) => {
            tracing::warn!(
                requested_revision = request.revision,
                error = failure,
                "failed to get hashKV"
            );
            error(StatusCode::BAD_REQUEST, &failure)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use http_body_util::Full;
    use kvstore::pb::etcdserverpb::{LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
    use node_config::version;

    use super::*;
    use crate::peers::hash::HashHeader;

    struct FakeMember;

    fn sample_member() -> Member {
        Member {
            id: MemberId(9_825_851_460_683_942_701),
            peer_urls: vec!["http://127.0.0.1:30001".into()],
            name: "foo".into(),
            client_urls: vec!["http://127.0.0.1:30000".into()],
            ..Member::default()
        }
    }

    impl PeerState for FakeMember {
        fn cluster_id(&self) -> ClusterId {
            ClusterId(0x19fc_93ef_ab8e_466f)
        }

        fn members(&self) -> Vec<Member> {
            vec![sample_member()]
        }

        fn versions(&self) -> Versions {
            Versions::new(version::ANNOUNCED, None, None)
        }

        fn is_downgrading(&self) -> bool {
            false
        }

        async fn promote(&self, id: MemberId, token: Option<&[u8]>) -> Result<Vec<Member>> {
            match id.0 {
                1 if token == Some(b"token") => Ok(vec![sample_member()]),
                2 => Err(ApplyError::MemberNotLearner.into()),
                3 => Err(ServerError::LearnerNotReady),
                4 => Err(ServerError::Timeout),
                5 => Err(ServerError::Other("etcdserver: unhealthy cluster".into())),
                _ => Err(ApplyError::MemberNotFound.into()),
            }
        }

        async fn hash_kv(&self, revision: i64) -> Result<HashKv, String> {
            match revision {
                0 => Ok(HashKv {
                    header: HashHeader { revision: 1 },
                    hash: 1_084_519_789,
                    compact_revision: -1,
                    hash_revision: 1,
                }),
                _ => Err("mvcc: required revision is a future revision".into()),
            }
        }
    }

    impl LeaderLeases for FakeMember {
        async fn renew_here(&self, _: i64) -> Result<i64> {
            Err(ServerError::NotLeader)
        }

        async fn time_to_live_here(
            &self,
            _: LeaseTimeToLiveRequest,
        ) -> Result<LeaseTimeToLiveResponse> {
            Err(ServerError::NotLeader)
        }
    }

    async fn send(
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &'static str,
    ) -> (u16, String, HeaderMap) {
        let builder = Request::builder().method(method).uri(path);
        let builder = headers.iter().fold(builder, |builder, (name, value)| {
            builder.header(*name, *value)
        });
        let (head, body) = handle(
            &FakeMember,
            builder.body(Full::new(Bytes::from(body))).unwrap(),
        )
        .await
        .into_parts();
        (
            head.status.as_u16(),
            String::from_utf8(body.to_vec()).unwrap(),
            head.headers,
        )
    }

    #[tokio::test]
    async fn the_member_list_has_the_cluster_id() {
        let (status, body, headers) = send("GET", "/members", &[], "").await;
        let expected = "[{\"id\":9825851460683942701,\"peerURLs\":[\"http://127.0.0.1:30001\"],\"name\":\"foo\",\
                        \"clientURLs\":[\"http://127.0.0.1:30000\"]}]\n";
        assert_eq!((status, body.as_str()), (200, expected));
        assert_eq!(
            (&headers["x-etcd-cluster-id"], &headers["content-type"]),
            (&HeaderValue::from_static("19fc93efab8e466f"), &JSON)
        );
    }

    #[tokio::test]
    async fn hash_responses_match_etcd_json() {
        let hash = "{\"header\":{\"revision\":1},\"hash\":1084519789,\"compact_revision\":-1,\"hash_revision\":1}";
        let cases = [
            ("{\"revision\":0}", 200, hash),
            ("{\"foo\":1}", 200, hash),
            (
                "{\"revision\":99}",
                400,
                "mvcc: required revision is a future revision\n",
            ),
            ("", 400, "error unmarshalling request\n"),
            ("xx", 400, "error unmarshalling request\n"),
            ("{\"revision\":\"1\"}", 400, "error unmarshalling request\n"),
        ];
        for (request_body, status, text) in cases {
            let (actual_status, body, headers) =
                send("GET", "/members/hashkv", &[], request_body).await;
            assert_eq!(
                (actual_status, headers.contains_key(CLUSTER_ID)),
                (status, status == 200),
                "{request_body}"
            );
            let bodies_match = if status == 200 {
                serde_json::from_str::<serde_json::Value>(&body).unwrap()
                    == serde_json::from_str::<serde_json::Value>(text).unwrap()
            } else {
                body == text
            };
            assert!(bodies_match, "{request_body}: {body}");
        }
        let (status, body, _) = send(
            "GET",
            "/members/hashkv",
            &[("X-Etcd-Cluster-ID", "1")],
            "{}",
        )
        .await;
        assert_eq!((status, body.as_str()), (412, "cluster ID mismatch\n"));
        let local_cluster_id = [("X-Etcd-Cluster-ID", "19fc93efab8e466f")];
        let (status, body, _) = send("GET", "/members/hashkv", &local_cluster_id, "{}").await;
        assert_eq!((status, body.as_str()), (400, "this member has no peers\n"));
        let oversized: &'static str = Box::leak(" ".repeat(MAX_BODY + 1).into_boxed_str());
        assert_eq!(send("GET", "/members/hashkv", &[], oversized).await.0, 400);
    }

    #[tokio::test]
    async fn promotion_errors_match_etcd_status_and_message() {
        let (status, body, _) = send(
            "POST",
            "/members/promote/1",
            &[("authorization", "token")],
            "",
        )
        .await;
        assert_eq!((status, body.starts_with("[{\"id\":98258")), (200, true));
        let cases = [
            ("abc", 404, "member abc not found in cluster\n"),
            ("", 404, "member  not found in cluster\n"),
            ("12", 404, "membership: ID not found\n"),
            ("2", 412, "membership: can only promote a learner member\n"),
            (
                "3",
                412,
                "etcdserver: can only promote a learner member which is in sync with leader\n",
            ),
            ("4", 408, "etcdserver: request timed out\n"),
            ("5", 500, "{\"message\":\"Internal Server Error\"}"),
        ];
        for (id, status, text) in cases {
            let (actual_status, body, headers) =
                send("POST", &format!("{PROMOTE_PATH}{id}"), &[], "").await;
            assert_eq!((actual_status, body.as_str()), (status, text));
            assert!(headers.contains_key(CLUSTER_ID));
        }
    }

    #[test]
    fn member_json_matches_etcd() {
        let learner = Member {
            id: MemberId(1),
            is_learner: true,
            ..Member::default()
        };
        let json = "[{\"id\":1,\"peerURLs\":null,\"isLearner\":true}]\n";
        assert_eq!(json::members([&learner]), json.as_bytes());
        assert_eq!(json::parse_members(json.as_bytes()).unwrap(), [learner]);
        let other = Member {
            id: MemberId(9_825_851_460_683_942_701),
            peer_urls: vec!["http://127.0.0.1:30001".into()],
            name: "a<b>&".into(),
            client_urls: vec!["http://127.0.0.1:30000".into()],
            is_learner: false,
        };
        let json = "[{\"id\":9825851460683942701,\"peerURLs\":[\"http://127.0.0.1:30001\"],\
                    \"name\":\"a\\u003cb\\u003e\\u0026\",\"clientURLs\":[\"http://127.0.0.1:30000\"]}]\n";
        assert_eq!(json::members([&other]), json.as_bytes());
        assert_eq!(json::parse_members(json.as_bytes()).unwrap(), [other]);
        for bad in ["[{\"id\":-1}]", "[{\"id\":\"1\"}]", "{}"] {
            assert!(json::parse_members(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    #[test]
    fn forwarded_promotion_responses_are_parsed() {
        let read = |status: u16, body: &str| {
            parse_promotion_response(StatusCode::from_u16(status).unwrap(), body.as_bytes())
        };
        assert_eq!(
            read(200, "[{\"id\":1,\"peerURLs\":null}]").map(|members| members.len()),
            Ok(1)
        );
        assert_eq!(read(404, "x"), Err(ApplyError::MemberNotFound.into()));
        assert_eq!(read(408, "x"), Err(ServerError::Timeout));
        assert_eq!(
            read(412, "membership: can only promote a learner member\n"),
            Err(ApplyError::MemberNotLearner.into())
        );
        let lagging =
            "etcdserver: can only promote a learner member which is in sync with leader\n";
        assert_eq!(read(412, lagging), Err(ServerError::LearnerNotReady));
        assert_matches!(read(412, "x"), Err(ServerError::NoResponse(_)));
        assert_matches!(read(500, "x"), Err(ServerError::NoResponse(_)));
    }

    #[tokio::test]
    async fn version_downgrade_404_and_405_peer_responses_match_etcd() {
        let versions = format!(
            r#"{{"etcdserver":"{}","etcdcluster":"not_decided","storage":"unknown"}}"#,
            version::ANNOUNCED
        );
        let cases = [
            ("GET", "/version", 200, versions.as_str()),
            ("GET", "/downgrade/enabled", 200, "false"),
            ("GET", "/", 404, "404 page not found\n"),
            ("GET", "/health", 404, "404 page not found\n"),
            ("GET", "/members/", 404, "404 page not found\n"),
            ("GET", "/members/foo", 404, "404 page not found\n"),
            ("POST", "/version", 405, "Method Not Allowed\n"),
            ("POST", "/members", 405, "Method Not Allowed\n"),
            ("POST", "/members/hashkv", 405, "Method Not Allowed\n"),
            ("POST", "/downgrade/enabled", 405, "Method Not Allowed\n"),
            ("GET", "/members/promote/12", 405, "Method Not Allowed\n"),
            ("POST", "/leases", 400, "not a primary lessor\n"),
            ("POST", "/leases/", 404, "404 page not found\n"),
        ];
        for (method, path, status, text) in cases {
            let (actual_status, body, _) = send(method, path, &[], "").await;
            assert_eq!(
                (actual_status, body.as_str()),
                (status, text),
                "{method} {path}"
            );
        }
    }
}
