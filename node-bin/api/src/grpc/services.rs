//! What all services of a member share.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use kvstore::{Operation, Request, Response, pb::etcdserverpb::ResponseHeader, quota::Quota};
use node_config::version::Version;
use node_member::{
    backend::ServerBackend,
    in_flight::{Account, InFlight},
    prefix_limits::PrefixLimits,
};
use node_telemetry::{
    metrics::ServerMetrics,
    traces::{Step, StepSpan, Tracer},
};
use parking_lot::Mutex;
use raft_node::{Health, Trouble};
use tokio::{sync::watch, task::JoinSet};
use tokio_util::sync::CancellationToken;

use super::{
    caller::Caller, error::Result, interruption::Interruptions, metrics::GrpcMetrics,
    record::SlowAfter,
};

/// Settings of the services.
#[derive(Clone, Copy, Debug)]
pub struct ServiceOptions {
    /// Largest request message in bytes. Responses of watchers are split above it, for clients that accept fragments.
    pub receive_max: usize,
    /// Unary calls that take longer are logged.
    pub slow: SlowAfter,
    /// Interval at which streams that require a leader check for one.
    pub election_timeout: Duration,
    /// `--max-request-bytes`.
    pub request_bytes_max: u64,
    /// `--max-txn-ops`.
    pub txn_ops_max: usize,
    /// `--quota-backend-bytes`.
    pub quota: Quota,
    /// `--watch-progress-notify-interval`.
    pub watch_progress_interval: Duration,
    /// The version that this member reports.
    pub version: Version,
}

/// All services of a member, shared by its listeners.
pub struct Services<B> {
    pub(crate) backend: Arc<B>,
    pub(crate) options: ServiceOptions,
    pub(super) metrics: GrpcMetrics,
    pub(super) server: Arc<ServerMetrics>,
    /// Ends all streams and waits when it is cancelled.
    pub(crate) stop: CancellationToken,
    pub(super) interruptions: Arc<Interruptions>,
    /// The budget of all listeners.
    pub(crate) in_flight: InFlight,
    /// The account of calls that come from no connection.
    pub(super) local: Account,
    /// What goes on after its caller has stopped waiting: proposals, and deletions of the keys of locks and elections.
    pub(super) withdrawals: Mutex<JoinSet<()>>,
    /// What the health service reports.
    pub is_serving: watch::Sender<bool>,
    /// Set with `--quota-prefix`, before clients are served.
    pub prefix_limits: OnceLock<Arc<PrefixLimits>>,
    /// Set with `--enable-distributed-tracing`.
    pub(super) tracer: Option<Tracer>,
}

impl<B: ServerBackend> Services<B> {
    /// Creates the services. Streaming calls end when `stop` is cancelled.
    pub fn new(
        backend: Arc<B>,
        metrics: GrpcMetrics,
        server: Arc<ServerMetrics>,
        options: ServiceOptions,
        stop: CancellationToken,
    ) -> Arc<Services<B>> {
        Services::traced(backend, metrics, server, options, stop, None)
    }

    /// As [`new`](Self::new), but `tracer` records calls.
    pub fn traced(
        backend: Arc<B>,
        metrics: GrpcMetrics,
        server: Arc<ServerMetrics>,
        options: ServiceOptions,
        stop: CancellationToken,
        tracer: Option<Tracer>,
    ) -> Arc<Services<B>> {
        let in_flight = InFlight::default();
        Services::budgeted(backend, metrics, server, options, stop, tracer, in_flight)
    }

    /// As [`traced`](Self::traced), but with this budget instead of one of the default size.
    pub fn budgeted(
        backend: Arc<B>,
        metrics: GrpcMetrics,
        server: Arc<ServerMetrics>,
        options: ServiceOptions,
        stop: CancellationToken,
        tracer: Option<Tracer>,
        in_flight: InFlight,
    ) -> Arc<Services<B>> {
        Arc::new(Services {
            local: in_flight.local_account(),
            in_flight,
            backend,
            options,
            metrics,
            server,
            interruptions: Interruptions::new(stop.clone()),
            stop,
            withdrawals: Mutex::default(),
            is_serving: watch::Sender::new(true),
            prefix_limits: OnceLock::new(),
            tracer,
        })
    }

    /// Ends the streams of a member that this trouble keeps behind. `None` takes new ones again.
    pub(crate) fn send_streams_away(&self, behind: Option<Trouble>) {
        self.interruptions.set_behind(behind);
    }

    /// Shows the member's state in the health service.
    pub(crate) fn set_health(&self, is_ready: bool, health: Health) {
        let is_serving = is_ready && health == Health::Well;
        let change = |shown: &mut bool| std::mem::replace(shown, is_serving) != is_serving;
        if self.is_serving.send_if_modified(change) && is_ready {
            let status = if is_serving { "SERVING" } else { "NOT_SERVING" };
            tracing::info!(service = "", status, "grpc service status changed");
        }
    }
}

/// One call: the services and the caller. Each service adds its methods in a module of its own.
pub struct Call<'a, B> {
    pub(super) services: &'a Arc<Services<B>>,
    pub(super) backend: &'a B,
    pub(super) caller: &'a Caller,
}

impl<'a, B: ServerBackend> Call<'a, B> {
    pub(super) fn new(services: &'a Arc<Services<B>>, caller: &'a Caller) -> Call<'a, B> {
        let backend = &*services.backend;
        Call {
            services,
            backend,
            caller,
        }
    }

    /// Proposes the caller's request and waits until it is applied here.
    ///
    /// # Errors
    /// As [`authorize`](Self::authorize) and [`ServerBackend::propose_as`].
    pub async fn propose(&self, request: Request) -> Result<Response> {
        let user = self.authorize(Operation::from(&request)).await?;
        Ok(self.try_propose_as(user, request).await?)
    }

    /// Starts the span of a step, if the call is recorded. Boxed, because the space for it would be part of every call.
    pub(super) fn step(&self, request: &impl Step) -> Option<Box<StepSpan>> {
        let span = self.caller.span()?;
        Some(Box::new(span.step(request)))
    }

    /// The header of a response at the current revision.
    pub fn current_header(&self) -> Option<ResponseHeader> {
        self.header_at(0)
    }

    /// The header of a response at `revision`; 0 means the current one.
    pub fn header_at(&self, revision: i64) -> Option<ResponseHeader> {
        let mut header = Some(ResponseHeader {
            revision,
            ..Default::default()
        });
        self.backend.fill(&mut header);
        header
    }
}
