//! An HTTP client for the peer endpoints: member list, versions, hashes and learner promotion.
//!
//! Invariant: every response has a timeout and a size limit.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, header::AUTHORIZATION, request::Builder};
use kvstore::membership::Member;
use transport_core::{ClusterId, MemberId};
use transport_http::client::Client;

use super::{
    endpoints::{CLUSTER_ID, parse_promotion_response},
    hash::{HashError, HashKv},
};
use crate::error::{Result, ServerError};

/// Maximum size of a response body, in bytes. The member list takes a few hundred bytes per member.
const MAX_RESPONSE: usize = 1 << 20;

/// Sends GET requests to other members. The error says why there is no response.
pub trait HttpGet {
    /// Sends one request; redirects are not followed.
    fn get(
        &self,
        url: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Response<Bytes>, String>> + Send;

    /// Returns a member's peer URLs in the order in which to try them, starting with the one that last worked.
    fn by_preference<'a>(&self, urls: &'a [String]) -> Vec<&'a String> {
        urls.iter().collect()
    }
}

/// Sends HTTP requests to other members over the transport's client.
#[derive(Clone)]
pub struct PeerClient {
    client: Client,
    cluster_id: Option<ClusterId>,
}

impl PeerClient {
    /// Creates a client. If `cluster_id` is known, it is sent as a header with every request.
    pub fn new(client: Client, cluster_id: Option<ClusterId>) -> PeerClient {
        PeerClient { client, cluster_id }
    }

    /// Returns a member's peer URLs in the order in which to try them, starting with the one that last worked.
    pub fn by_preference<'a>(&self, urls: &'a [String]) -> Vec<&'a String> {
        self.client.by_preference(urls)
    }

    /// Sends a request to another member. The error says why there is no response.
    pub async fn send(
        &self,
        mut request: Builder,
        body: impl Into<Bytes>,
        timeout: Duration,
        max_response_bytes: usize,
    ) -> Result<Response<Bytes>, String> {
        if let Some(id) = self.cluster_id {
            request = request.header(CLUSTER_ID, id.to_string());
        }
        let request = request.body(body.into());
        let request = request.map_err(|error| error.to_string())?;
        let response = self.client.send(request, timeout, max_response_bytes).await;
        response.map_err(|error| error.to_string())
    }

    /// Requests the hash of the data at `revision` from the member at `url` (etcd: etcdserver/corrupt.go, `HashByRev`).
    pub async fn hash_kv(
        &self,
        url: &str,
        revision: i64,
        timeout: Duration,
    ) -> Result<HashKv, HashError> {
        let request = Request::get(format!("{url}/members/hashkv"));
        let body = format!("{{\"revision\":{revision}}}");
        let response = self.send(request, body, timeout, MAX_RESPONSE).await;
        let response = response.map_err(HashError::Other)?;
        HashKv::parse(response.status(), response.body())
    }

    /// Asks the leader at `url` to promote a learner, on behalf of the user with this token. `None` means that the
    /// caller should try another URL (etcd: etcdserver/cluster_util.go, `promoteMemberHTTP`).
    pub async fn promote(
        &self,
        url: &str,
        id: MemberId,
        token: Option<&[u8]>,
        timeout: Duration,
    ) -> Option<Result<Vec<Member>>> {
        let mut request = Request::post(format!("{url}/members/promote/{}", id.0));
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token);
        }
        let response = self.send(request, "", timeout, MAX_RESPONSE).await;
        let outcome = response
            .map_err(ServerError::NoResponse)
            .and_then(|response| parse_promotion_response(response.status(), response.body()));
        if let Err(ServerError::NoResponse(error)) = outcome {
            tracing::warn!(
                url,
                error,
                "failed to forward a learner promotion to the leader"
            );
            return None;
        }
        Some(outcome)
    }
}

impl HttpGet for PeerClient {
    async fn get(&self, url: &str, timeout: Duration) -> Result<Response<Bytes>, String> {
        self.send(Request::get(url), "", timeout, MAX_RESPONSE)
            .await
    }

    fn by_preference<'a>(&self, urls: &'a [String]) -> Vec<&'a String> {
        self.client.by_preference(urls)
    }
}
