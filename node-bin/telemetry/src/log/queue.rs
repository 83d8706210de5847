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
pub(super) const WAITING_BYTES_MAX: usize = 8 << 20;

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
    waiting: Batch,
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
    refused: u64,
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
        let own = Arc::clone(&queue);
        let builder = thread::Builder::new().name("log".into());
        builder.spawn(move || own.run(format, write))?;
        Ok(queue)
    }

    /// Queues a line, or drops it if the queue is full. Fatal lines may exceed the normal capacity, because they
    /// explain why the process is exiting.
    pub(super) fn push(&self, line: &str, is_fatal: bool) {
        let reserve = if is_fatal { self.bytes_max / 8 } else { 0 };
        let line = Box::<str>::from(line);
        let mut state = self.state.lock();
        if state.waiting.bytes >= self.bytes_max + reserve {
            state.waiting.refused += 1;
            state.dropped += 1;
            return;
        }
        state.accepted += 1;
        state.waiting.bytes += line.len();
        state.waiting.lines.push(line);
        drop(state);
        self.filled.notify_one();
    }

    /// Waits until all lines queued so far are written. Returns immediately if the output is still stuck after an
    /// earlier timeout.
    pub(super) fn flush(&self, deadline: Instant) {
        let mut state = self.state.lock();
        let accepted = state.accepted;
        while state.finished < accepted && !state.is_stuck {
            let waited = self.written.wait_until(&mut state, deadline);
            state.is_stuck |= waited.timed_out() && state.finished < accepted;
        }
    }

    /// Size of the lines in memory.
    pub(super) fn bytes(&self) -> usize {
        let state = self.state.lock();
        state.waiting.bytes + state.writing_bytes
    }

    /// Returns the number of lines dropped because the queue was full or the write failed.
    pub(super) fn dropped(&self) -> u64 {
        self.state.lock().dropped
    }

    fn run(&self, format: LogFormat, mut write: impl FnMut(&[u8]) -> io::Result<()>) {
        // Dropped lines that have not been reported in a warning yet.
        let mut untold = 0;
        // A failed write may have left a partial line.
        let mut is_torn = false;
        let mut write = |line: &[u8]| {
            let written = match is_torn {
                true => write(&[b"\n", line].concat()),
                false => write(line),
            };
            is_torn = written.is_err();
            written
        };
        loop {
            let Batch { lines, refused, .. } = self.take();
            let count = lines.len() as u64;
            let mut failed = 0;
            for line in lines {
                tell(&mut untold, format, &mut write);
                if write(line.as_bytes()).is_err() {
                    failed += 1;
                    untold += 1;
                }
            }
            untold += refused;
            tell(&mut untold, format, &mut write);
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
        let is_empty = |state: &mut State| state.waiting.lines.is_empty();
        self.filled.wait_while(&mut state, is_empty);
        state.writing_bytes = state.waiting.bytes;
        mem::take(&mut state.waiting)
    }
}

