//! Probes a peer to measure round-trip time and clock drift.
//!
//! Invariant: probe results are only reported, in logs, in peer statistics and in one histogram. They never close a
//! stream or mark the peer as unreachable. Like any request, a probe that cannot connect moves on to the peer's next URL.
//!
//! etcd: server/etcdserver/api/rafthttp/probing_status.go.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use go_fmt::duration;
use http::{HeaderMap, Method, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use transport_core::handshake::PROBING_PATH;

use crate::{
    environment::PeerContext,
    error::ClientError,
    net::{
        PeerUrl,
        http_connection::{HttpConnection, is_connection_closed},
    },
};

/// etcd's probe interval. It is shorter than the peer's idle timeout, so the connection stays open.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
const UNHEALTHY_REPORT_INTERVAL: Duration = Duration::from_secs(5);
const HEALTHY_REPORT_INTERVAL: Duration = Duration::from_secs(30);
const MAX_CLOCK_DRIFT: Duration = Duration::from_secs(1);
/// Maximum size of a probe response, in bytes. A larger response fails the probe. Normal ones are about 50 bytes.
const MAX_RESPONSE_BYTES: usize = 4096;

/// The names of the two probers that etcd runs for each peer, as they appear in its logs.
const ROUND_TRIPPERS: [&str; 2] = ["ROUND_TRIPPER_SNAPSHOT", "ROUND_TRIPPER_RAFT_MESSAGE"];

/// The response body of `/raft/probing`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Health {
    #[serde(rename = "OK")]
    ok: bool,
    /// RFC 3339.
    now: String,
}

/// Builds a probe response: one line of JSON with the current time.
pub(crate) fn response_body() -> String {
    let health = Health {
        ok: true,
        now: jiff::Timestamp::now().to_string(),
    };
    // A bool and a string always serialize.
    serde_json::to_string(&health)
        .map(|json| json + "\n")
        .unwrap_or_default()
}

