//! This program also runs as `etcdctl`, as `etcdutl` and as the two proxies. This module selects them.

use std::{ffi::OsString, process::ExitCode};

/// Runs a tool if the arguments name one. Returns `None` if a member should start instead. `args` starts with the
/// program name.
pub fn run(args: &[OsString]) -> Option<ExitCode> {
    node_tools::run(args, node_proxy::Proxy::run)
}