/// Writes the warning about dropped lines, if there are any.
fn tell(untold: &mut u64, format: LogFormat, write: &mut impl FnMut(&[u8]) -> io::Result<()>) {
    if *untold > 0 && write(LogLine::dropped(*untold).encode(format).as_bytes()).is_ok() {
        *untold = 0;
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

    fn far() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    /// A queue whose output shows each line to the test, and then waits for the result of the write.
    struct Scripted {
        queue: Arc<Queue>,
        lines: Receiver<String>,
        results: Sender<io::Result<()>>,
    }

    impl Scripted {
        fn new(bytes_max: usize) -> Scripted {
            let (show, lines) = mpsc::channel();
            let (results, result) = mpsc::channel();
            let write = move |line: &[u8]| {
                show.send(String::from_utf8(line.into()).unwrap()).unwrap();
                result.recv().unwrap_or(Ok(()))
            };
            Scripted {
                queue: Queue::start(bytes_max, LogFormat::Json, write).unwrap(),
                lines,
                results,
            }
        }

        /// The line that the output hangs at. A warning is shown as the number in it.
        fn next(&self) -> String {
            let line = self.lines.recv_timeout(Duration::from_secs(30)).unwrap();
            match serde_json::from_str::<Value>(&line) {
                Ok(warning) => format!("{} dropped", warning["dropped-lines"]),
                Err(_) => line,
            }
        }

        fn answer(&self, line: &str, result: io::Result<()>) {
            assert_eq!(self.next(), line);
            self.results.send(result).unwrap();
        }
    }

    #[test]
    fn lines_beyond_the_limit_are_counted_and_told_in_their_place() {
        let output = Scripted::new(8);
        output.queue.push("hangs", false);
        assert_eq!(output.next(), "hangs");
        for line in ["four", "more", "lost", "x"] {
            output.queue.push(line, false);
        }
        assert_eq!((output.queue.bytes(), output.queue.dropped()), (13, 2));

        output.results.send(Ok(())).unwrap();
        output.answer("four", Ok(()));
        output.queue.push("later", false);
        for line in ["more", "2 dropped", "later"] {
            output.answer(line, Ok(()));
        }
        output.queue.flush(far());
        assert_eq!((output.queue.bytes(), output.queue.dropped()), (0, 2));
    }

    #[test]
    fn lines_that_the_output_refuses_are_told_when_it_works_again() {
        let output = Scripted::new(100);
        let full = || Err(io::ErrorKind::StorageFull.into());
        output.queue.push("lost", false);
        output.answer("lost", full());
        output.answer("1 dropped", full());
        output.queue.push("kept", false);
        let warning = output.lines.recv().unwrap();
        assert!(warning.starts_with("\n{") && warning.contains(r#""dropped-lines":1"#));
        output.results.send(Ok(())).unwrap();
        output.answer("kept", Ok(()));
        output.queue.flush(far());
        assert_eq!(output.queue.dropped(), 1);
    }

    #[test]
    fn a_fatal_line_finds_room_in_a_full_queue() {
        let output = Scripted::new(8);
        output.queue.push("hangs", false);
        assert_eq!(output.next(), "hangs");
        output.queue.push("fills it", false);
        output.queue.push("the end", true);
        output.queue.push("another end", true);
        output.results.send(Ok(())).unwrap();
        for line in ["fills it", "the end", "1 dropped"] {
            output.answer(line, Ok(()));
        }
    }

    #[test]
    fn an_output_that_hangs_is_waited_for_only_once() {
        let output = Scripted::new(100);
        output.queue.push("hangs", false);
        assert_eq!(output.next(), "hangs");
        output.queue.flush(Instant::now());
        output.queue.flush(far());

        output.queue.push("next", false);
        output.results.send(Ok(())).unwrap();
        output.answer("next", Ok(()));
        // The output has moved, so a flush waits again.
        output.queue.flush(far());
        assert_eq!(output.queue.bytes(), 0);
    }

    #[test]
    fn a_burst_of_several_threads_is_written_whole_and_in_order() {
        const LINES: usize = 5000;
        let written = Arc::new(Mutex::new(Vec::new()));
        let output = Arc::clone(&written);
        let write = move |line: &[u8]| {
            output.lock().push(String::from_utf8(line.into()).unwrap());
            Ok(())
        };
        let queue = &Queue::start(WAITING_BYTES_MAX, LogFormat::Json, write).unwrap();
        let lines = |name| (0..LINES).map(move |number| format!("{name}{number:300}"));
        let names = ['a', 'b', 'c', 'd'];
        thread::scope(|scope| {
            for name in names {
                scope.spawn(move || lines(name).for_each(|line| queue.push(&line, false)));
            }
        });
        queue.flush(far());
        let written = written.lock();
        for name in names {
            let own = written.iter().filter(|line| line.starts_with(name));
            assert!(own.cloned().eq(lines(name)), "{name}");
        }
    }
}
