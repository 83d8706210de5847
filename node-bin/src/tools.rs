//! Dispatches to the other programs in this binary: `etcdctl`, `etcdutl` and the two proxies.

use std::{ffi::OsString, process::ExitCode};

/// Runs a tool if the arguments name one. Returns `None` if a member should start instead. `args` starts with the
/// program name.
pub fn run(args: &[OsString]) -> Option<ExitCode> {
    node_tools::run(args, node_proxy::Proxy::run)
}
