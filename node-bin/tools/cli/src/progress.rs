//! Progress bars. They are visible only on a terminal, and never wider than it.

use std::{
    fs,
    io::{self, Write},
    path::Path,
    sync::mpsc,
    thread,
    time::Duration,
};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Interval at which the file size is polled and spinners advance.
const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Creates a progress bar for this many bytes.
pub fn bar(bytes: u64) -> ProgressBar {
    let line =
        "{wide_bar} {decimal_bytes} of {decimal_total_bytes}, {decimal_bytes_per_sec}, {eta} left";
    let style = ProgressStyle::with_template(line);
    ProgressBar::new(bytes).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Creates a progress bar that counts items. It is cleared when dropped.
pub fn counter(unit: &'static str, count: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{wide_bar} {pos} of {len} {msg}, {eta} left");
    ProgressBar::new(count)
        .with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
        .with_message(unit)
        .with_finish(ProgressFinish::AndClear)
}

/// Creates a spinner for work of unknown duration. It is cleared when dropped.
pub fn spinner(message: &'static str) -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_message(message);
    spinner.enable_steady_tick(TICK_INTERVAL);
    spinner.with_finish(ProgressFinish::AndClear)
}

/// Runs `work`, which writes `file`, and shows how much of `bytes` is written.
pub fn while_writing<T>(file: &Path, bytes: u64, work: impl FnOnce() -> T) -> T {
    let (done_tx, done_rx) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let bar = bar(bytes);
            while done_rx.recv_timeout(TICK_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                bar.set_position(fs::metadata(file).map_or(0, |file| file.len()));
            }
            bar.finish_and_clear();
        });
        // This is dropped even if `work` panics, so the progress bar always finishes.
        let _done = done_tx;
        work()
    })
}

/// Prints a line to standard error. A failure is ignored, so that the work continues even if the terminal is gone.
pub fn note(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Runs a step, and shows its name until it has finished. `work` reports its progress in bytes, out of an estimated
/// total of `bytes`.
pub fn step<T>(name: &str, bytes: u64, work: impl FnOnce(&mut dyn FnMut(u64)) -> T) -> T {
    let style = ProgressStyle::with_template("{wide_msg} {bar:20} {eta} left");
    let bar = bar(bytes).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
    bar.set_message(name.to_owned());
    let result = work(&mut |delta| bar.inc(delta));
    bar.finish_and_clear();
    result
}
