//! Scrapes a member's metrics from its client URL or from one of `--metrics-urls`.

use std::{io, sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::{HeaderMap, StatusCode, header};
use jiff::fmt::rfc2822::DateTimeParser;
use node_checks::{Reading, text::printable};
use node_cli::client::SHORT_TIMEOUT;
use transport_http::{
    client::Client as HttpClient,
    net::{BoxFuture, BoxIo, Connector, PeerUrl},
    tls::TlsConnector,
};

use super::{MAX_REASON_CHARS, Observer, unix_time};

/// Maximum size of a metrics response, which is typically a few hundred kB. A response above the limit is treated as
/// unreadable.
const MAX_METRICS_BYTES: usize = 16 << 20;

/// The metrics of a member at one moment.
#[derive(Default)]
pub(super) struct Scrape {
    pub reading: Reading,
    /// How far the member's clock is ahead of the local clock, in seconds.
    pub clock_ahead: Option<f64>,
}

impl Observer<'_> {
    /// Matches each metrics URL to a member. URLs that match no member are recorded with the reason.
    pub(super) async fn match_metrics(&mut self, urls: Vec<PeerUrl>) {
        let scrapes = join_all(urls.iter().map(|url| self.scrape_at(url, None))).await;
        for (url, scrape) in urls.into_iter().zip(scrapes) {
            let id = scrape.map(|scrape| scrape.reading.id.unwrap_or_default());
            let mut targets = self.targets.iter_mut();
            let target = id.and_then(|id| {
                let target = targets.find(|target| format!("{:x}", target.member.id) == id);
                target.ok_or_else(|| {
                    format!("it belongs to member {id}, which is not in this cluster")
                })
            });
            match target {
                Ok(target) => target.metrics = Some(url),
                Err(reason) => self
                    .unused_url_reasons
                    .push(format!("{url} in `--metrics-urls`: {reason}")),
            }
        }
    }

    /// Scrapes the metrics of the member with this ID, or of any member if `id` is `None`.
    pub(super) async fn scrape_at(&self, url: &PeerUrl, id: Option<u64>) -> Result<Scrape, String> {
        let client = HttpClient::with_connector(
            Arc::new(FixedConnector(self.connector.clone(), url.clone())),
            SHORT_TIMEOUT,
        );
        // A Unix socket path cannot be part of a request URL.
        let base = url.socket().map_or(url.as_str(), |_| "http://localhost:0");
        let sent_at = unix_time();
        let path = format!("{base}/metrics");
        let response = client
            .get(&path, HeaderMap::new(), SHORT_TIMEOUT, MAX_METRICS_BYTES)
            .await;
        let received_at = unix_time();
        let (status, headers, body) =
            response.map_err(|error| printable(error.to_string(), MAX_REASON_CHARS))?;
        if status != StatusCode::OK {
            return Err(format!("{url} returned {status}"));
        }
        let text = String::from_utf8_lossy(&body);
        let reading = Reading::from_metrics(&text, received_at).filter(|reading| {
            let ids = reading.id.as_ref().zip(id);
            ids.is_none_or(|(reported_id, id)| *reported_id == format!("{id:x}"))
        });
        let reading =
            reading.ok_or_else(|| format!("{url} does not serve this member's metrics"))?;
        let date = headers.get(header::DATE);
        let date =
            date.and_then(|date| DateTimeParser::new().parse_timestamp(date.as_bytes()).ok());
        // The `Date` header has a resolution of one second, and was generated at some point during the request.
        let clock_offset =
            |date: f64| (date - received_at).max(0.0) + (date + 1.0 - sent_at).min(0.0);
        Ok(Scrape {
            reading,
            clock_ahead: date.map(|date| clock_offset(date.as_second() as f64)),
        })
    }
}

/// A connector that always dials this URL. It ignores the URL of the request.
struct FixedConnector(TlsConnector, PeerUrl);

impl Connector for FixedConnector {
    fn connect<'a>(
        &'a self,
        _: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        self.0.connect(&self.1, user_timeout)
    }
}
