//! The Usage service, which serves `etcdctl du` and `etcdctl top`.
//!
//! Invariant: both methods require the root role and read only this member's memory, so they work without a leader and
//! while an alarm is active.

use std::{hash::Hash, sync::Arc, time::Duration};

use bytes::Bytes;
use kvstore::{
    grouping::group,
    pb::{etcdserverpb::WatchRequest, methods::Method, nodebinpb::*},
    usage::{self, MAX_PREFIX_BYTES},
};
use node_member_core::backend::ServerBackend;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::{
    error::{Result, ServerError},
    load_accounting::REQUEST_WEIGHT,
    services::{Rpc, Services},
};
use crate::load::{SLOT_DURATION, Sketch, source::Source};

/// How long a load report waits for the earlier ones to finish.
const MAX_REPORT_WAIT: Duration = Duration::from_secs(5);
/// An open watcher weighs as much as one request in this period, so that its share does not depend on the window.
const WATCHER_PERIOD_MS: u64 = 60_000;

impl<B: ServerBackend> Rpc<'_, B> {
    /// Reports which keys fill the database.
    pub(super) async fn space_usage(&self, request: SpaceRequest) -> Result<SpaceResponse> {
        self.admin().await?;
        if request.prefix.len() > MAX_PREFIX_BYTES {
            let message = format!("the prefix must not be longer than {MAX_PREFIX_BYTES} bytes");
            return Err(ServerError::Grpc(Code::InvalidArgument, message));
        }
        let report = self.read_with_permit(move |reader| {
            usage::report_store(reader, &request.prefix, request.limit as usize)
        });
        let mut report = report.await?;
        self.backend.fill(&mut report.header);
        report.quota_bytes = self.services.options.quota.limit().unwrap_or(0);
        Ok(report)
    }

    /// Reports which clients have loaded this member recently.
    pub(super) async fn client_load(&self, request: LoadRequest) -> Result<LoadResponse> {
        self.admin().await?;
        let services = Arc::clone(self.services);
        let permit = timeout(
            MAX_REPORT_WAIT,
            Arc::clone(&services.load_reports).lock_owned(),
        );
        let permit = permit.await.map_err(|_| ServerError::TooManyRequests)?;
        let report = self.backend.offload().compute(move || {
            // The thread owns the permit, because it continues if the request is canceled.
            let _permit = permit;
            services.load_report(Duration::from_millis(request.window_ms))
        });
        let mut report = report.await?;
        self.backend.fill(&mut report.header);
        Ok(report)
    }
}

impl<B: ServerBackend> Services<B> {
    /// Divides the counted load into time slots until the future is dropped. Without it, every report covers the whole
    /// time since startup.
    pub async fn rotate_load(self: Arc<Self>) {
        loop {
            sleep(SLOT_DURATION).await;
            self.load.rotate(Instant::now());
        }
    }

    fn load_report(&self, window: Duration) -> LoadResponse {
        let now = Instant::now();
        let mut summary = self.load.summary(now, window);
        let window_ms = now.duration_since(summary.start).as_millis() as u64;
        if let Some(watch) = self.metrics.method(WatchRequest::PATH) {
            let watcher = Counts {
                watchers: 1,
                weight: (REQUEST_WEIGHT * window_ms / WATCHER_PERIOD_MS).max(1),
                ..Counts::default()
            };
            self.backend
                .watch_hub()
                .for_each_watcher(|client, user, key| {
                    let mut source = Source::new(client, watch.index);
                    source.user.fill(user);
                    source.prefix.fill(group(key));
                    summary.add(&source, watcher);
                });
        }
        let membership = self.backend.reader().membership();
        LoadResponse {
            header: None,
            window_ms,
            total: Some(summary.total),
            sources: Some(heavy_hitters(summary.sources, |source, row| {
                row.client = source.client.to_canonical().to_string();
                row.user = Bytes::copy_from_slice(source.user.as_bytes());
                row.method = self.metrics.method_name(source.method).into();
                row.prefix = Bytes::copy_from_slice(source.prefix.as_bytes());
            })),
            clients: Some(heavy_hitters(summary.clients, |client, row| {
                row.client = client.to_canonical().to_string();
            })),
            prefixes: Some(heavy_hitters(summary.prefixes, |prefix, row| {
                row.prefix = Bytes::copy_from_slice(prefix.as_bytes());
            })),
            directories: Some(heavy_hitters(summary.directories, |directory, row| {
                row.prefix = Bytes::copy_from_slice(directory.as_bytes());
            })),
            members: membership.members().map(|member| member.id.0).collect(),
        }
    }
}

fn heavy_hitters<K: Copy + Eq + Hash>(
    sketch: Sketch<K>,
    fill_row: impl Fn(K, &mut LoadRow),
) -> HeavyHitters {
    let (heaviest, error) = sketch.into_heaviest();
    let rows = heaviest.map(|(key, counts)| {
        let mut row = LoadRow {
            counts: Some(counts),
            ..LoadRow::default()
        };
        fill_row(key, &mut row);
        row
    });
    HeavyHitters {
        rows: rows.collect(),
        error,
    }
}
