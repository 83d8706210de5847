//! Shows in the metrics when the member's certificates expire.

use std::time::Duration;

use node_telemetry::metrics::{SharedRecorder, declared};
use tokio::time::sleep;
use transport_http::tls::Tls;

/// A member without new connections would not notice renewed files.
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until it is dropped. The flags of these files begin with `prefix`.
pub(super) async fn show(tls: Tls, prefix: &str, recorder: SharedRecorder) {
    loop {
        for (file, lifetime) in tls.lifetimes().await {
            let flag = format!("{prefix}{file}");
            for (metric, time) in [
                (declared::CERTIFICATE_BEGIN, lifetime.begin),
                (declared::CERTIFICATE_END, lifetime.end),
            ] {
                metric.gauge(&recorder, &[("flag", &flag)]).set(time as f64);
            }
        }
        sleep(INTERVAL).await;
    }
}
