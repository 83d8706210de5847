//! A low-overhead gRPC connection to one member.
//!
//! It sends each request in one write, as etcd's Go client does. tonic's client writes the headers, the message and the
//! end of the stream separately, which wakes the server three times per put.

use std::{sync::Arc, time::Duration};

use bytes::{BufMut, Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{self, ResponseFuture, SendRequest},
};
use http::{HeaderMap, Method, Request, Uri, header::CONTENT_TYPE};
use prost::Message;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, ServerName, pem::PemObject},
    },
};

use crate::{BenchResult, error_text, socket::Socket};

/// Timeout for connecting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one RPC.
const RPC_TIMEOUT: Duration = Duration::from_secs(8);
/// Bytes before each gRPC message: one flag and four bytes of length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The HTTP/2 flow control window, for both streams and the connection.
const WINDOW_BYTES: u32 = 4 << 20;

/// A connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    requests: SendRequest<Bytes>,
    url: Uri,
}

impl Connection {
    /// Connects to a member. `ca_pem` is the server's CA certificate; without it, TLS is not used.
    pub(crate) async fn open(url: &str, ca_pem: Option<&str>) -> BenchResult<Connection> {
        let connected = timeout(CONNECT_TIMEOUT, Connection::connect(url, ca_pem)).await;
        let connected = connected.unwrap_or_else(|_| Err("it does not answer".into()));
        connected.map_err(|error| format!("cannot connect to {url}: {error}"))
    }

    /// Creates a connection over a socket that is already connected.
    pub(crate) async fn from_socket(url: &str, socket: Socket) -> BenchResult<Connection> {
        Ok(Connection {
            url: url.parse().map_err(error_text)?,
            requests: handshake(socket).await?,
        })
    }

    async fn connect(url: &str, ca_pem: Option<&str>) -> BenchResult<Connection> {
        let url: Uri = url.parse().map_err(error_text)?;
        let address = url.authority().ok_or("the URL has no host")?;
        let stream = TcpStream::connect(address.as_str())
            .await
            .map_err(error_text)?;
        stream.set_nodelay(true).map_err(error_text)?;
        let requests = match ca_pem {
            None => handshake(stream).await?,
            Some(ca_pem) => {
                let name = ServerName::try_from(address.host().to_owned()).map_err(error_text)?;
                let connector = TlsConnector::from(Arc::new(tls_config(ca_pem)?));
                handshake(connector.connect(name, stream).await.map_err(error_text)?).await?
            }
        };
        Ok(Connection { requests, url })
    }

    /// Starts an RPC without waiting for the response.
    pub(crate) async fn start_rpc(
        &self,
        path: &str,
    ) -> BenchResult<(ResponseFuture, SendStream<Bytes>)> {
        let mut uri = self.url.clone().into_parts();
        uri.path_and_query = Some(path.parse().map_err(error_text)?);
        let request = Request::builder()
            .method(Method::POST)
            .uri(Uri::from_parts(uri).map_err(error_text)?)
            .header(CONTENT_TYPE, "application/grpc")
            .header("te", "trailers")
            .body(())
            .map_err(error_text)?;
        let mut requests = self.requests.clone().ready().await.map_err(error_text)?;
        requests.send_request(request, false).map_err(error_text)
    }

    /// Returns whether the connection accepts further RPCs.
    pub(crate) async fn is_ready(&self) -> bool {
        self.requests.clone().ready().await.is_ok()
    }

    /// Sends a request and waits for the end of the response.
    pub(crate) async fn unary(&self, path: &str, request: Bytes) -> BenchResult {
        match timeout(RPC_TIMEOUT, self.exchange(path, request, true)).await {
            Ok(outcome) => outcome,
            Err(_) => Err(format!("a call took longer than {RPC_TIMEOUT:?}")),
        }
    }

    /// Sends a request and returns its response, without a deadline.
    pub(crate) async fn request_response<A: Message + Default>(
        &self,
        path: &str,
        request: &impl Message,
    ) -> BenchResult<A> {
        let (response, mut body) = self.start_rpc(path).await?;
        body.send_data(framed(request), true).map_err(error_text)?;
        let response = response.await.map_err(error_text)?;
        status(response.headers()).transpose()?;
        let mut received = BytesMut::new();
        read_body(response.into_body(), |data| received.put(data)).await?;
        let message = received.split_off(PREFIX_BYTES.min(received.len()));
        A::decode(message.freeze()).map_err(error_text)
    }

    /// Sends a request and reads all responses, without a deadline. The request stream stays open unless
    /// `end_of_stream` is set.
    pub(crate) async fn exchange(
        &self,
        path: &str,
        request: Bytes,
        end_of_stream: bool,
    ) -> BenchResult {
        let (response, mut body) = self.start_rpc(path).await?;
        body.send_data(request, end_of_stream).map_err(error_text)?;
        let response = response.await.map_err(error_text)?;
        // An error response carries its status in the initial headers.
        match status(response.headers()) {
            Some(status) => status,
            None => drain_body(response.into_body()).await.map(drop),
        }
    }
}

/// Starts HTTP/2 on a stream.
async fn handshake<S>(stream: S) -> BenchResult<SendRequest<Bytes>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = client::Builder::new();
    builder
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let (requests, connection) = builder.handshake(stream).await.map_err(error_text)?;
    // When the connection closes, all of its RPCs fail.
    tokio::spawn(connection);
    Ok(requests)
}

fn tls_config(ca_pem: &str) -> BenchResult<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots
            .add(certificate.map_err(error_text)?)
            .map_err(error_text)?;
    }
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(error_text)?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec!["h2".into()];
    Ok(config)
}

/// A message with its gRPC prefix.
pub(crate) fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = BytesMut::with_capacity(PREFIX_BYTES + length);
    frame.put_u8(0);
    frame.put_u32(length as u32);
    message.encode_raw(&mut frame);
    frame.freeze()
}

/// Reads a response body to the end. Returns its length in bytes, or the RPC's error.
pub(crate) async fn drain_body(body: RecvStream) -> BenchResult<usize> {
    let mut bytes = 0;
    read_body(body, |data| bytes += data.len()).await?;
    Ok(bytes)
}

/// Passes each chunk of a response to `on_chunk`. Returns the status of the RPC.
async fn read_body(mut body: RecvStream, mut on_chunk: impl FnMut(Bytes)) -> BenchResult {
    while let Some(data) = body.data().await {
        let data = data.map_err(error_text)?;
        body.flow_control()
            .release_capacity(data.len())
            .map_err(error_text)?;
        on_chunk(data);
    }
    let trailers = body.trailers().await.map_err(error_text)?;
    let outcome = trailers.as_ref().and_then(status);
    outcome.unwrap_or_else(|| Err("a response without a status".into()))
}

/// Returns the gRPC status, if the headers contain one.
pub(crate) fn status(headers: &HeaderMap) -> Option<BenchResult> {
    let status = headers.get("grpc-status")?;
    Some(match status.as_bytes() {
        b"0" => Ok(()),
        _ => Err(format!(
            "a call failed: {status:?} {:?}",
            headers.get("grpc-message")
        )),
    })
}
