//! Runs the command-line tools of the server's program.

use std::process::Command;

use crate::member::{MemberProcess, Ports, program, url};

/// Runs a tool. Returns its stdout if it succeeds, and its stderr if it fails.
pub(crate) fn try_output(tool: &mut Command) -> Result<String, String> {
    let output = tool.output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    Ok(String::from_utf8(output.stdout).unwrap())
}

/// Runs a tool that must succeed, and returns its output.
pub(crate) fn output(tool: &mut Command) -> String {
    try_output(tool).unwrap_or_else(|errors| panic!("{tool:?}: {errors}"))
}

/// The output of the tool with these arguments. It must succeed.
pub(crate) fn output_of(arguments: &[&str]) -> String {
    output(program("").args(arguments))
}

/// Runs a tool that must fail, and returns its error.
pub(crate) fn error_of(arguments: &[&str]) -> String {
    let output = program("").args(arguments).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{arguments:?}");
    let errors = String::from_utf8(output.stderr).unwrap();
    let last = errors.lines().last().unwrap();
    last.strip_prefix("Error: ").unwrap().into()
}

/// Our `etcdctl` for this member, with the words of a line.
pub(crate) fn etcdctl(ports: Ports, line: &str) -> Command {
    program(&format!("etcdctl --endpoints {} {line}", url(ports.client)))
}

impl MemberProcess {
    /// The output of [`etcdctl`]. It must succeed.
    pub(crate) fn etcdctl(&self, line: &str) -> String {
        output(&mut etcdctl(self.ports, line))
    }
}
