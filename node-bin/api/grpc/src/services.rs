//! State shared by all of a member's gRPC services.

use std::{sync::Arc, time::Duration};

use kvstore::{Operation, Request, Response, pb::etcdserverpb::ResponseHeader, quota::Quota};
use node_admission::in_flight::{Account, InFlight};
use node_config::version::Version;
use node_member_core::{
    backend::ServerBackend, prefix_limits::PrefixLimits, prefix_metrics::PrefixMetrics,
    readiness::ReadinessGate,
};
use node_telemetry::{
    metrics::ServerMetrics,
    traces::{Step, StepSpan, Tracer},
};
use parking_lot::Mutex;
use raft_node::{Fault, Health};
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    client_context::ClientContext, error::Result, interruption::Interruptions,
    metrics::GrpcMetrics, record::SlowThresholds,
};
use crate::load::LoadMeter;

/// Settings for the gRPC services.
#[derive(Clone, Copy, Debug)]
pub struct ServiceOptions {
    /// Maximum size of a request message, in bytes. Larger watch responses are also fragmented at this size, if the
    /// client accepts fragments.
    pub receive_max: usize,
    /// The thresholds above which a unary RPC is logged as slow.
    pub slow: SlowThresholds,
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

/// What limits and observes the requests. By default, only a budget of the default size does.
#[derive(Default)]
pub struct Controls {
    /// The memory budget for requests and responses.
    pub in_flight: InFlight,
    /// Holds back requests until the member is ready for them.
    pub gate: Arc<ReadinessGate>,
    /// The quotas of `--quota-prefix`.
    pub prefix_limits: Option<Arc<PrefixLimits>>,
    /// The metrics of `--metrics-prefix`.
    pub prefix_metrics: Option<Arc<PrefixMetrics>>,
    /// The tracer, if `--enable-distributed-tracing` is set.
    pub tracer: Option<Tracer>,
}

/// A member's gRPC services, shared by all its listeners.
pub struct Services<B> {
    /// The member that executes the requests.
    pub backend: Arc<B>,
    /// The settings.
    pub options: ServiceOptions,
    pub(super) metrics: GrpcMetrics,
    pub(super) server_metrics: Arc<ServerMetrics>,
    /// When canceled, terminates all streams and waiting RPCs.
    pub stop: CancellationToken,
    pub(super) interruptions: Arc<Interruptions>,
    /// The in-flight budget, shared by all listeners.
    pub in_flight: InFlight,
    /// The budget account for in-process requests.
    pub(super) local_account: Account,
    /// Background work that outlives a canceled RPC: pending proposals, and the deletion of lock and election keys.
    pub(super) cleanup_tasks: Mutex<JoinSet<()>>,
    /// The status that the health service reports.
    pub is_serving: watch::Sender<bool>,
    /// The quotas of `--quota-prefix`.
    pub prefix_limits: Option<Arc<PrefixLimits>>,
    /// The metrics of `--metrics-prefix`.
    pub prefix_metrics: Option<Arc<PrefixMetrics>>,
    /// Holds back requests until the member is ready for them.
    pub gate: Arc<ReadinessGate>,
    pub(super) load: LoadMeter,
    /// Held while a load report is built. Reports bypass admission control, so this bounds their memory and CPU usage.
    pub(super) load_reports: Arc<tokio::sync::Mutex<()>>,
    /// The tracer, if `--enable-distributed-tracing` is set.
    pub(super) tracer: Option<Tracer>,
}

impl<B: ServerBackend> Services<B> {
    /// Creates the services. Streaming RPCs are terminated when `stop` is canceled.
    pub fn new(
        backend: Arc<B>,
        metrics: GrpcMetrics,
        server_metrics: Arc<ServerMetrics>,
        options: ServiceOptions,
        stop: CancellationToken,
        controls: Controls,
    ) -> Arc<Services<B>> {
        let Controls {
            in_flight,
            gate,
            prefix_limits,
            prefix_metrics,
            tracer,
        } = controls;
        backend
            .watch_hub()
            .stream_revisions_above(crate::watch::MAX_IN_MEMORY_REVISION_BYTES);
        Arc::new(Services {
            local_account: in_flight.local_account(),
            in_flight,
            backend,
            options,
            metrics,
            server_metrics,
            interruptions: Interruptions::new(stop.clone()),
            stop,
            cleanup_tasks: Mutex::default(),
            is_serving: watch::Sender::new(true),
            prefix_limits,
            gate,
            prefix_metrics,
            load: LoadMeter::new(Instant::now()),
            load_reports: Arc::default(),
            tracer,
        })
    }

    /// Closes client streams when the member cannot keep up with the cluster. `fault` is the cause. Pass `None` to
    /// accept new streams again.
    pub fn close_streams_while_behind(&self, fault: Option<Fault>) {
        self.interruptions.set_behind(fault);
    }

    /// Updates the status that the health service reports.
    pub fn set_health(&self, is_ready: bool, health: Health) {
        let is_serving = is_ready && health == Health::Well;
        let update = |current: &mut bool| std::mem::replace(current, is_serving) != is_serving;
        if self.is_serving.send_if_modified(update) && is_ready {
            let status = if is_serving { "SERVING" } else { "NOT_SERVING" };
            tracing::info!(service = "", status, "grpc service status changed");
        }
    }
}

/// The context of one RPC handler: the shared services and the client. Each service implements its methods on this type
/// in its own module.
pub struct Rpc<'a, B> {
    pub(super) services: &'a Arc<Services<B>>,
    pub(super) backend: &'a B,
    pub(super) client: &'a ClientContext,
    /// See [`established`](Self::established).
    pub(super) is_established: bool,
}

impl<'a, B: ServerBackend> Rpc<'a, B> {
    pub(super) fn new(services: &'a Arc<Services<B>>, client: &'a ClientContext) -> Rpc<'a, B> {
        let backend = &*services.backend;
        Rpc {
            services,
            backend,
            client,
            is_established: false,
        }
    }

    /// Returns the handle for the later steps of a long RPC whose client has been identified. As for a watcher, those
    /// steps depend on the user's current permissions, but not on a token that may have become old.
    pub(super) fn established(&self) -> Rpc<'a, B> {
        Rpc {
            is_established: true,
            ..*self
        }
    }

    /// Proposes the client's request and waits until this member has applied it.
    ///
    /// # Errors
    /// Same as [`authorize`](Self::authorize) and [`ServerBackend::propose_as`].
    pub async fn propose(&self, request: Request) -> Result<Response> {
        let user = self.authorize(Operation::from(&request)).await?;
        self.propose_as(user, request).await
    }

    /// Starts a child span if the RPC is being traced. It is boxed so that it does not inflate the future of every RPC.
    pub(super) fn start_step_span(&self, request: &impl Step) -> Option<Box<StepSpan>> {
        let span = self.client.span()?;
        Some(Box::new(span.step(request)))
    }

    /// Builds a response header for the current revision.
    pub fn current_header(&self) -> Option<ResponseHeader> {
        self.header_at(0)
    }

    /// Builds a response header for `revision`, or for the current revision if that is 0.
    pub fn header_at(&self, revision: i64) -> Option<ResponseHeader> {
        let mut header = Some(ResponseHeader {
            revision,
            ..Default::default()
        });
        self.backend.fill(&mut header);
        header
    }
}
