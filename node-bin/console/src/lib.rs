//! Part of the `node-bin` server: the `/console` page, which shows findings, members, the links between them, and
//! charts of the last hour.
//!
//! Each member records its own history. While the page is open, the member serving it fetches the other members'
//! histories and evaluates them with `node-checks`. The files in `page/` are served unmodified.
//!
//! Invariant: requests never change any state, responses never contain keys or user names, and the page works without a
//! quorum. Member names are only sent to viewers who are allowed to list members.

#![forbid(unsafe_code)]

mod collect;
mod history;
mod local_metrics;
mod routes;
mod view;

use std::sync::Arc;

use axum::Router;
use node_member_core::{peer_port::MoreEndpoints, server::RunningMember};
use node_telemetry::metrics::Metrics;
use transport_http::tls::TlsSettings;

use self::{collect::Collector, local_metrics::LocalMetrics};

/// The console of one member; cheap to clone.
#[derive(Clone)]
pub struct Console {
    local: Arc<LocalMetrics>,
    collector: Arc<Collector>,
}

impl Console {
    /// Creates the console. `client_tls` is the TLS configuration of this member's client URLs, which the console uses
    /// to scrape etcd members.
    pub fn new(
        member: Arc<RunningMember>,
        metrics: Metrics,
        client_tls: Option<TlsSettings>,
    ) -> Console {
        let local = Arc::new(LocalMetrics::new(member.reader.clone(), metrics));
        let collector = Arc::new(Collector::new(member, local.clone(), client_tls));
        Console { local, collector }
    }

    /// Records the member's history until the future is dropped.
    pub async fn record(self) {
        self.local.record().await;
    }

    /// The routes for browsers.
    pub fn router(&self) -> Router {
        routes::browser_router(self.collector.clone())
    }

    /// The peer endpoint from which other members fetch this member's report.
    pub fn peer_endpoints(&self) -> MoreEndpoints {
        routes::peer_endpoints(self.local.clone())
    }
}
