//! Runs the child process for `lock` or `watch`.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, process::Stdio};

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use super::Failure;

/// Runs a program to completion with these environment variables, sending it SIGTERM when `stop` resolves. If the
/// program fails, the failure carries its exit status.
pub(super) async fn run<const N: usize>(
    words: &[Bytes],
    variables: [(&'static str, String); N],
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut words = words.iter().map(|word| OsStr::from_bytes(word));
    let mut program = Command::new(words.next().unwrap_or_default());
    program.args(words).envs(variables).stdin(Stdio::null());
    let failed = |error: std::io::Error| Failure::new(1, error.to_string());
    let mut child = program.spawn().map_err(failed)?;
    let status = tokio::select! {
        biased;
        status = child.wait() => status,
        () = stop => {
            // The PID cannot be reused until the child has been reaped.
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
                let _ = kill_process(pid, Signal::TERM);
            }
            child.wait().await
        }
    };
    let status = status.map_err(failed)?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(code as u8, format!("exit status {code}"))),
        None => Err(Failure::new(u8::MAX, status.to_string())),
    }
}
