//! The server process lifecycle, for `main` and the simulator.

#[doc(hidden)]
pub use crate::compat::End;
use futures_util::future::BoxFuture;
use node_config::Config;
pub use node_embed::internal::{ExitReason, Failure};
use node_embed::{PeerNetwork, internal::Running};

/// Runs the member, restarting it as needed, until `signal` resolves with a signal name or the member terminates
/// permanently.
///
/// `network` is called each time the peer port is opened. `companion` creates a task that runs concurrently with the
/// member, and is called again after each restart.
pub async fn live(
    config: Config,
    network: impl Fn() -> PeerNetwork,
    signal: impl Future<Output = &'static str>,
    companion: impl for<'r> Fn(&'r Running) -> BoxFuture<'r, ()>,
) -> Result<ExitReason, Failure> {
    let restore = node_tools::restore_for_server;
    node_embed::internal::run_process(config, network, signal, companion, restore).await
}
