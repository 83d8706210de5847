//! Who writes to the outputs of a log: the thread that logs, or a thread for each output.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use node_config::LogFormat;
use parking_lot::Mutex;

use super::{
    output::Output,
    queue::{Queue, WAITING_BYTES_MAX},
};

/// Longest wait for the last lines. A process whose output hangs must still end.
const FLUSH_MAX: Duration = Duration::from_secs(2);

/// Takes the lines of a log to its outputs.
pub(super) enum Writer {
    /// The thread that logs writes the line.
    Direct(Mutex<Vec<Output>>),
    /// Each output has its own queue, so one that hangs does not stop the others.
    Queued(Vec<Arc<Queue>>),
}

impl Writer {
    pub(super) fn direct(outputs: Vec<Output>) -> Writer {
        Writer::Direct(Mutex::new(outputs))
    }

    /// Writes or queues a line. It waits for a fatal one, because the process may abort next.
    pub(super) fn write(&self, line: &str, is_fatal: bool) {
        match self {
            Writer::Direct(outputs) => {
                for output in outputs.lock().iter_mut() {
                    // A failing log has no place to report the failure.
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
pub(super) fn queue(mut output: Output, format: LogFormat) -> std::io::Result<Arc<Queue>> {
    Queue::start(WAITING_BYTES_MAX, format, move |line| output.write(line))
}

/// Waits until the queued lines are written, for at most [`FLUSH_MAX`].
pub(super) fn flush(queues: &[Arc<Queue>]) {
    let deadline = Instant::now() + FLUSH_MAX;
    queues.iter().for_each(|queue| queue.flush(deadline));
}
