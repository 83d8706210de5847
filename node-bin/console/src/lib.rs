//! A part of the server `node-bin`: the page `/console`, with findings, members, the links between them, and the last hour.
//!
//! Each member keeps its own hour. While a browser looks, the member behind the page asks the others for theirs, and
//! `node-checks` judges. The folder `page/` is served as it is.
//!
//! Invariant: no request changes anything, no answer has a key or a user, and the page works without a quorum. Only a
//! viewer who may list the members gets their names.

#![forbid(unsafe_code)]

mod collect;
mod history;
mod own;
mod routes;
mod view;

use std::sync::Arc;

use axum::Router;
use node_member::{peer_port::MoreEndpoints, server::RunningMember};
use node_telemetry::metrics::Metrics;
use transport_http::tls::TlsSettings;

use self::{collect::Collector, own::LocalMetrics};

/// The console of one member; cheap to clone.
#[derive(Clone)]
pub struct Console {
    own: Arc<LocalMetrics>,
    collector: Arc<Collector>,
}

impl Console {
    /// `client_tls` is that of the member's client URLs. With it, the console reads the metrics of Go's members.
    pub fn new(
        member: Arc<RunningMember>,
        metrics: Metrics,
        client_tls: Option<TlsSettings>,
    ) -> Console {
        let own = Arc::new(LocalMetrics::new(member.reader.clone(), metrics));
        let collector = Arc::new(Collector::new(member, own.clone(), client_tls));
        Console { own, collector }
    }

    /// Records the last hour, until it is dropped.
    pub async fn record(self) {
        self.own.record().await;
    }

    /// The routes for browsers.
    pub fn router(&self) -> Router {
        routes::for_browsers(self.collector.clone())
    }

    /// The route for other members.
    pub fn peer_endpoints(&self) -> MoreEndpoints {
        routes::for_members(self.own.clone())
    }
}
