//! Exports the validity periods of the member's certificates as metrics, and logs expired certificates.

use std::time::Duration;

use node_telemetry::metrics::{SharedRecorder, declared};
use tokio::time::sleep;
use transport_http::tls::Tls;

/// Polling interval. Without polling, a member with no new connections would not notice renewed certificates.
const INTERVAL: Duration = Duration::from_secs(5);
/// Number of polls between two log messages about the same expired certificate.
const POLLS_PER_REMINDER: u64 = 12;

/// Updates the metrics until the future is dropped. `prefix` is the common prefix of the files' flag names.
pub(super) async fn export_validity(tls: Tls, prefix: &str, recorder: SharedRecorder) {
    for poll in 1..u64::MAX {
        for (file, validity) in tls.validity_periods().await {
            let flag = format!("{prefix}{file}");
            for (metric, time) in [
                (declared::CERTIFICATE_NOT_BEFORE, validity.not_before),
                (declared::CERTIFICATE_NOT_AFTER, validity.not_after),
            ] {
                metric.gauge(&recorder, &[("flag", &flag)]).set(time as f64);
            }
        }
        if poll.is_multiple_of(POLLS_PER_REMINDER) {
            node_host::tls::log_invalid(&tls, prefix);
        }
        sleep(INTERVAL).await;
    }
}
