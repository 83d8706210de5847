//! The server process lifecycle, for `main` and the simulator.

use futures_util::future::BoxFuture;
use node_config::Config;
use node_embed::{
    PeerNetwork,
    internal::{ExitReason, Failure, Running},
};

/// Runs the member, restarting it as needed, until `signal` resolves with a signal name or the member terminates
/// permanently.
///
/// `network` is called each time the peer port is opened. `companion` creates a task that runs concurrently with the
/// member, and is called again after each restart.
pub async fn run(
    config: Config,
    network: impl Fn() -> PeerNetwork,
    signal: impl Future<Output = &'static str>,
    companion: impl for<'r> Fn(&'r Running) -> BoxFuture<'r, ()>,
) -> Result<ExitReason, Failure> {
    let restore = node_tools::restore_for_server;
    node_embed::internal::run_process(config, network, signal, companion, restore).await
}
