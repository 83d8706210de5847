//! The two peer endpoints through which lease requests are forwarded to the leader (etcd:
//! server/lease/leasehttp/http.go).
//!
//! This module implements both the leader's handlers and the followers' response parsing. Requests carry no user,
//! because the member that received the client's request checks permissions. Invariant: status 404 means that the lease
//! does not exist, so the forwarding member does not retry the request.

use bytes::Bytes;
use http::{HeaderValue, Method, Response, StatusCode};
use http_body::Body;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use kvstore::{
    ApplyError,
    pb::{
        etcdserverpb::{
            LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseTimeToLiveRequest,
            LeaseTimeToLiveResponse, ResponseHeader,
        },
        leasepb::{LeaseInternalRequest, LeaseInternalResponse},
    },
};
use node_go::http::{BoxError, build_response, error, method_not_allowed};
use prost::Message;

use crate::error::{Result, ServerError};

/// Maximum size of a request body on the peer port, in bytes.
pub(super) const MAX_BODY: usize = 64 * 1024;

/// Path for renewing a lease.
pub const RENEW_PATH: &str = "/leases";
/// Path for querying a lease's remaining TTL.
pub const TIME_TO_LIVE_PATH: &str = "/leases/internal";

const PROTOBUF: HeaderValue = HeaderValue::from_static("application/protobuf");

/// Lease requests that only the leader can serve.
pub trait LeaderLeases: Send + Sync + 'static {
    /// Renews a lease and returns its time to live in seconds.
    fn renew_here(&self, id: i64) -> impl Future<Output = Result<i64>> + Send;
    /// Returns a lease's remaining TTL and, if requested, its keys. The TTL is 0 during the last second and while the
    /// lease is being revoked.
    fn time_to_live_here(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> impl Future<Output = Result<LeaseTimeToLiveResponse>> + Send;
}

/// Handles a request to either lease endpoint.
pub(super) async fn handle<S, B>(state: &S, method: &Method, path: &str, body: B) -> Response<Bytes>
where
    S: LeaderLeases,
    B: Body,
    B::Error: Into<BoxError>,
{
    if method != Method::POST {
        return method_not_allowed("POST");
    }
    let body = match Limited::new(body, MAX_BODY).collect().await {
        Ok(body) => body.to_bytes(),
        Err(failure) if failure.is::<LengthLimitError>() => {
            return error(StatusCode::PAYLOAD_TOO_LARGE, "request body too large");
        }
        Err(_) => return error(StatusCode::BAD_REQUEST, "error reading body"),
    };
    let (outcome, not_leader_status) = if path == RENEW_PATH {
        (renew(state, body).await, StatusCode::BAD_REQUEST)
    } else {
        (
            time_to_live(state, body).await,
            StatusCode::INTERNAL_SERVER_ERROR,
        )
    };
    match outcome {
        Some(Ok(message)) => build_response(StatusCode::OK, PROTOBUF, message),
        Some(Err(ServerError::Apply(ApplyError::LeaseNotFound))) => {
            error(StatusCode::NOT_FOUND, "lease not found")
        }
        Some(Err(ServerError::TimeoutWaitAppliedIndex)) => error(
            StatusCode::REQUEST_TIMEOUT,
            "waiting for node to catch up its applied index has timed out",
        ),
        Some(Err(_)) => error(not_leader_status, "not a primary lessor"),
        None => error(StatusCode::BAD_REQUEST, "error unmarshalling request"),
    }
}

async fn renew<S: LeaderLeases>(state: &S, body: Bytes) -> Option<Result<Vec<u8>>> {
    let LeaseKeepAliveRequest { id } = LeaseKeepAliveRequest::decode(body).ok()?;
    let response = state.renew_here(id).await.map(|ttl| {
        let header = None;
        LeaseKeepAliveResponse { header, id, ttl }.encode_to_vec()
    });
    Some(response)
}

async fn time_to_live<S: LeaderLeases>(state: &S, body: Bytes) -> Option<Result<Vec<u8>>> {
    let request = LeaseInternalRequest::decode(body).ok()?;
    let ttl_response = state.time_to_live_here(request.lease_time_to_live_request?);
    let response = ttl_response.await.map(|mut ttl_response| {
        ttl_response.header = Some(ResponseHeader::default());
        let lease_time_to_live_response = Some(ttl_response);
        LeaseInternalResponse {
            lease_time_to_live_response,
        }
        .encode_to_vec()
    });
    Some(response)
}

