//! Tests of how responses are framed, which some clients rely on. `cargo xtask compare frames` checks it against etcd.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{
            LeaseKeepAliveRequest, WatchProgressRequest, WatchRequest, WatchResponse,
            watch_request::RequestUnion,
        },
        v3electionpb::{CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse},
    },
};
use node_api::{
    client_port::ServerOptions,
    grpc::{frames, services::ServiceOptions},
};
use prost::Message;
use testkit::request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::{
    Server,
    server::{DATA, END_HEADERS, HEADERS, SETTINGS, frame},
    server_options, service_options,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const OBSERVE: &str = "/v3electionpb.Election/Observe";

/// An HTTP/2 connection whose frames the test reads itself.
struct FrameReader(TcpStream);

impl FrameReader {
    async fn connect(server: &Server) -> FrameReader {
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        let stream_window = frame(SETTINGS, 0, 0, &[0, 4, 0x10, 0, 0, 0]);
        let connection_window = frame(8, 0, 0, &[0x10, 0, 0, 0]);
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let handshake = [preface, stream_window, connection_window].concat();
        socket.write_all(&handshake).await.unwrap();
        FrameReader(socket)
    }

    /// Returns the payload of the next frame of this type.
    async fn next(&mut self, kind: u8) -> Bytes {
        let next = async {
            loop {
                let mut head = [0; 9];
                self.0.read_exact(&mut head).await.unwrap();
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
                let mut payload = vec![0; length as usize];
                self.0.read_exact(&mut payload).await.unwrap();
                if head[3] == kind {
                    return payload.into();
                }
            }
        };
        timeout(TIMEOUT, next).await.expect("no frame arrived")
    }
}

async fn connect(server: &Server) -> SendRequest<Bytes> {
    let socket = TcpStream::connect(server.address).await.unwrap();
    let (client, connection) = h2::client::handshake(socket).await.unwrap();
    tokio::spawn(connection);
    client
}

fn open(client: &mut SendRequest<Bytes>, path: &str) -> (ResponseFuture, SendStream<Bytes>) {
    let request = http::Request::post(format!("http://a{path}"));
    let request = request.header("content-type", "application/grpc+proto");
    client
        .send_request(request.body(()).unwrap(), false)
        .unwrap()
}

fn library_client(server: &Server) -> node_client::Client {
    let mut config = node_client::Config::new(&server.address.to_string());
    config.timeout = TIMEOUT;
    node_client::Client::new(config).unwrap()
}

fn watch(key: &str) -> WatchRequest {
    request::create_watch(request::watch(key, "", 0))
}

fn progress_request() -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
    }
}

#[tokio::test]
async fn every_watch_response_has_its_own_data_frame() {
    const WATCHERS: usize = 200;
    let (server, client) = Server::with_client().await;
    let mut connection = FrameReader::connect(&server).await;
    let headers = b"\x83\x86\x04\x19/etcdserverpb.Watch/Watch\x01\x01a\x0f\x10\x10application/grpc";
    let requests = frames::encode(&watch("k")).repeat(WATCHERS);
    let request_frames = [
        frame(HEADERS, END_HEADERS, 1, headers),
        frame(DATA, 0, 1, &requests),
    ];
    connection
        .0
        .write_all(&request_frames.concat())
        .await
        .unwrap();
    for events in [0, 1] {
        for _ in 0..WATCHERS {
            let mut payload = connection.next(DATA).await;
            let message = frames::split_first(&mut payload).expect("a part of a message");
            assert_eq!(payload.len(), 0);
            assert_eq!(WatchResponse::decode(message).unwrap().events.len(), events);
        }
        // Together, the events are larger than a frame.
        client.put("k", &"v".repeat(700)).await.unwrap();
    }
    drop(connection);
    server.stop().await;
}

#[tokio::test]
async fn the_announced_stream_limit_is_omitted_or_fits_a_signed_number() {
    for (limit, announced) in [
        (u32::MAX, None),
        (u32::MAX - 1, Some(i32::MAX)),
        (500, Some(500)),
    ] {
        let options = ServerOptions {
            max_concurrent_streams: limit,
            ..server_options()
        };
        let server = Server::with_options(service_options(), options).await;
        let settings = FrameReader::connect(&server).await.next(SETTINGS).await;
        let value = settings
            .chunks(6)
            .find_map(|setting| setting.strip_prefix(&[0, 3]));
        let value = value.map(|value| i32::from_be_bytes(value.try_into().unwrap()));
        assert_eq!(value, announced);
        server.stop().await;
    }
}

#[tokio::test]
async fn a_stream_that_ends_before_its_first_message_sends_only_trailers() {
    let server = Server::start().await;
    let mut client = connect(&server).await;
    let too_large = "grpc: received message larger than max (16777216 vs. 200000)";
    for (path, data, status, message) in [
        (OBSERVE, &[0, 1, 0, 0, 0][..], "8", too_large),
        (WatchRequest::PATH, &[0, 1, 0, 0, 0], "8", too_large),
        (LeaseKeepAliveRequest::PATH, &[], "0", ""),
    ] {
        let (response, mut requests) = open(&mut client, path);
        requests.send_data(Bytes::from_static(data), true).unwrap();
        let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert!(response.body().is_end_stream());
        let headers = response.headers();
        assert_eq!(headers["content-type"], "application/grpc+proto");
        assert_eq!(headers["grpc-status"], status);
        assert_eq!(headers["grpc-message"], message);
    }
    server.stop().await;
}

