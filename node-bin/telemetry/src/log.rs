//! The log, in the format of etcd's zap logger, because test harnesses and log shippers parse it.
//!
//! Events come through `tracing`: the message becomes `msg`, and field names get dashes for underscores. A field `fatal
//! = true` sets the level `fatal`. Invariant: each line is written in one write, before the logging call returns.

mod announce;
mod layer;
mod line;
mod output;
pub mod starting;
mod trace;

use std::{io, panic};

use tracing_subscriber::{layer::SubscriberExt, registry};

pub use self::announce::{announce, report};
pub use self::trace::{TRACED_AFTER, trace};
use node_config::LogConfig;

use self::{layer::ZapLayer, output::Outputs};

/// Why the log cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A log file cannot be opened.
    #[error("couldn't open sink {path:?}: {source}")]
    Open {
        /// The file.
        path: std::path::PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// This process already has a log.
    #[error("the log of this process is already set up")]
    Twice,
}

/// Sets up the log of this process.
pub fn init(config: &LogConfig) -> Result<(), InitError> {
    let layer = ZapLayer::new(config, Outputs::open(config)?);
    tracing::subscriber::set_global_default(registry().with(layer)).map_err(|_| InitError::Twice)
}

/// Sets up the default log: JSON lines of level info and above on standard error.
pub fn init_default() -> Result<(), InitError> {
    init(&LogConfig::default())
}

/// Logs panics with level fatal. The caller that joins the thread decides whether the process continues.
pub fn log_panics() {
    panic::set_hook(Box::new(|panic| {
        let message = panic.payload_as_str().unwrap_or("unknown panic value");
        let location = panic
            .location()
            .map(ToString::to_string)
            .unwrap_or_default();
        let thread = std::thread::current();
        let thread = thread.name().unwrap_or("unnamed");
        tracing::error!(
            fatal = true,
            error = message,
            location,
            thread,
            "a thread panicked"
        );
    }));
}
