//! Logging in the format of etcd's zap logger, which test harnesses and log shippers parse.
//!
//! Events are emitted through `tracing`. The message becomes `msg`, underscores in field names become dashes, and the
//! field `fatal = true` sets the level to `fatal`.
//!
//! Invariant: each line is emitted in a single write.

mod config_notes;
mod layer;
mod line;
mod output;
mod queue;
mod sampler;
pub mod starting;
mod trace;
mod writer;

use std::{
    io, panic,
    sync::{Arc, OnceLock},
};

use go_fmt::quoted_path;
use tracing_subscriber::{layer::SubscriberExt, registry};

pub use self::config_notes::{announce, log_note, report, warn_about_config_file};
pub use self::layer::mark_exiting;
pub use self::sampler::Sampler;
pub use self::trace::{TRACED_AFTER, trace};
use node_config::LogConfig;

use self::{layer::ZapLayer, output::Output, queue::Queue, writer::Writer};

/// The queues of this process's log, if it has any.
static QUEUES: OnceLock<Vec<Arc<Queue>>> = OnceLock::new();

/// An error from initialising logging.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// A log file cannot be opened.
    #[error("couldn't open sink {}: {source}", quoted_path(.path))]
    Open {
        /// The file.
        path: std::path::PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Logging is already initialised in this process.
    #[error("logging is already initialized in this process")]
    Twice,
    /// An output's writer thread could not be spawned.
    #[error("cannot start the logging thread: {0}")]
    Thread(#[source] io::Error),
}

/// Initialises synchronous logging for a command-line tool. Each line is written before the logging call returns, so it
/// stays in order with the tool's other output. Programs that run a member should use [`init_queued`].
pub fn init(config: &LogConfig) -> Result<(), InitError> {
    install(config, Writer::direct(Output::open_all(config)?))
}

/// Initialises non-blocking logging for a server. Call [`flush`] before the process exits.
///
/// Each output has its own thread and a queue of up to 8 MiB. When the queue is full, lines are dropped, counted in a
/// metric, and replaced by a warning. Only a `fatal` line blocks the caller, in the same way as [`flush`].
pub fn init_queued(config: &LogConfig) -> Result<(), InitError> {
    let outputs = Output::open_all(config)?.into_iter();
    let queues = outputs.map(|output| writer::start_queue(output, config.format));
    let queues: io::Result<Vec<_>> = queues.collect();
    let queues = queues.map_err(InitError::Thread)?;
    install(config, Writer::Queued(queues.clone()))?;
    QUEUES.set(queues).map_err(|_| InitError::Twice)
}

fn install(config: &LogConfig, writer: Writer) -> Result<(), InitError> {
    let subscriber = registry().with(ZapLayer::new(config, writer));
    tracing::subscriber::set_global_default(subscriber).map_err(|_| InitError::Twice)
}

/// Waits up to two seconds for the lines queued since [`init_queued`] to be written.
pub fn flush() {
    if let Some(queues) = QUEUES.get() {
        writer::flush(queues);
    }
}

/// Returns the number of queued bytes and of dropped lines, if logging is queued.
pub(crate) fn backlog() -> Option<(usize, u64)> {
    let queues = QUEUES.get()?;
    let bytes = queues.iter().map(|queue| queue.bytes()).sum();
    Some((bytes, queues.iter().map(|queue| queue.dropped()).sum()))
}

/// Sets up the default log: JSON lines of level info and above on standard error.
pub fn init_default() -> Result<(), InitError> {
    init(&LogConfig::default())
}

/// Logs panics at level `fatal`. This does not terminate the process; the code that joins the panicked thread decides
/// whether to exit.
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
