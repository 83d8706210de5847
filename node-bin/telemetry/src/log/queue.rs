//! The line queue and writer thread for one log output.
//!
//! Invariants:
//!
//! - [`Queue::push`] never waits for the output.
//! - Lines reach the output in order. Dropped lines are replaced by a warning that gives their number.

use std::{io, mem, sync::Arc, thread, time::Instant};

use node_config::LogFormat;
use parking_lot::{Condvar, Mutex};

use super::line::LogLine;

/// Queue capacity in bytes, which is about 30 000 lines. The writer thread may hold the same amount again in its
/// current batch.
pub(super) const MAX_QUEUED_BYTES: usize = 8 << 20;

/// The queue of lines for one log output. Its writer thread is never joined, because a write that hangs cannot be
/// interrupted.
pub(super) struct Queue {
    state: Mutex<State>,
    bytes_max: usize,
    /// Wakes the writer thread when lines are queued.
    filled: Condvar,
    /// Wakes the callers of `flush`.
    written: Condvar,
}

#[derive(Default)]
struct State {
    pending: Batch,
    /// Size of the batch that the thread is writing.
    writing_bytes: usize,
    /// Total numbers of lines queued, processed by the thread, and dropped.
    accepted: u64,
    finished: u64,
    dropped: u64,
    /// Whether a flush has timed out and the thread has not completed a batch since.
    is_stuck: bool,
}

#[derive(Default)]
struct Batch {
    lines: Vec<Box<str>>,
    bytes: usize,
    /// Number of lines dropped because the batch was full.
    overflowed: u64,
}

