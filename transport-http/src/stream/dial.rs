//! Requests a stream from a peer.
//!
//! Invariant: connecting, reading the response head and reading an error body each have a deadline.
//!
//! etcd: server/etcdserver/api/rafthttp/stream.go, `streamReader.dial`.

use std::{
    io,
    num::NonZeroU32,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{Method, StatusCode};
use transport_core::{
    MemberId,
    handshake::{DialVerdict, Headers, StreamKind},
};
use transport_http_net::internal::{AddressPin, ReachedAddresses};

use crate::{
    environment::PeerContext,
    error::{ClientError, ClosedAfterHandshake},
    net::http_connection::{HttpConnection, MAX_RESPONSE_BYTES},
    rate_limit::RateLimit,
    wrapped,
};

/// An error from dialing a stream.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Every URL refused the connection. Holds the first error.
    #[error(transparent)]
    NotListening(ClientError),
    #[error("unsupported stream type")]
    Unsupported,
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    #[error("peer {0} failed to find local node")]
    NotFound(MemberId),
    #[error("incompatible version")]
    IncompatibleVersion,
    /// Holds the cluster ID in the peer's response.
    #[error("cluster ID mismatch")]
    ClusterIdMismatch(String),
    #[error("unexpected status {0}")]
    Status(StatusCode),
}

impl DialError {
    /// Whether the peer rejected the stream, or appears to have rejected this member's certificate.
    pub(crate) fn is_rejection(&self) -> bool {
        match self {
            DialError::Client(ClientError::Broken { source, .. }) => source
                .get_ref()
                .is_some_and(|cause| cause.is::<ClosedAfterHandshake>()),
            DialError::Client(_) | DialError::NotListening(_) => false,
            _ => true,
        }
    }

    /// The cause's name in metrics.
    pub(crate) fn cause(&self) -> &'static str {
        match self {
            DialError::Client(ClientError::Deadline { .. }) => "deadline",
            DialError::Client(ClientError::Connect { .. }) | DialError::NotListening(_) => {
                "connect"
            }
            DialError::Client(_) => "http",
            DialError::Unsupported => "unsupported",
            DialError::Removed => "removed",
            DialError::NotFound(_) => "not_found",
            DialError::IncompatibleVersion => "incompatible_version",
            DialError::ClusterIdMismatch(_) => "cluster_id_mismatch",
            DialError::Status(_) => "status",
        }
    }
}

/// etcd's default rate of dials per second.
const DEFAULT_FREQUENCY: f64 = 10.0;

/// Rate-limits a stream reader's dials. The first dial is immediate and no credit accumulates while idle, like
/// golang.org/x/time/rate with a burst of 1.
pub(crate) struct DialLimit(RateLimit);

impl DialLimit {
    /// Allows `frequency` dials per second. Zero, negative and non-finite values mean 10.
    pub(crate) fn new(frequency: f64) -> Self {
        let is_frequency_valid = frequency.is_finite() && frequency > 0.0;
        let frequency = if is_frequency_valid {
            frequency
        } else {
            DEFAULT_FREQUENCY
        };
        // Between a microsecond and a day.
        let period = Duration::from_secs_f64((1.0 / frequency).clamp(1e-6, 86_400.0));
        DialLimit(RateLimit::new(period, NonZeroU32::MIN))
    }

    /// Waits until the next dial is allowed. A wait that is dropped does not count as a dial.
    pub(crate) async fn wait(&self) {
        self.0.wait(NonZeroU32::MIN).await;
    }
}

/// Read buffer size for the append stream. A smaller buffer reduces throughput, and a larger one lets an idle peer
/// exceed 256 KiB.
const APPEND_READ_BYTES: usize = 64 << 10;

/// A stream that the peer has accepted.
pub(crate) struct OpenStream {
    pub(crate) response: HttpConnection,
    /// Lets other connections to the stream's URL use its address, so that they do not depend on the name server.
    _pin: Option<AddressPin>,
}