#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("unexpected status {0}")]
    Status(StatusCode),
    #[error("invalid probe response: {0}")]
    Json(#[from] serde_json::Error),
    #[error("invalid time in the probe response: {0}")]
    Time(#[from] jiff::Error),
    #[error("the peer reports that it is not healthy")]
    NotOk,
}

/// Probes one peer, once per name in [`ROUND_TRIPPERS`]. The connection is kept between probes, so that a probe
/// measures a round trip and not a handshake.
pub(crate) struct Prober {
    pub(crate) peer: Arc<PeerContext>,
}

/// The results of one series of probes.
#[derive(Default)]
struct ProbeStats {
    /// Exponentially weighted moving average, in which a new sample has weight 1/8.
    round_trip: Option<Duration>,
    /// Local clock minus the peer's clock, corrected by half a round trip, in seconds.
    clock_drift: f64,
    error: Option<ProbeError>,
}

impl ProbeStats {
    /// A peer that has never responded has probably not started yet, so its error is reported only when it changes. Any
    /// other peer is reported periodically, as in etcd.
    fn should_report(&self, last_warning: &mut Option<String>) -> bool {
        let (None, Some(error)) = (self.round_trip, &self.error) else {
            return true;
        };
        // The text of an error contains the URL, which rotates if the peer has several.
        let cause = match error {
            ProbeError::Client(ClientError::Connect { source, .. }) => source.to_string(),
            ProbeError::Client(ClientError::Deadline { what, .. }) => (*what).to_owned(),
            other => other.to_string(),
        };
        last_warning.replace(cause) != *last_warning
    }

    fn is_healthy(&self) -> bool {
        self.error.is_none() && self.round_trip.is_some()
    }
}

impl Prober {
    /// Runs the probe and report loop.
    pub(crate) async fn run(self) {
        let mut stats: [ProbeStats; ROUND_TRIPPERS.len()] = Default::default();
        let mut cached_connection = None;
        let mut probes = interval(PROBE_INTERVAL);
        probes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut report_at = Instant::now() + UNHEALTHY_REPORT_INTERVAL;
        let mut last_warning = None;
        loop {
            tokio::select! {
                biased;
                // Check the report timer first. An unanswered probe takes longer than the probe interval, so the next
                // probe would always be due and no report would be made.
                () = sleep_until(report_at) => {
                    for (round_tripper, stats) in ROUND_TRIPPERS.iter().zip(&stats) {
                        if stats.should_report(&mut last_warning) {
                            self.report(round_tripper, stats);
                        }
                    }
                    let healthy = stats.iter().all(ProbeStats::is_healthy);
                    report_at = Instant::now() + if healthy { HEALTHY_REPORT_INTERVAL } else { UNHEALTHY_REPORT_INTERVAL };
                }
                _ = probes.tick() => for stats in &mut stats {
                    self.probe(&mut cached_connection, stats).await;
                },
            }
        }
    }

    async fn probe(&self, cached_connection: &mut Option<HttpConnection>, stats: &mut ProbeStats) {
        let url = self.peer.picker.pick();
        let was_cached = cached_connection.is_some();
        let mut result = self.exchange(cached_connection, &url).await;
        if was_cached
            && matches!(&result, Err(ProbeError::Client(error)) if is_connection_closed(error))
        {
            // A proxy may silently close a connection between requests.
            *cached_connection = None;
            result = self.exchange(cached_connection, &url).await;
        }
        match result {
            Ok((peer_time, elapsed)) => {
                let smoothed = stats
                    .round_trip
                    .map_or(elapsed, |previous| previous - previous / 8 + elapsed / 8);
                stats.round_trip = Some(smoothed);
                // Record every probe. etcd records a sample only every 30 s, when it reports, so a short observation
                // window may contain none.
                self.peer.metrics.round_trip.record(smoothed);
                self.peer.activity.record_round_trip(smoothed);
                let clock_offset = jiff::Timestamp::now()
                    .duration_since(peer_time)
                    .as_secs_f64();
                stats.clock_drift = clock_offset - smoothed.as_secs_f64() / 2.0;
                stats.error = None;
                return;
            }
            Err(error) => stats.error = Some(error),
        }
        *cached_connection = None;
    }

    async fn exchange(
        &self,
        cached_connection: &mut Option<HttpConnection>,
        url: &Arc<PeerUrl>,
    ) -> Result<(jiff::Timestamp, Duration), ProbeError> {
        let connection = match HttpConnection::reuse(cached_connection, url).await {
            Some(connection) => connection,
            None => {
                let connected = self.peer.env.dialer.connect(url).await;
                connected.inspect_err(|_| self.peer.picker.mark_unreachable(url))?
            }
        };
        let connection = cached_connection.insert(connection);
        let time_limit = self.peer.env.config.read_timeout;
        let headers = HeaderMap::new();
        let empty_body = Bytes::new();
        let started = Instant::now();
        let sending = connection.send(&Method::GET, PROBING_PATH, headers, empty_body, time_limit);
        let head = sending.await?;
        let body = connection.collect(time_limit, MAX_RESPONSE_BYTES).await?;
        let elapsed = started.elapsed();
        if head.status != StatusCode::OK {
            return Err(ProbeError::Status(head.status));
        }
        let health: Health = serde_json::from_slice(&body)?;
        if !health.ok {
            return Err(ProbeError::NotOk);
        }
        Ok((health.now.parse()?, elapsed))
    }

    fn report(&self, round_tripper: &'static str, stats: &ProbeStats) {
        let rtt = stats.round_trip.unwrap_or_default();
        if let Some(error) = &stats.error {
            tracing::warn!(
                "round-tripper-name" = round_tripper,
                "remote-peer-id" = %self.peer.id,
                rtt = %duration::format(rtt),
                error = %error,
                "prober detected unhealthy status"
            );
        } else if stats.clock_drift > MAX_CLOCK_DRIFT.as_secs_f64() {
            tracing::warn!(
                "round-tripper-name" = round_tripper,
                "remote-peer-id" = %self.peer.id,
                "clock-drift" = format_args!("{:.6}s", stats.clock_drift),
                rtt = %duration::format(rtt),
                "prober found high clock drift"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_response_format_matches_etcd() {
        let text = response_body();
        assert!(
            text.starts_with(r#"{"OK":true,"Now":"20"#) && text.ends_with("Z\"}\n"),
            "{text}"
        );
        let etcd_health: Health =
            serde_json::from_str(r#"{"OK":true,"Now":"2026-11-23T21:29:20.32034754Z"}"#).unwrap();
        assert!(etcd_health.ok);
        let now: jiff::Timestamp = etcd_health.now.parse().unwrap();
        assert_eq!(
            now.to_string(),
            etcd_health.now,
            "Go drops trailing zeros, and so do we"
        );
    }
}
