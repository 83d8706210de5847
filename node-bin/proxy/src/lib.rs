//! The proxies of `node-bin`: `gateway start` and `grpc-proxy start`, which run between clients and a cluster.

#![forbid(unsafe_code)]

mod error;
mod flags;
mod gateway;
mod grpc;

use std::{io, process};

use clap::Subcommand;
use node_host::{open_files, systemd};
use tokio::{
    runtime::Builder,
    signal::unix::{SignalKind, signal},
};

pub use self::error::ProxyError;
use self::{gateway::Gateway, grpc::GrpcProxy};

/// The proxy commands.
#[derive(Subcommand)]
pub enum Proxy {
    /// Forwards TCP connections to a cluster
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Forwards gRPC requests to a cluster
    #[command(subcommand)]
    GrpcProxy(GrpcProxyCommand),
}

/// The commands of `gateway`.
#[derive(Subcommand)]
pub enum GatewayCommand {
    /// Starts a TCP proxy that forwards connections to the members of a cluster
    Start(Gateway),
}

/// The commands of `grpc-proxy`.
#[derive(Subcommand)]
pub enum GrpcProxyCommand {
    /// Starts a gRPC proxy that forwards requests to a cluster and exposes its metrics and health
    Start(Box<GrpcProxy>),
}

impl Proxy {
    /// Runs the proxy until a signal terminates the process.
    pub fn run(self) -> Result<(), ProxyError> {
        match self {
            Proxy::Gateway(GatewayCommand::Start(gateway)) => serve(gateway.serve()),
            Proxy::GrpcProxy(GrpcProxyCommand::Start(proxy)) => serve(proxy.serve()),
        }
    }
}

/// Runs a proxy until it fails. On a signal, the process exits immediately with the status that a shell reports for
/// that signal.
fn serve(proxy: impl Future<Output = Result<(), ProxyError>>) -> Result<(), ProxyError> {
    open_files::raise_limit();
    let start_error = |error: io::Error| ProxyError::Start(error.to_string());
    let mut builder = Builder::new_multi_thread();
    // tokio reads this variable itself.
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        builder.worker_threads(node_host::threads::cores());
    }
    let runtime = builder.enable_all().build().map_err(start_error)?;
    runtime.spawn(node_admission::offload::keep_blocking_thread(
        runtime.handle().clone(),
    ));
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate()).map_err(start_error)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(start_error)?;
        let received_signal = tokio::select! {
            result = proxy => return result,
            _ = terminate.recv() => SignalKind::terminate(),
            _ = interrupt.recv() => SignalKind::interrupt(),
        };
        node_telemetry::log::flush();
        process::exit(128 + received_signal.as_raw_value())
    })
}

/// Notifies systemd that the proxy is ready to serve clients.
fn notify_ready() {
    if let Err(error) = systemd::notify("READY=1") {
        tracing::error!(%error, "failed to notify systemd for readiness");
    }
}