/// The request body for a renewal.
pub fn renewal_request(id: i64) -> Bytes {
    LeaseKeepAliveRequest { id }.encode_to_vec().into()
}

/// Parses the response to [`renewal_request`]: the time to live in seconds.
pub(crate) fn parse_renewal_response(id: i64, response: &Response<Bytes>) -> Result<i64> {
    let renewal = LeaseKeepAliveResponse::decode(success_body(response)?).map_err(malformed)?;
    check_lease_id(id, renewal.id)?;
    Ok(renewal.ttl)
}

/// The request body for a TTL query.
pub fn time_to_live_request(request: LeaseTimeToLiveRequest) -> Bytes {
    let lease_time_to_live_request = Some(request);
    LeaseInternalRequest {
        lease_time_to_live_request,
    }
    .encode_to_vec()
    .into()
}

/// Parses the response to [`time_to_live_request`].
pub(crate) fn parse_time_to_live_response(
    id: i64,
    response: &Response<Bytes>,
) -> Result<LeaseTimeToLiveResponse> {
    let response = LeaseInternalResponse::decode(success_body(response)?).map_err(malformed)?;
    let ttl_response = response.lease_time_to_live_response.unwrap_or_default();
    check_lease_id(id, ttl_response.id)?;
    Ok(ttl_response)
}

fn success_body(response: &Response<Bytes>) -> Result<Bytes> {
    match response.status() {
        StatusCode::OK => Ok(response.body().clone()),
        StatusCode::NOT_FOUND => Err(ApplyError::LeaseNotFound.into()),
        StatusCode::REQUEST_TIMEOUT => Err(ServerError::TimeoutWaitAppliedIndex),
        status => {
            let text = String::from_utf8_lossy(response.body());
            Err(ServerError::NoResponse(format!(
                "{status}: {}",
                text.trim()
            )))
        }
    }
}

fn malformed(error: prost::DecodeError) -> ServerError {
    ServerError::NoResponse(format!("malformed response: {error}"))
}

