//! The last stage of startup: serves the ports and spawns the member's background tasks. Nothing in it can fail.

use std::sync::Arc;

use node_api::client_urls::ClientUrls;
use node_console::Console;
use node_host::listen::ClientListener;
use node_member_core::state_machine::Followup;
use node_telemetry::{log::starting, metrics::Metrics};
use node_upkeep::{
    files, space,
    tasks::{self, ShutdownReason},
    watchers,
};
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http::tls::Tls;

use super::{
    PortZero, StartOptions, certificates,
    extensions::Extensions,
    ports::Ports,
    raft::Raft,
    running::{Running, StartupState, failure_or_removal, report_shutdown},
    settings,
};

pub(super) fn start(
    raft: Raft,
    metrics: Metrics,
    ports: Ports,
    extensions: Extensions,
    options: StartOptions,
) -> Running {
    let member = raft.member;
    let startup_state = raft.recovered.startup_state;
    if options.port_zero == PortZero::Replace && !ports.is_known_to_peers {
        // The first tick would be most of an embedded member's startup time, and no leader can reach it meanwhile.
        member.node.campaign_alone();
    }
    let stop = CancellationToken::new();
    let console = member.config.enable_console.then(|| {
        let tls = ports.client_tls.as_ref().map(|tls| tls.settings().clone());
        Console::new(member.clone(), metrics.clone(), tls)
    });
    let span_exporter = extensions.span_exporter;
    let services = settings::services(
        &member,
        &metrics.recorder(),
        stop.clone(),
        span_exporter.as_ref(),
        options.gate.clone(),
    );
    let clients = ClientUrls {
        console: console.as_ref().map(Console::router),
        services,
        member: member.clone(),
        metrics,
        shares: ports.connection_limits,
        tls: ports.client_tls,
        tasks: TaskTracker::new(),
        stop,
        // Listening for members of an older cluster delays the start, so do it only if they could connect.
        bootstrapped_alone: startup_state.bootstrapped_alone
            && !startup_state.has_unapplied_requests
            && ports.is_known_to_peers,
        ready: watch::Sender::new(false),
    };
    let running = Running {
        member,
        gate: options.gate,
        clients: Arc::new(clients),
        stop_peers: CancellationToken::new(),
        tasks: TaskTracker::new(),
        shutdown_reason: raft.recovered.shutdown_reason,
    };

    let console_endpoints = console.as_ref().map(Console::peer_endpoints);
    let endpoints =
        (options.mode).peer_endpoints(&running.member, &running.gate, console_endpoints);
    ports.raft_thread.serve(
        (&running.member, &ports.security),
        endpoints,
        ports.listeners.peers,
        &running.tasks,
        &running.stop_peers,
    );
    running.spawn_monitoring(console, ports.security.tls());
    running.spawn_maintenance();
    running.spawn_failure_detection(raft.followups, startup_state);
    running.clients.serve_metrics(ports.listeners.metrics);
    running.serve_clients(ports.listeners.clients, ports.listeners.client_http);
    if let Some(exporter) = span_exporter {
        tracing::info!("distributed tracing setup enabled");
        running
            .tasks
            .spawn(exporter.run(running.stop_peers.clone()));
    }
    #[cfg(feature = "backup")]
    if let Some(sender) = raft.backup_sender {
        super::backup::spawn(sender, &running);
    }
    starting::serving(&running.member.config, running.member.id());
    running
}

impl Running {
    /// Spawns the tasks that keep the metrics and the console up to date.
    fn spawn_monitoring(&self, console: Option<Console>, peer_tls: Option<&Tls>) {
        let clients = &self.clients;
        if let Some(console) = console {
            self.spawn_until_stopped(console.record());
        }
        self.tasks
            .spawn(clients.metrics.clone().upkeep(self.stop_peers.clone()));
        for (tls, prefix) in [(clients.tls.as_ref(), ""), (peer_tls, "peer-")] {
            if let Some(tls) = tls.cloned() {
                self.spawn_until_stopped(certificates::export_validity(
                    tls,
                    prefix,
                    clients.metrics.recorder(),
                ));
            }
        }
    }

    /// Spawns the tasks that expire leases, compact, reclaim space and measure the usage of prefixes.
    fn spawn_maintenance(&self) {
        let member = &self.member;
        let services = &self.clients.services;
        let recorder = self.clients.metrics.recorder();
        tasks::spawn(member, &self.tasks, &self.clients.stop);
        if let Some(limits) = &services.prefix_limits {
            self.spawn_until_stopped(limits.clone().measure(member.clone()));
        }
        self.spawn_until_stopped(space::run(member.clone(), recorder.clone()));
        if let Some(metrics) = &services.prefix_metrics {
            self.spawn_until_stopped(metrics.clone().measure(member.clone()));
        }
        self.spawn_until_stopped(services.clone().rotate_load());
    }

    /// Spawns the tasks that can terminate the member, and the one that reports its health to clients.
    fn spawn_failure_detection(
        &self,
        followups: mpsc::Receiver<Followup>,
        startup_state: StartupState,
    ) {
        let member = self.member.clone();
        let stop = self.clients.stop.clone();
        let watch_task = watchers::drive(member.clone(), stop.clone());
        self.spawn_critical(async { Some(ShutdownReason::Fatal(watch_task.await?.to_string())) });
        self.spawn_critical(tasks::follow_up(member.clone(), followups, stop.clone()));
        let gate = self.gate.clone();
        let ready = self.clients.ready.subscribe();
        self.spawn_critical(async move {
            let termination = failure_or_removal(&member, &gate, startup_state, ready);
            Some(match stop.run_until_cancelled(termination).await? {
                ShutdownReason::Fatal(reason) => {
                    ShutdownReason::Fatal(files::rescue(&member, reason).await)
                }
                removed => removed,
            })
        });
        self.spawn_until_stopped(self.clients.clone().show_health());
    }

    fn serve_clients(&self, listeners: Vec<ClientListener>, http_only: Vec<ClientListener>) {
        let server = self.clients.clone().serve_clients(listeners, http_only);
        let shutdown_reason = self.shutdown_reason.clone();
        self.clients.tasks.spawn(async move {
            if let Err(error) = server.await {
                report_shutdown(&shutdown_reason, ShutdownReason::Fatal(error.to_string()));
            }
        });
    }

    /// Spawns a task that is dropped when the member stops serving clients.
    fn spawn_until_stopped(&self, task: impl Future<Output: Send> + Send + 'static) {
        let stop = self.clients.stop.clone();
        self.tasks.spawn(stop.run_until_cancelled_owned(task));
    }

    /// Spawns a task whose result can terminate the member.
    fn spawn_critical(&self, task: impl Future<Output = Option<ShutdownReason>> + Send + 'static) {
        let shutdown_reason = self.shutdown_reason.clone();
        // With a members file, a removed member can rejoin without help.
        let can_rejoin = self.member.config.has_members_file();
        self.tasks.spawn(async move {
            if let Some(reason) = task.await {
                if reason == ShutdownReason::Removed
                    && !can_rejoin
                    && shutdown_reason.borrow().is_none()
                {
                    let error = "the member has been permanently removed from the cluster";
                    tracing::warn!(error, "server error");
                    // A forced start leaves no trace on the members that have joined it, so they report an ordinary removal.
                    tracing::warn!(
                        "data-dir used by this member must be removed; if the cluster has lost its quorum since this \
                         member last ran, move it to a safe place instead"
                    );
                }
                report_shutdown(&shutdown_reason, reason);
            }
        });
    }
}
