//! A gRPC client for etcd's API: for the tools, the proxy, and a new member that asks a discovery service.
//!
//! Invariant: every wait has a deadline, and pings detect a server that is gone.

#![forbid(unsafe_code)]

pub mod contest;

use std::{error::Error, io::ErrorKind, iter::successors, time::Duration};

use bytes::{Buf, BufMut, Bytes};
use futures_util::{Stream, StreamExt, stream};
use http::{Uri, uri::PathAndQuery};
use hyper::{
    body::{Body, Incoming},
    client::conn::http2,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kvstore_pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use node_go::url::Url;
use prost::Message;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{
    Code, Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::AsciiMetadataValue,
};
use tonic_prost::ProstCodec;
use tower::util::BoxCloneService;
use transport_http::{
    SharedRecorder, UrlError,
    net::{Connector, PeerUrl, TcpConnector},
    tls::{Tls, TlsConnector, TlsError, TlsSettings},
};

/// Bytes that a server may send before they are read.
const WINDOW_BYTES: u32 = 4 << 20;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The certificate files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The connection cannot be established.
    #[error("cannot connect to {endpoint}: {reason}")]
    Connect {
        /// The server.
        endpoint: String,
        /// The cause.
        reason: String,
    },
    /// The server refused the request.
    #[error("{0}")]
    Refused(String),
    /// The server cannot serve the request now, for example because there is no leader.
    #[error("{0}")]
    Unavailable(String),
    /// The connection was closed, for example because the server requires a client certificate.
    #[error("the connection to the member was closed: {0}")]
    Broken(String),
    /// The server stopped sending.
    #[error("the member has sent nothing for {0:?}")]
    Silent(Duration),
}

impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        // Only local errors have a cause.
        let causes = successors(status.source(), |error| (*error).source());
        match causes.last() {
            Some(cause) => CallError::Broken(cause.to_string()),
            None if status.code() == Code::Unavailable => {
                CallError::Unavailable(status.message().into())
            }
            None => CallError::Refused(status.message().into()),
        }
    }
}

/// The settings of a connection.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The certificates.
    pub tls: TlsSettings,
    /// Time for connecting.
    pub dial_timeout: Duration,
    /// Longest wait for the next message of a response.
    pub response_timeout: Duration,
    /// Interval of pings.
    pub keepalive_time: Duration,
    /// Time for the answer to a ping.
    pub keepalive_timeout: Duration,
    /// Sent with each request, unless a user logs in.
    pub token: Option<AsciiMetadataValue>,
}

impl ClientOptions {
    /// A connector that offers this protocol. Go's servers refuse gRPC from clients that do not offer `h2`.
    pub fn connector(
        &self,
        protocol: &str,
        recorder: &SharedRecorder,
    ) -> Result<TlsConnector, TlsError> {
        let tls = TlsSettings {
            protocols: vec![protocol.into()],
            ..self.tls.clone()
        };
        Tls::load(tls, recorder).map(TlsConnector::new)
    }
}

/// The URL of an endpoint, which may be a Unix socket. Without a scheme, it is https if `is_secure`.
pub fn endpoint(given: &str, is_secure: bool) -> Result<PeerUrl, UrlError> {
    let given = given.trim().trim_end_matches('/');
    if let Ok(url) = given.parse::<Url>()
        && url.is_unix()
    {
        return Ok(PeerUrl::of_socket(url.address().as_ref(), url.is_secure()));
    }
    let scheme = match (given.contains("://"), is_secure) {
        (true, _) => "",
        (false, true) => "https://",
        (false, false) => "http://",
    };
    PeerUrl::parse(&format!("{scheme}{given}"))
}

/// The settings of the flags `--cacert`, `--cert` and `--key`, and of `--insecure-skip-tls-verify`. An empty path counts
/// as none, as in scripts with unset variables.
pub fn tls_flags(files: [&Option<String>; 3], skips_verify: bool) -> TlsSettings {
    let [trusted_ca_file, cert_file, key_file] = files.map(|file| {
        file.as_ref()
            .filter(|path| !path.is_empty())
            .map(Into::into)
    });
    TlsSettings {
        trusted_ca_file,
        cert_file,
        key_file,
        self_signed: skips_verify,
        ..TlsSettings::default()
    }
}

/// Opens an HTTP/2 connection. The returned future drives it.
pub async fn dial<B>(
    connector: &dyn Connector,
    url: &PeerUrl,
    options: &ClientOptions,
) -> Result<
    (
        http2::SendRequest<B>,
        impl Future<Output = ()> + Send + use<B>,
    ),
    CallError,
>
where
    B: Body + Send + Unpin + 'static,
    B::Data: Send,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let connecting = async {
        let io = connector.connect(url, options.response_timeout).await;
        let io = io.map_err(|error| match error.kind() {
            // Go's words, which scripts and etcd's tests look for.
            ErrorKind::ConnectionRefused => "connection refused".into(),
            _ => error.to_string(),
        })?;
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .keep_alive_interval(options.keepalive_time)
            .keep_alive_timeout(options.keepalive_timeout)
            .handshake(TokioIo::new(io))
            .await
            .map_err(|error| error.to_string())
    };
    let limit = options.dial_timeout;
    let connected = timeout(limit, connecting).await;
    let connected = connected.unwrap_or_else(|_| Err(format!("no connection within {limit:?}")));
    let (sender, connection) = connected.map_err(|reason| CallError::Connect {
        endpoint: url.as_str().into(),
        reason,
    })?;
    let driving = async move {
        // The failing request reports the error.
        let _ = connection.await;
    };
    Ok((sender, driving))
}