fn check_lease_id(requested: i64, received: i64) -> Result<()> {
    if requested == received {
        return Ok(());
    }
    let text = format!("the response is about lease {received:x}, not {requested:x}");
    Err(ServerError::NoResponse(text))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use http_body_util::Full;

    use super::*;

    /// A leader with the lease [`ID`], or one that fails with this error.
    struct Leader(Option<ServerError>);

    impl Leader {
        fn look_up(&self, id: i64) -> Result<()> {
            match &self.0 {
                Some(error) => Err(error.clone()),
                None if id == ID => Ok(()),
                None => Err(ServerError::Apply(ApplyError::LeaseNotFound)),
            }
        }
    }

    impl LeaderLeases for Leader {
        async fn renew_here(&self, id: i64) -> Result<i64> {
            self.look_up(id).map(|()| 600)
        }

        async fn time_to_live_here(
            &self,
            LeaseTimeToLiveRequest { id, keys }: LeaseTimeToLiveRequest,
        ) -> Result<LeaseTimeToLiveResponse> {
            let keys = if keys { vec!["hk".into()] } else { Vec::new() };
            self.look_up(id).map(|()| ttl_response(keys))
        }
    }

    fn ttl_response(keys: Vec<Bytes>) -> LeaseTimeToLiveResponse {
        LeaseTimeToLiveResponse {
            header: None,
            id: ID,
            ttl: 599,
            granted_ttl: 600,
            keys,
        }
    }

    fn ttl_request(keys: bool) -> Bytes {
        time_to_live_request(LeaseTimeToLiveRequest { id: ID, keys })
    }

    async fn send(leader: Leader, path: &str, body: Bytes) -> (u16, Bytes) {
        let body = Full::new(body);
        let response = handle(&leader, &Method::POST, path, body).await;
        (response.status().as_u16(), response.into_body())
    }

    #[tokio::test]
    async fn leader_responses_match_etcd_byte_for_byte() {
        let renew_response = send(Leader(None), RENEW_PATH, renewal_request(ID)).await;
        assert_eq!(renew_response, (200, Bytes::from_static(RENEW_RESPONSE)));
        let response = send(Leader(None), TIME_TO_LIVE_PATH, ttl_request(true)).await;
        assert_eq!(response, (200, Bytes::from_static(TTL_RESPONSE)));
    }

    #[tokio::test]
    async fn error_statuses_match_etcd() {
        let cases = [
            (
                ServerError::Apply(ApplyError::LeaseNotFound),
                404,
                404,
                "lease not found\n",
            ),
            (ServerError::NotLeader, 400, 500, "not a primary lessor\n"),
            (
                ServerError::TimeoutWaitAppliedIndex,
                408,
                408,
                "waiting for node to catch up its applied index has timed out\n",
            ),
        ];
        for (failure, renewal_status, ttl_status, text) in cases {
            let leader = || Leader(Some(failure.clone()));
            let response = send(leader(), RENEW_PATH, renewal_request(ID)).await;
            assert_eq!(response, (renewal_status, text.into()));
            let response = send(leader(), TIME_TO_LIVE_PATH, ttl_request(false)).await;
            assert_eq!(response, (ttl_status, text.into()));
        }
    }

    #[tokio::test]
    async fn malformed_requests_are_rejected() {
        for path in [RENEW_PATH, TIME_TO_LIVE_PATH] {
            let oversized = Bytes::from(vec![0; MAX_BODY + 1]);
            let (status, text) = send(Leader(None), path, oversized).await;
            assert_eq!((status, text), (413, "request body too large\n".into()));
            let (status, text) = send(Leader(None), path, Bytes::from_static(b"\xff")).await;
            assert_eq!(
                (status, text),
                (400, "error unmarshalling request\n".into())
            );
            let get = Full::new(Bytes::new());
            let rejection = handle(&Leader(None), &Method::GET, path, get).await;
            assert_eq!(rejection.status(), StatusCode::METHOD_NOT_ALLOWED);
        }
        // An empty body is a valid renewal of lease 0, but not a valid TTL request.
        let (renewal_status, _) = send(Leader(None), RENEW_PATH, Bytes::new()).await;
        let (ttl_status, _) = send(Leader(None), TIME_TO_LIVE_PATH, Bytes::new()).await;
        assert_eq!((renewal_status, ttl_status), (404, 400));
    }

    fn response(status: u16, body: &'static [u8]) -> Response<Bytes> {
        let mut response = Response::new(Bytes::from_static(body));
        *response.status_mut() = StatusCode::from_u16(status).unwrap();
        response
    }

    /// Recorded from a member of etcd 3.6.16.
    const ID: i64 = 9_014_414_811_421_377_100;
    const RENEW_RESPONSE: &[u8] = b"\x10\xcc\x84\xaa\xa6\xab\xd0\xe8\x8c\x7d\x18\xd8\x04";
    const TTL_RESPONSE: &[u8] = b"\x0a\x16\x0a\x00\x10\xcc\x84\xaa\xa6\xab\xd0\xe8\x8c\x7d\x18\xd7\x04\x20\xd8\x04\x2a\x02hk";

    #[test]
    fn responses_from_an_etcd_leader_are_parsed() {
        assert_eq!(
            parse_renewal_response(ID, &response(200, RENEW_RESPONSE)),
            Ok(600)
        );
        let expected = LeaseTimeToLiveResponse {
            header: Some(ResponseHeader::default()),
            ..ttl_response(vec!["hk".into()])
        };
        assert_eq!(
            parse_time_to_live_response(ID, &response(200, TTL_RESPONSE)),
            Ok(expected)
        );
    }

    #[test]
    fn only_status_404_means_lease_not_found() {
        let read = |status, body| parse_renewal_response(ID, &response(status, body));
        assert_eq!(
            read(404, b"lease not found\n"),
            Err(ServerError::Apply(ApplyError::LeaseNotFound))
        );
        assert_eq!(read(408, b""), Err(ServerError::TimeoutWaitAppliedIndex));
        for (status, body) in [
            (400, &b"not a primary lessor\n"[..]),
            (500, b""),
            (200, b"\x10\x05\x18\x05"),
            (200, b"\xff"),
        ] {
            let outcome = read(status, body);
            assert_matches!(
                outcome,
                Err(ServerError::NoResponse(_)),
                "{status} {body:?}"
            );
        }
    }
}
