//! The log, in the format of etcd's zap logger, because test harnesses and log shippers parse it.
//!
//! Events come through `tracing`: the message becomes `msg`, and field names get dashes for underscores. A field `fatal
//! = true` sets the level `fatal`. Invariant: each line is written in one write.

mod announce;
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

use tracing_subscriber::{layer::SubscriberExt, registry};

pub use self::announce::{announce, note, report, warn_of_file};
pub use self::sampler::Sampler;
pub use self::trace::{TRACED_AFTER, trace};
use node_config::LogConfig;

use self::{layer::ZapLayer, output::Output, queue::Queue, writer::Writer};

/// The queues of this process's log, if it has any.
static QUEUES: OnceLock<Vec<Arc<Queue>>> = OnceLock::new();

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

/// Sets up the log of a command. Each line is written before the logging call returns, so it keeps its place in the
/// command's other output. A program that runs a member takes [`init_queued`].
pub fn init(config: &LogConfig) -> Result<(), InitError> {
    install(config, Writer::direct(Output::open_all(config)?))
}

/// Sets up the log of a server. Call [`flush`] before the process ends.
///
/// Each output gets a thread, for which up to 8 MiB of lines wait. Further lines are dropped; a metric counts them, and a
/// warning takes their place. Only a line of level `fatal` makes its caller wait, as [`flush`] does.
pub fn init_queued(config: &LogConfig) -> Result<(), InitError> {
    start_queued(config).map_err(|error| match error {
        QueuedError::Init(error) => error,
        // `InitError` is exhaustive.
        QueuedError::Thread(source) => InitError::Open {
            path: "the thread of the log".into(),
            source,
        },
    })
}

/// Why the log of a server cannot be set up.
#[doc(hidden)]
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueuedError {
    /// A cause that any log may have.
    #[error(transparent)]
    Init(#[from] InitError),
    /// The thread of an output cannot start.
    #[error("cannot start a thread for the log: {0}")]
    Thread(#[source] io::Error),
}

/// As [`init_queued`], with the true type of each cause.
#[doc(hidden)]
pub fn start_queued(config: &LogConfig) -> Result<(), QueuedError> {
    let outputs = Output::open_all(config)?.into_iter();
    let queues = outputs.map(|output| writer::queue(output, config.format));
    let queues: io::Result<Vec<_>> = queues.collect();
    let queues = queues.map_err(QueuedError::Thread)?;
    install(config, Writer::Queued(queues.clone()))?;
    Ok(QUEUES.set(queues).map_err(|_| InitError::Twice)?)
}

fn install(config: &LogConfig, writer: Writer) -> Result<(), InitError> {
    let subscriber = registry().with(ZapLayer::new(config, writer));
    tracing::subscriber::set_global_default(subscriber).map_err(|_| InitError::Twice)
}

/// Waits until the lines of [`init_queued`] are written, for at most two seconds.
pub fn flush() {
    if let Some(queues) = QUEUES.get() {
        writer::flush(queues);
    }
}

/// The bytes that wait for the outputs and the number of dropped lines, if the log has queues.
pub(crate) fn backlog() -> Option<(usize, u64)> {
    let queues = QUEUES.get()?;
    let bytes = queues.iter().map(|queue| queue.bytes()).sum();
    Some((bytes, queues.iter().map(|queue| queue.dropped()).sum()))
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