/// The origin of the requests to a server.
pub fn origin(url: &PeerUrl) -> Uri {
    let scheme = if url.is_https() { "https" } else { "http" };
    // Only a Unix socket can have a name that no host has.
    Uri::try_from(format!("{scheme}://{}", url.authority()))
        .unwrap_or_else(|_| Uri::from_static("http://localhost"))
}

type Service =
    BoxCloneService<http::Request<tonic::body::Body>, http::Response<Incoming>, hyper::Error>;

/// A connection to a server.
pub struct GrpcClient {
    grpc: Grpc<Service>,
    token: Option<AsciiMetadataValue>,
    response_timeout: Duration,
    /// The task that drives the connection.
    _connection: AbortOnDropHandle<()>,
}

impl GrpcClient {
    /// Connects to a server and logs the user in, if there is one.
    pub async fn connect(
        options: ClientOptions,
        url: &PeerUrl,
        user: Option<AuthenticateRequest>,
    ) -> Result<GrpcClient, CallError> {
        let tls = &options.tls;
        let is_plain = !url.is_https() && tls.is_empty() && tls.trusted_ca_file.is_none();
        let connector: Box<dyn Connector> = match is_plain {
            // Plain connections need no certificates. Loading those of the system takes as long as a call.
            true => Box::new(TcpConnector::default()),
            false => Box::new(options.connector("h2", &SharedRecorder::default())?),
        };
        let (sender, connection) = dial(&*connector, url, &options).await?;
        let connection = tokio::spawn(connection);
        let service = tower::service_fn(move |request| sender.clone().send_request(request));
        let mut client = GrpcClient {
            grpc: Grpc::with_origin(BoxCloneService::new(service), origin(url)),
            token: options.token,
            response_timeout: options.response_timeout,
            _connection: AbortOnDropHandle::new(connection),
        };
        if let Some(request) = user {
            let call = "/etcdserverpb.Auth/Authenticate";
            let response: AuthenticateResponse = client.unary(call, request).await?;
            client.token = AsciiMetadataValue::try_from(response.token).ok();
        }
        Ok(client)
    }

    /// Sets the largest size of a request and of a response, in bytes.
    pub fn limit_messages(&mut self, (request, response): (usize, usize)) {
        let grpc = self.grpc.clone().max_encoding_message_size(request);
        self.grpc = grpc.max_decoding_message_size(response);
    }

    /// Starts a request with a stream of responses.
    pub async fn stream<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
    ) -> Result<Streaming<A>, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        self.start(path, stream::iter([request])).await
    }

    /// As [`stream`](Self::stream), for a call that the server ends when it has received all requests. The call stays
    /// open until the responses are dropped.
    pub async fn open_stream<Q, A>(
        &mut self,
        path: &'static str,
        request: Q,
    ) -> Result<Streaming<A>, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let requests = stream::iter([request]).chain(stream::pending());
        self.start(path, requests).await
    }

    /// Starts a call with a stream of requests and one of responses.
    pub async fn start<Q, A>(
        &mut self,
        path: &'static str,
        requests: impl Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<A>, CallError>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let codec = ProstCodec::<Q, A>::default();
        self.start_with(codec, path, requests).await
    }

    async fn start_with<C: Codec>(
        &mut self,
        codec: C,
        path: &'static str,
        requests: impl Stream<Item = C::Encode> + Send + 'static,
    ) -> Result<Streaming<C::Decode>, CallError>
    where
        C::Encode: Send + Sync + 'static,
        C::Decode: Send + Sync + 'static,
    {
        let mut request = Request::new(requests);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        let path = PathAndQuery::from_static(path);
        let call = self.grpc.streaming(request, path, codec);
        let response = timeout(self.response_timeout, call)
            .await
            .map_err(|_| CallError::Silent(self.response_timeout))?;
        Ok(response?.into_inner())
    }

    /// The next message of a response; `None` at its end.
    pub async fn next<A>(&mut self, responses: &mut Streaming<A>) -> Result<Option<A>, CallError> {
        let next = timeout(self.response_timeout, responses.message()).await;
        Ok(next.map_err(|_| CallError::Silent(self.response_timeout))??)
    }

    /// Sends a request with a single response.
    pub async fn unary<Q, A>(&mut self, path: &'static str, request: Q) -> Result<A, CallError>
    where
        Q: Message,
        A: Message + Default,
    {
        let response = self.unary_encoded(path, request.encode_to_vec().into());
        decode(response.await?)
    }

    /// As [`unary`](Self::unary), for messages that are encoded.
    pub async fn unary_encoded(
        &mut self,
        path: &'static str,
        request: Bytes,
    ) -> Result<Bytes, CallError> {
        let requests = stream::iter([request]);
        let mut responses = self.start_with(Encoded, path, requests).await?;
        Ok(self.next(&mut responses).await?.unwrap_or_default())
    }
}

/// Decodes the response of [`GrpcClient::unary_encoded`].
pub fn decode<A: Message + Default>(response: Bytes) -> Result<A, CallError> {
    A::decode(response).map_err(|error| CallError::Broken(error.to_string()))
}

/// Passes encoded messages, so that all unary calls share one function. With one for each pair of messages, the program
/// would be a megabyte larger.
struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Encoded;
    type Decoder = Encoded;

    fn encoder(&mut self) -> Encoded {
        Encoded
    }

    fn decoder(&mut self) -> Encoded {
        Encoded
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
