//! A client of etcd's gRPC API.

use std::{fmt, time::Duration};

use anyhow::{Context, Result};
use futures_util::Stream;
use http::uri::PathAndQuery;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{HashKvRequest, LeaseRevokeRequest, StatusRequest},
};
use testkit::request;
use tokio::runtime::Handle;
use tonic::{
    Code, Request, Status, Streaming,
    client::Grpc,
    codec::Codec,
    metadata::{Ascii, MetadataValue},
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// The connection's flow-control window. h2 derives its limit on unread small frames from it, and with tonic's default
/// a watcher that falls some 10 000 events behind is disconnected.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// The timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The default timeout for an RPC.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum size of a response.
const MAX_RESPONSE_BYTES: usize = 4 << 30;

/// Waits for a future on this thread, which must belong to a runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| Handle::current().block_on(future))
}

/// The response of one member to `HashKV`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    /// CRC-32C of the keyspace.
    pub hash: u32,
    /// The compact revision at that time.
    pub compact_revision: i64,
}

/// A failed RPC. Workflows show it to the user as an error message.
#[derive(Debug)]
pub struct RpcError {
    pub status: Status,
    path: &'static str,
    endpoint: String,
}

impl RpcError {
    pub fn code(&self) -> Code {
        self.status.code()
    }
}

impl fmt::Display for RpcError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let code = self.code();
        let message = self.status.message();
        write!(f, "{} at {}: {code:?}: {message}", self.path, self.endpoint)
    }
}

impl std::error::Error for RpcError {}

/// Adds an auth token to a member's URL, in the user name position. [`Client::lazy`] accepts such URLs.
pub fn with_token(endpoint: &str, token: &str) -> String {
    endpoint.replacen("://", &format!("://{token}@"), 1)
}

/// Creates a `node-client` client for all members, starting with the one at index `first`. The first URL may contain a
/// token.
pub fn new_node_client(endpoints: &[String], first: usize) -> Result<node_client::Client> {
    let mut members = clients(endpoints)?;
    let token = members.first().and_then(|member| member.token.clone());
    members.rotate_left(first % endpoints.len());
    let urls: Vec<_> = members.into_iter().map(|member| member.endpoint).collect();
    let mut config = node_client::Config::new(&urls.join(","));
    config.token = token.and_then(|token| token.as_encoded_bytes().try_into().ok());
    Ok(node_client::Client::new(config)?)
}

/// A client for each member.
pub fn clients(endpoints: &[String]) -> Result<Vec<Client>> {
    endpoints.iter().map(|url| Client::lazy(url)).collect()
}

/// A client of one member.
#[derive(Clone)]
pub struct Client {
    /// Its URL.
    pub endpoint: String,
    channel: Channel,
    token: Option<MetadataValue<Ascii>>,
    requires_leader: bool,
}

impl Client {
    /// Creates a client that connects on the first request and reconnects when needed. The URL may contain a token; see
    /// [`with_token`].
    pub fn lazy(endpoint: &str) -> Result<Client> {
        Client::with_timeout(endpoint, RPC_TIMEOUT)
    }

    /// Creates a client with the given RPC timeout.
    pub fn with_timeout(endpoint: &str, timeout: Duration) -> Result<Client> {
        let (scheme, rest) = endpoint.split_once("://").unwrap_or(("http", endpoint));
        let (token, address) = rest.split_once('@').unwrap_or(("", rest));
        let endpoint = format!("{scheme}://{address}");
        let parsed = Endpoint::from_shared(endpoint.clone());
        let parsed = parsed.with_context(|| endpoint.to_owned())?;
        let builder = parsed
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(timeout)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .tcp_nodelay(true);
        let channel = builder.connect_lazy();
        let client = Client {
            endpoint,
            channel,
            token: None,
            requires_leader: false,
        };
        Ok(client.with_auth_token(Some(token).filter(|token| !token.is_empty())))
    }