impl Queue {
    /// Spawns a thread that passes each line to `write`. `format` is used for the warning about dropped lines.
    pub(super) fn start(
        bytes_max: usize,
        format: LogFormat,
        write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Arc<Queue>> {
        let queue = Arc::new(Queue {
            state: Mutex::default(),
            bytes_max,
            filled: Condvar::new(),
            written: Condvar::new(),
        });
        let thread_queue = Arc::clone(&queue);
        let builder = thread::Builder::new().name("log".into());
        builder.spawn(move || thread_queue.run(format, write))?;
        Ok(queue)
    }

    /// Queues a line, or drops it if the queue is full. Fatal lines may exceed the normal capacity, because they
    /// explain why the process is exiting.
    pub(super) fn push(&self, line: &str, is_fatal: bool) {
        let reserve = if is_fatal { self.bytes_max / 8 } else { 0 };
        let line = Box::<str>::from(line);
        let mut state = self.state.lock();
        if state.pending.bytes >= self.bytes_max + reserve {
            state.pending.overflowed += 1;
            state.dropped += 1;
            return;
        }
        state.accepted += 1;
        state.pending.bytes += line.len();
        state.pending.lines.push(line);
        drop(state);
        self.filled.notify_one();
    }

    /// Waits until all lines queued so far are written. Returns immediately if the output is still stuck after an
    /// earlier timeout.
    pub(super) fn flush(&self, deadline: Instant) {
        let mut state = self.state.lock();
        let accepted = state.accepted;
        while state.finished < accepted && !state.is_stuck {
            let wait_result = self.written.wait_until(&mut state, deadline);
            state.is_stuck |= wait_result.timed_out() && state.finished < accepted;
        }
    }

    /// Size of the lines in memory.
    pub(super) fn bytes(&self) -> usize {
        let state = self.state.lock();
        state.pending.bytes + state.writing_bytes
    }

    /// Returns the number of lines dropped because the queue was full or the write failed.
    pub(super) fn dropped(&self) -> u64 {
        self.state.lock().dropped
    }

    fn run(&self, format: LogFormat, mut write: impl FnMut(&[u8]) -> io::Result<()>) {
        // Dropped lines that have not been reported in a warning yet.
        let mut unreported = 0;
        // A failed write may have left a partial line.
        let mut is_torn = false;
        let mut write = |line: &[u8]| {
            let result = if is_torn {
                write(&[b"\n", line].concat())
            } else {
                write(line)
            };
            is_torn = result.is_err();
            result
        };
        loop {
            let Batch {
                lines, overflowed, ..
            } = self.take();
            let count = lines.len() as u64;
            let mut failed = 0;
            for line in lines {
                report_dropped(&mut unreported, format, &mut write);
                if write(line.as_bytes()).is_err() {
                    failed += 1;
                    unreported += 1;
                }
            }
            unreported += overflowed;
            report_dropped(&mut unreported, format, &mut write);
            let mut state = self.state.lock();
            state.finished += count;
            state.dropped += failed;
            state.writing_bytes = 0;
            state.is_stuck = false;
            drop(state);
            self.written.notify_all();
        }
    }

    /// Waits for lines, and takes them all.
    fn take(&self) -> Batch {
        let mut state = self.state.lock();
        let is_empty = |state: &mut State| state.pending.lines.is_empty();
        self.filled.wait_while(&mut state, is_empty);
        state.writing_bytes = state.pending.bytes;
        mem::take(&mut state.pending)
    }
}

/// Writes the warning about dropped lines, if there are any.
fn report_dropped(
    unreported: &mut u64,
    format: LogFormat,
    write: &mut impl FnMut(&[u8]) -> io::Result<()>,
) {
    if *unreported > 0 && write(LogLine::dropped(*unreported).encode(format).as_bytes()).is_ok() {
        *unreported = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::mpsc::{self, Receiver, Sender},
        time::Duration,
    };

    use serde_json::Value;

    use super::*;

    fn distant_deadline() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    /// A queue whose output sends each line to the test, and then blocks until the test supplies the result of the
    /// write.
    struct ScriptedOutput {
        queue: Arc<Queue>,
        lines: Receiver<String>,
        results: Sender<io::Result<()>>,
    }

    impl ScriptedOutput {
        fn new(bytes_max: usize) -> ScriptedOutput {
            let (line_tx, lines) = mpsc::channel();
            let (results, result_rx) = mpsc::channel();
            let write = move |line: &[u8]| {
                line_tx
                    .send(String::from_utf8(line.into()).unwrap())
                    .unwrap();
                result_rx.recv().unwrap_or(Ok(()))
            };
            ScriptedOutput {
                queue: Queue::start(bytes_max, LogFormat::Json, write).unwrap(),
                lines,
                results,
            }
        }

        /// Returns the line that the output is blocked on. A dropped-lines warning is returned as "N dropped".
        fn next(&self) -> String {
            let line = self.lines.recv_timeout(Duration::from_secs(30)).unwrap();
            match serde_json::from_str::<Value>(&line) {
                Ok(warning) => format!("{} dropped", warning["dropped-lines"]),
                Err(_) => line,
            }
        }

        fn complete_write(&self, line: &str, result: io::Result<()>) {
            assert_eq!(self.next(), line);
            self.results.send(result).unwrap();
        }
    }

    #[test]
    fn overflowing_lines_are_counted_and_replaced_by_a_warning() {
        let output = ScriptedOutput::new(8);
        output.queue.push("hangs", false);
        assert_eq!(output.next(), "hangs");
        for line in ["four", "more", "lost", "x"] {
            output.queue.push(line, false);
        }
        assert_eq!((output.queue.bytes(), output.queue.dropped()), (13, 2));

        output.results.send(Ok(())).unwrap();
        output.complete_write("four", Ok(()));
        output.queue.push("later", false);
        for line in ["more", "2 dropped", "later"] {
            output.complete_write(line, Ok(()));
        }
        output.queue.flush(distant_deadline());
        assert_eq!((output.queue.bytes(), output.queue.dropped()), (0, 2));
    }

    #[test]
    fn failed_writes_are_reported_once_the_output_recovers() {
        let output = ScriptedOutput::new(100);
        let disk_full = || Err(io::ErrorKind::StorageFull.into());
        output.queue.push("lost", false);
        output.complete_write("lost", disk_full());
        output.complete_write("1 dropped", disk_full());
        output.queue.push("kept", false);
        let warning = output.lines.recv().unwrap();
        assert!(warning.starts_with("\n{") && warning.contains(r#""dropped-lines":1"#));
        output.results.send(Ok(())).unwrap();
        output.complete_write("kept", Ok(()));
        output.queue.flush(distant_deadline());
        assert_eq!(output.queue.dropped(), 1);
    }

    #[test]
    fn a_full_queue_still_accepts_a_fatal_line() {
        let output = ScriptedOutput::new(8);
        output.queue.push("hangs", false);
        assert_eq!(output.next(), "hangs");
        output.queue.push("fills it", false);
        output.queue.push("the end", true);
        output.queue.push("another end", true);
        output.results.send(Ok(())).unwrap();
        for line in ["fills it", "the end", "1 dropped"] {
            output.complete_write(line, Ok(()));
        }
    }

    #[test]
    fn an_output_that_hangs_is_waited_for_only_once() {
        let output = ScriptedOutput::new(100);
        output.queue.push("hangs", false);
        assert_eq!(output.next(), "hangs");
        output.queue.flush(Instant::now());
        output.queue.flush(distant_deadline());

        output.queue.push("next", false);
        output.results.send(Ok(())).unwrap();
        output.complete_write("next", Ok(()));
        // The output has made progress, so a flush waits again.
        output.queue.flush(distant_deadline());
        assert_eq!(output.queue.bytes(), 0);
    }

    #[test]
    fn a_burst_from_several_threads_is_written_completely_and_in_order() {
        const LINES: usize = 5000;
        let written = Arc::new(Mutex::new(Vec::new()));
        let output = Arc::clone(&written);
        let write = move |line: &[u8]| {
            output.lock().push(String::from_utf8(line.into()).unwrap());
            Ok(())
        };
        let queue = &Queue::start(MAX_QUEUED_BYTES, LogFormat::Json, write).unwrap();
        let lines = |name| (0..LINES).map(move |number| format!("{name}{number:300}"));
        let names = ['a', 'b', 'c', 'd'];
        thread::scope(|scope| {
            for name in names {
                scope.spawn(move || lines(name).for_each(|line| queue.push(&line, false)));
            }
        });
        queue.flush(distant_deadline());
        let written = written.lock();
        for name in names {
            let thread_lines = written.iter().filter(|line| line.starts_with(name));
            assert!(thread_lines.cloned().eq(lines(name)), "{name}");
        }
    }
}
