//! Serves an HTTP/1.1 connection with hyper, including a WebSocket that it may be upgraded to.
//!
//! Invariant: the HTTP connection and its WebSocket run in the same task, so they count once against the connection
//! limit, and share a memory budget account and timeouts.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use http::{Method, Request, StatusCode};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kvstore::pb::method_table::Traffic;
use node_admission::in_flight::Account;
use node_grpc::client_context::ClientInfo;
use node_http::gateway;
use node_member_core::backend::ServerBackend;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    ClientPort,
    half_close::HalfClose,
    outgoing::OutgoingBody,
    slot::{CloseReason, ConnectionSlot},
    socket::StallGuard,
    websocket,
};

/// Timeout for reading a request's headers, which is also the idle timeout.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum size of one socket read. hyper reads request bodies ahead into a buffer that is not charged to the in-flight
/// budget, and doubles that buffer whenever a read fills it. Capping the size of reads keeps the buffer at 64 KiB.
/// hyper's own buffer limit is not used because it would also limit the header size.
const MAX_READ_BYTES: u64 = 60 << 10;

impl<B: ServerBackend> ClientPort<B> {
    pub(super) async fn serve_http1(
        self: Arc<Self>,
        io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        client: ClientInfo,
        account: Account,
        slot: ConnectionSlot,
    ) -> Result<(), CloseReason> {
        let respond = |request: Request<Body>| {
            let port = Arc::clone(&self);
            let client = client.clone();
            let account = account.clone();
            let open_request = slot.permit.start_request();
            async move {
                let response = port.serve_http(request, client, account.clone()).await;
                response.map(|body| OutgoingBody::new(body, account, open_request))
            }
        };
        let accepted_upgrade = Mutex::new(None);
        let latest_traffic = Arc::new(Mutex::new(Traffic::Normal));
        let service = service_fn(|mut request: Request<Incoming>| {
            let ws_request = gateway::upgrade::gateway_request(&request);
            *latest_traffic.lock() = match gateway::traffic_class(request.uri().path()) {
                _ if ws_request.is_some() => Traffic::Normal,
                Traffic::Urgent if request.method() != Method::GET => Traffic::Normal,
                traffic => traffic,
            };
            let upgrade =
                ws_request.map(|ws_request| (ws_request, hyper::upgrade::on(&mut request)));
            let response = respond(request.map(Body::new));
            let accepted_upgrade = &accepted_upgrade;
            async move {
                let response = response.await;
                if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                    *accepted_upgrade.lock() = upgrade;
                }
                Ok::<_, !>(response)
            }
        });
        let io = StallGuard::new(io, account.clone()).with_max_read_bytes(MAX_READ_BYTES);
        let io = HalfClose::new(io, {
            let latest_traffic = Arc::clone(&latest_traffic);
            let permit = slot.permit.clone();
            move || {
                if permit.is_in_use() {
                    *latest_traffic.lock()
                } else {
                    Traffic::Normal
                }
            }
        });
        let connection = http1::Builder::new()
            // Without vectored writes, hyper may copy a response chunk and drop the original, which would release the
            // chunk's memory permit before the data reaches the socket.
            .writev(true)
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_READ_TIMEOUT)
            .serve_connection(TokioIo::new(io), service)
            .with_upgrades();
        slot.drive(connection, |connection| connection.graceful_shutdown())
            .await?;

        let Some((ws_request, upgrade)) = accepted_upgrade.lock().take() else {
            return Ok(());
        };
        slot.permit.activate();
        let io = TokioIo::new(upgrade.await?);
        let session = websocket::serve(io, |body| respond(ws_request.map(|()| body)));
        // The WebSocket session is boxed so that it does not inflate every connection's future. It needs no shutdown
        // callback, because shutdown already ends streaming RPCs.
        slot.drive(Box::pin(session), |_| ()).await
    }
}
