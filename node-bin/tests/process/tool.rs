//! Runs the command-line tools of the node-bin binary.

use std::process::Command;

use crate::member::{MemberProcess, Ports, node_bin_command, url};

/// Runs a tool. Returns its stdout if it succeeds, and its stderr if it fails.
pub(crate) fn try_output(command: &mut Command) -> Result<String, String> {
    let output = command.output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    Ok(String::from_utf8(output.stdout).unwrap())
}

/// Runs a tool that must succeed, and returns its output.
pub(crate) fn output(command: &mut Command) -> String {
    try_output(command).unwrap_or_else(|stderr| panic!("{command:?}: {stderr}"))
}

/// The output of the tool with these arguments. It must succeed.
pub(crate) fn tool_output(arguments: &[&str]) -> String {
    output(node_bin_command("").args(arguments))
}

/// Runs a tool that must fail, and returns its error.
pub(crate) fn tool_error(arguments: &[&str]) -> String {
    let output = node_bin_command("").args(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}");
    let stderr = String::from_utf8(output.stderr).unwrap();
    let last = stderr.lines().last().unwrap();
    last.strip_prefix("Error: ").unwrap().into()
}

/// A command that runs node-bin's `etcdctl` against this member, with the arguments in `line`.
pub(crate) fn etcdctl(ports: Ports, line: &str) -> Command {
    node_bin_command(&format!("etcdctl --endpoints {} {line}", url(ports.client)))
}

impl MemberProcess {
    /// The output of [`etcdctl`]. It must succeed.
    pub(crate) fn etcdctl(&self, line: &str) -> String {
        output(&mut etcdctl(self.ports, line))
    }
}