    /// Returns a client on the same connection that authenticates with `token`. A token that is not a valid header
    /// value is omitted.
    pub fn with_auth_token(&self, token: Option<&str>) -> Client {
        let token = token.and_then(|token| token.parse().ok());
        Client {
            token,
            ..self.clone()
        }
    }

    /// Returns a client on the same connection whose RPCs and streams fail if the member has no leader.
    pub fn requiring_leader(&self) -> Client {
        Client {
            requires_leader: true,
            ..self.clone()
        }
    }

    /// Sends a single request. This also works for a streaming RPC with only one request.
    pub async fn call<R: Method>(&self, request: R) -> Result<R::Response, RpcError> {
        self.call_with(request, ProstCodec::default()).await
    }

    /// Like [`Client::call`], but with a custom response decoder.
    pub async fn call_with<R: Method, Resp: Send + Sync + 'static>(
        &self,
        request: R,
        codec: impl Codec<Encode = R, Decode = Resp>,
    ) -> Result<Resp, RpcError> {
        let rpc = async {
            let path = PathAndQuery::from_static(R::PATH);
            let response = self
                .ready()
                .await?
                .unary(self.request(request), path, codec)
                .await;
            Ok(response?.into_inner())
        };
        rpc.await.map_err(|status| self.error::<R>(status))
    }

    /// Sends a stream of requests.
    pub async fn stream<R: Method>(
        &self,
        requests: impl Stream<Item = R> + Send + 'static,
    ) -> Result<Streaming<R::Response>, RpcError> {
        self.stream_with(requests, ProstCodec::default()).await
    }

    /// Like [`Client::stream`], but with a custom response decoder.
    pub async fn stream_with<R: Method, Resp: Send + Sync + 'static>(
        &self,
        requests: impl Stream<Item = R> + Send + 'static,
        codec: impl Codec<Encode = R, Decode = Resp>,
    ) -> Result<Streaming<Resp>, RpcError> {
        let rpc = async {
            let path = PathAndQuery::from_static(R::PATH);
            let responses = self
                .ready()
                .await?
                .streaming(self.request(requests), path, codec)
                .await;
            Ok(responses?.into_inner())
        };
        rpc.await.map_err(|status| self.error::<R>(status))
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc =
            Grpc::new(self.channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let ready = grpc.ready().await;
        ready.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        if self.requires_leader {
            let value = MetadataValue::from_static("true");
            request.metadata_mut().insert("hasleader", value);
        }
        request
    }

    fn error<R: Method>(&self, status: Status) -> RpcError {
        RpcError {
            status,
            path: R::PATH,
            endpoint: self.endpoint.clone(),
        }
    }

    /// Puts a key and returns the new revision.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<i64> {
        let response = self.call(request::put(key, value)).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// The value of `key`, read linearizably.
    pub async fn get(&self, key: &str) -> Result<Option<Vec<u8>>, RpcError> {
        let request = request::get(key);
        let response = self.call(request).await?;
        Ok(response.kvs.first().map(|kv| kv.value.to_vec()))
    }

    /// Revokes a lease if it exists.
    pub async fn revoke(self, id: i64) -> Result<(), RpcError> {
        match self.call(LeaseRevokeRequest { id }).await {
            Err(error) if error.code() != Code::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// The member's revision.
    pub async fn revision(&self) -> Result<i64> {
        let status = self.call(StatusRequest {}).await?;
        Ok(status.header.unwrap_or_default().revision)
    }

    /// The hash of the keyspace at `revision`, 0 for the current one.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKv> {
        let response = self.call(HashKvRequest { revision }).await?;
        Ok(HashKv {
            hash: response.hash,
            compact_revision: response.compact_revision,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_on_can_be_nested() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        let inner = async { tokio::spawn(async { 7 }).await.unwrap() };
        assert_eq!(block_on(async { block_on(inner) }), 7);
    }
}