#[tokio::test]
async fn response_headers_are_sent_early_only_on_streams_with_no_request_yet() {
    let server = Server::start().await;
    let mut client = connect(&server).await;
    let leader_request = LeaderRequest { name: "e".into() };
    let (observe, mut requests) = open(&mut client, OBSERVE);
    requests
        .send_data(frames::encode(&leader_request), true)
        .unwrap();
    let (idle, mut requests) = open(&mut client, WatchRequest::PATH);
    // Without watchers, this request gets no response.
    let progress = frames::encode(&progress_request());
    requests.send_data(progress, false).unwrap();
    for path in [WatchRequest::PATH, LeaseKeepAliveRequest::PATH] {
        let (response, _requests) = open(&mut client, path);
        let response = timeout(TIMEOUT, response).await.unwrap().unwrap();
        assert!(!response.body().is_end_stream());
    }
    assert!(observe.now_or_never().is_none());
    assert!(idle.now_or_never().is_none());
    server.stop().await;
}

#[tokio::test]
async fn shutdown_resets_a_watch_after_sending_flow_controlled_responses() {
    const PUTS: usize = 5;
    let options = ServiceOptions {
        election_timeout: TIMEOUT,
        ..service_options()
    };
    let server = Server::with_options(options, server_options()).await;
    let writer = server.client().await;
    let mut client = connect(&server).await;
    let (response, mut requests) = open(&mut client, WatchRequest::PATH);
    requests
        .send_data(frames::encode(&watch("k")), false)
        .unwrap();
    let mut body = response.await.unwrap().into_body();
    for _ in 0..PUTS {
        writer.put("k", &"v".repeat(20_000)).await.unwrap();
    }
    server.stop.cancel();
    let mut received = Vec::new();
    while let Some(data) = timeout(TIMEOUT, body.data()).await.unwrap() {
        let data = data.unwrap();
        let _ = body.flow_control().release_capacity(data.len());
        received.extend(data);
    }
    // After a reset, gRPC's C core would drop the responses that its application has not read yet.
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "14");
    let mut received = Bytes::from(received);
    let responses = std::iter::from_fn(|| frames::split_first(&mut received));
    let events = responses.map(|message| WatchResponse::decode(message).unwrap().events.len());
    assert_eq!(events.sum::<usize>(), PUTS);
    server.stop().await;
}

#[tokio::test]
async fn a_half_closed_watch_stays_open_without_watchers() {
    let (server, writer) = Server::with_client().await;
    for _ in 0..2 {
        writer.put("k", "v").await.unwrap();
    }
    writer.call(request::compaction(3)).await.unwrap();
    let mut client = connect(&server).await;
    let (response, mut requests) = open(&mut client, WatchRequest::PATH);
    let compacted = request::create_watch(request::watch("k", "", 1));
    requests
        .send_data(frames::encode(&compacted), true)
        .unwrap();
    let mut body = response.await.unwrap().into_body();
    for is_canceled in [false, true] {
        let mut data = timeout(TIMEOUT, body.data())
            .await
            .unwrap()
            .unwrap()
            .unwrap();
        let response = WatchResponse::decode(frames::split_first(&mut data).unwrap());
        assert_eq!(response.unwrap().canceled, is_canceled);
    }
    // Only a stream that is still open gets the status of a stop.
    server.stop().await;
    assert!(body.data().await.is_none());
    assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "14");
}

#[tokio::test]
async fn the_client_library_opens_a_stream_without_waiting_for_response_headers() {
    let (server, writer) = Server::with_client().await;
    let client = library_client(&server);
    let progress = progress_request().encode_to_vec();
    let mut stream = client
        .duplex(WatchRequest::PATH, progress.into())
        .await
        .unwrap();
    stream
        .requests
        .send(&watch("k").encode_to_vec())
        .await
        .unwrap();
    let created: Option<WatchResponse> = stream.responses.next().await.unwrap();
    assert!(created.unwrap().created);

    let election = LeaderRequest { name: "e".into() }.encode_to_vec();
    let mut leaders = client.stream(OBSERVE, election.into()).await.unwrap();
    writer.call(request::grant_lease(1, 100)).await.unwrap();
    let campaign = CampaignRequest {
        name: "e".into(),
        lease: 1,
        value: "me".into(),
    };
    let campaign_rpc =
        writer.call_method::<_, CampaignResponse>("v3electionpb.Election/Campaign", campaign);
    campaign_rpc.await.unwrap();
    let leader: Option<LeaderResponse> = leaders.next().await.unwrap();
    assert_eq!(leader.unwrap().kv.unwrap().value, "me");
    server.stop().await;
}

/// By default, h2 closes a connection that has too many small frames unread.
#[tokio::test]
async fn the_client_library_keeps_a_connection_with_many_unread_small_frames() {
    const WATCHERS: usize = 200;
    const PUTS: usize = 100;
    let server = Server::start().await;
    let client = library_client(&server);
    let create = watch("k").encode_to_vec();
    let mut stream = client
        .duplex(WatchRequest::PATH, create.clone().into())
        .await
        .unwrap();
    for _ in 1..WATCHERS {
        stream.requests.send(&create).await.unwrap();
    }
    let mut next = async || -> WatchResponse {
        let next = timeout(TIMEOUT, stream.responses.next()).await;
        next.unwrap().unwrap().unwrap()
    };
    for _ in 0..WATCHERS {
        assert!(next().await.created);
    }
    // The puts share the connection, so it is being read while the events pile up.
    for _ in 0..PUTS {
        client.call(request::put("k", "v")).await.unwrap();
    }
    let mut events = 0;
    while events < WATCHERS * PUTS {
        events += next().await.events.len();
    }
    server.stop().await;
}
