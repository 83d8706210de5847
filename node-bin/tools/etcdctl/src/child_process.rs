//! Runs the child process for `lock` or `watch`.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, process::Stdio};

use bytes::Bytes;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use super::Failure;

/// Runs a program to completion with these environment variables, sending it SIGTERM when `stop` resolves. If the
/// program fails, the failure carries its exit status.
pub(super) async fn run<const N: usize>(
    argv: &[Bytes],
    variables: [(&'static str, String); N],
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let mut argv = argv.iter().map(|arg| OsStr::from_bytes(arg));
    let mut command = Command::new(argv.next().unwrap_or_default());
    command.args(argv).envs(variables).stdin(Stdio::null());
    let to_failure = |error: std::io::Error| Failure::new(1, error.to_string());
    let mut child = command.spawn().map_err(to_failure)?;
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
    let status = status.map_err(to_failure)?;
    match status.code() {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::new(code as u8, format!("exit status {code}"))),
        None => Err(Failure::new(u8::MAX, status.to_string())),
    }
}
