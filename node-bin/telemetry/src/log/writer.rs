//! Writes log lines to the outputs, either synchronously or through one thread per output.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use node_config::LogFormat;
use parking_lot::Mutex;

use super::{
    output::Output,
    queue::{MAX_QUEUED_BYTES, Queue},
};

/// Timeout for flushing. The process must be able to exit even if an output hangs.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Delivers log lines to the outputs.
pub(super) enum Writer {
    /// Lines are written synchronously by the thread that logs them.
    Direct(Mutex<Vec<Output>>),
    /// Each output has its own queue, so one that hangs does not stop the others.
    Queued(Vec<Arc<Queue>>),
}

impl Writer {
    pub(super) fn direct(outputs: Vec<Output>) -> Writer {
        Writer::Direct(Mutex::new(outputs))
    }

    /// Writes or queues a line. Fatal lines are flushed, because the process may abort next.
    pub(super) fn write(&self, line: &str, is_fatal: bool) {
        match self {
            Writer::Direct(outputs) => {
                for output in outputs.lock().iter_mut() {
                    // There is nowhere to report a logging failure.
                    let _ = output.write(line.as_bytes());
                }
            }
            Writer::Queued(queues) => {
                queues.iter().for_each(|queue| queue.push(line, is_fatal));
                if is_fatal {
                    flush(queues);
                }
            }
        }
    }
}

/// Starts the thread of an output.
pub(super) fn start_queue(mut output: Output, format: LogFormat) -> std::io::Result<Arc<Queue>> {
    Queue::start(MAX_QUEUED_BYTES, format, move |line| output.write(line))
}

/// Waits until the queued lines are written, for at most [`FLUSH_TIMEOUT`].
pub(super) fn flush(queues: &[Arc<Queue>]) {
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    queues.iter().for_each(|queue| queue.flush(deadline));
}
