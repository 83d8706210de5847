//! Skips a test that cannot run on this machine. The test harness has no such result, and shows `ok`.

use std::{
    io::{self, Write},
    thread,
};

/// Says that the current test is skipped; `cargo xtask test` then does not count it as passed. Panics in CI.
pub fn skip(reason: &str) {
    assert!(
        !crate::workspace::in_ci(),
        "this test must run in CI: {reason}"
    );
    let test = thread::current();
    let line = format!("\nskipped: {}: {reason}\n", test.name().unwrap_or_default());
    // The harness hides what `eprintln!` prints in a test that does not fail.
    io::stderr().write_all(line.as_bytes()).unwrap();
}