/// Requests a stream of this kind from `peer`. After a failure the picker moves to the peer's next URL. Cancel-safe:
/// dropping the future closes the connection.
pub(crate) async fn dial(peer: &PeerContext, kind: StreamKind) -> Result<OpenStream, DialError> {
    let picker = &peer.picker;
    let mut dialer = peer.env.dialer.clone();
    if kind == StreamKind::MsgAppV2 {
        dialer.read_bytes = APPEND_READ_BYTES;
    }
    let all_refused = AtomicBool::new(true);
    let connecting = dialer.connect_any_inspecting(picker, |error| {
        all_refused.fetch_and(is_connection_refused(error), Relaxed);
    });
    let (result, reached_addresses) = ReachedAddresses::record(connecting).await;
    let connection = match result {
        Err(error) if all_refused.load(Relaxed) => return Err(DialError::NotListening(error)),
        result => result?,
    };
    let url = Arc::clone(connection.url());
    let result = request_stream(peer, kind, connection).await;
    let response = result.inspect_err(|_| picker.mark_unreachable(&url))?;
    // Only now has the server at this address shown that it is this member of this cluster.
    let _pin = reached_addresses.pin(&url);
    Ok(OpenStream { response, _pin })
}

fn is_connection_refused(error: &ClientError) -> bool {
    matches!(error, ClientError::Connect { source, .. } if source.kind() == io::ErrorKind::ConnectionRefused)
}

async fn request_stream(
    peer: &PeerContext,
    kind: StreamKind,
    mut connection: HttpConnection,
) -> Result<HttpConnection, DialError> {
    let env = &peer.env;
    let config = &peer.env.config;
    let mut headers = env.identity.request_headers(Some(peer.id));
    headers.extend(env.takes_wrapped.then_some(wrapped::SUPPORT_HEADER));
    let path = kind.path(config.id);
    let time_limit = config.read_timeout;
    let request = connection.send(&Method::GET, &path, headers, Bytes::new(), time_limit);
    let head = request.await?;
    // An authentication layer sends no version header, so its response would be mistaken for that of an old member.
    if matches!(
        head.status,
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    ) {
        return Err(DialError::Status(head.status));
    }
    // The body of a 200 is not read, because it may never end.
    let body = if DialVerdict::needs_body(head.status) {
        connection.collect(time_limit, MAX_RESPONSE_BYTES).await?
    } else {
        Bytes::new()
    };
    let verdict = DialVerdict::read(
        config.server_version,
        kind,
        head.status,
        &head.headers,
        &body,
    );
    match verdict {
        DialVerdict::Accepted => Ok(connection),
        DialVerdict::Removed if env.is_from_member(&head.headers) => Err(DialError::Removed),
        DialVerdict::Unsupported => Err(DialError::Unsupported),
        DialVerdict::NotFound => Err(DialError::NotFound(peer.id)),
        DialVerdict::IncompatibleVersion => Err(DialError::IncompatibleVersion),
        DialVerdict::ClusterIdMismatch => {
            let remote_cluster_id = Headers::new(&head.headers).cluster_id().unwrap_or_default();
            Err(DialError::ClusterIdMismatch(remote_cluster_id.into()))
        }
        DialVerdict::Removed | DialVerdict::PreconditionFailed | DialVerdict::Unexpected(_) => {
            Err(DialError::Status(head.status))
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use tokio::time::Instant;

    use super::*;

    async fn dial_times_ms(rate_limit: &DialLimit, count: usize) -> Vec<u64> {
        let start = Instant::now();
        let mut times = Vec::new();
        for _ in 0..count {
            rate_limit.wait().await;
            times.push((start.elapsed().as_millis() as u64 + 5) / 10 * 10);
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_dial_is_immediate_and_later_ones_are_100_ms_apart() {
        let rate_limit = DialLimit::new(0.0);
        assert_eq!(dial_times_ms(&rate_limit, 4).await, [0, 100, 200, 300]);
        // Idle time does not add to the burst.
        tokio::time::sleep(Duration::from_millis(450)).await;
        assert_eq!(dial_times_ms(&rate_limit, 3).await, [0, 100, 200]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_dial_rate_limit_is_in_dials_per_second() {
        assert_eq!(dial_times_ms(&DialLimit::new(2.0), 3).await, [0, 500, 1000]);
        assert_eq!(dial_times_ms(&DialLimit::new(f64::NAN), 2).await, [0, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_canceled_wait_does_not_count_as_a_dial() {
        let rate_limit = DialLimit::new(10.0);
        rate_limit.wait().await;
        let start = Instant::now();
        for _ in 0..5 {
            let timed_wait = timeout(Duration::from_millis(10), rate_limit.wait());
            assert!(timed_wait.await.is_err());
        }
        rate_limit.wait().await;
        assert!(
            start.elapsed() <= Duration::from_millis(110),
            "{:?}",
            start.elapsed()
        );
    }
}
