//! Runs etcd's `etcdctl` against a cluster, and records the commands and their output.

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{background::BackgroundProcess, process::eventually, workspace::parse_json};

/// How long to wait for a command to succeed and print the expected output.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A number with at least this many hexadecimal digits is the id of a member, a cluster or a lease.
const MIN_ID_DIGITS: usize = 14;
/// The prefix of every member's address.
const ADDRESS_PREFIX: &str = "127.0.0.1:";

/// A command and its output, without ids and addresses.
#[derive(Debug, PartialEq, Eq)]
pub struct Exchange {
    /// The arguments.
    pub command: String,
    /// Stdout and stderr.
    pub output: String,
}

/// An etcdctl that talks to one cluster.
pub struct Etcdctl {
    binary: PathBuf,
    /// URLs of the members.
    pub endpoints: Vec<String>,
    /// `name:password` of the user, if there is one.
    pub user: Option<&'static str>,
    /// Commands whose output must be the same for both clusters.
    pub exchanges: Vec<Exchange>,
    executed_commands: Vec<String>,
}

impl Etcdctl {
    /// Talks to the members with these URLs.
    pub fn new(binary: &Path, endpoints: Vec<String>) -> Etcdctl {
        Etcdctl {
            binary: binary.to_path_buf(),
            endpoints,
            user: None,
            exchanges: Vec::new(),
            executed_commands: Vec::new(),
        }
    }

    /// Runs a command that must print `expected`, with `<id>` in place of ids and `<address>` in place of addresses.
    /// Whitespace may differ, because some releases print two spaces between the fields of a message.
    pub fn expect(&mut self, command: &str, expected: &str) -> Result<()> {
        self.expect_with_input(command, "", expected)
    }

    /// [`Etcdctl::expect`] for a command that reads its stdin.
    pub fn expect_with_input(&mut self, command: &str, input: &str, expected: &str) -> Result<()> {
        let actual = normalize(&self.execute(command, input)?);
        self.record(command, &actual);
        ensure!(
            actual.split_whitespace().eq(expected.split_whitespace()),
            "`etcdctl {command}` prints {actual:?}, not {expected:?}"
        );
        Ok(())
    }

    /// Runs each `(command, expected output)` pair.
    pub fn expect_all(&mut self, commands: &[(&str, &str)]) -> Result<()> {
        commands
            .iter()
            .try_for_each(|(command, expected)| self.expect(command, expected))
    }

    /// Runs a command that must fail with an error that contains `reason`.
    pub fn expect_error(&mut self, command: &str, reason: &str) -> Result<()> {
        match self.execute(command, "") {
            Ok(output) => bail!("`etcdctl {command}` prints {output:?} and does not fail"),
            Err(error) if format!("{error:#}").contains(reason) => {
                self.record(command, &normalize(&format!("{error:#}")));
                Ok(())
            }
            Err(error) => bail!("{error:#}\nexpected was: {reason}"),
        }
    }

    /// Runs a command that must succeed. Its output is compared with that of the other cluster.
    pub fn run(&mut self, command: &str) -> Result<String> {
        let output = self.execute(command, "")?;
        self.record(command, &normalize(&output));
        Ok(output)
    }

    /// Retries a command until it succeeds and its output satisfies `predicate`.
    pub fn retry_until(
        &mut self,
        command: &str,
        predicate: impl Fn(&str) -> bool,
    ) -> Result<String> {
        eventually(RETRY_TIMEOUT, || match self.execute(command, "")? {
            output if predicate(&output) => Ok(output),
            output => bail!("`etcdctl {command}` prints {output:?}"),
        })
    }

    /// Runs a command and returns its stdout and stderr, without log lines. If it fails, the error contains them.
    pub fn execute(&mut self, command: &str, input: &str) -> Result<String> {
        let error_context = || format!("cannot run `etcdctl {command}`");
        let mut child = self
            .build_command(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(error_context)?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin
                .write_all(input.as_bytes())
                .with_context(error_context)?;
        }
        let process_output = child.wait_with_output().with_context(error_context)?;
        let mut output = String::from_utf8_lossy(&process_output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&process_output.stderr);
        output.extend(
            stderr
                .split_inclusive('\n')
                .filter(|line| !is_log_line(line)),
        );
        if process_output.status.success() {
            Ok(output)
        } else {
            bail!("`etcdctl {command}`: {}: {output}", process_output.status)
        }
    }

    /// Starts a command that runs until it is stopped. Its log is discarded.
    pub fn start(&mut self, command: &str) -> Result<BackgroundProcess> {
        BackgroundProcess::start(self.build_command(command).stderr(Stdio::null()))
    }

    /// The commands listed in the help text that were never run.
    pub fn untested_commands(&mut self) -> Result<Vec<String>> {
        let help = self.execute("help", "")?;
        let mut commands = parse_help_commands(&help);
        commands.retain(|command| {
            !self
                .executed_commands
                .iter()
                .any(|executed| executed.starts_with(command))
        });
        Ok(commands)
    }

    /// Whether this release has the command.
    pub fn has_command(&mut self, command: &str) -> Result<bool> {
        let help = self.execute("help", "")?;
        Ok(parse_help_commands(&help)
            .iter()
            .any(|listed_command| listed_command == command))
    }

    fn build_command(&mut self, command: &str) -> Command {
        self.executed_commands.push(command.into());
        let mut etcdctl = Command::new(&self.binary);
        etcdctl
            .args(["--endpoints", &self.endpoints.join(",")])
            .args(self.user.iter().flat_map(|user| ["--user", user]))
            .args(command.split(' '));
        etcdctl
    }

    fn record(&mut self, command: &str, output: &str) {
        self.exchanges.push(Exchange {
            command: normalize(command),
            output: output.into(),
        });
    }
}

/// The first id in a command's output.
pub fn parse_id(output: &str) -> Result<String> {
    output
        .split(|ch: char| !ch.is_ascii_hexdigit())
        .find(|word| word.len() >= MIN_ID_DIGITS)
        .map(Into::into)
        .with_context(|| format!("there is no id in {output:?}"))
}

/// The revision in the header of a JSON output.
pub fn parse_revision(output: &str) -> Result<u64> {
    parse_json(output)?["header"]["revision"]
        .as_u64()
        .with_context(|| format!("there is no revision in {output:?}"))
}

/// Whether a line of stderr is a log line of the client library.
fn is_log_line(line: &str) -> bool {
    line.starts_with("{\"level\"")
}

/// Replaces every id by `<id>`, every address by `<address>` and every term by `<term>`.
pub fn normalize(text: &str) -> String {
    let mut remaining = text;
    let mut normalized = String::new();
    while let Some(first) = remaining.chars().next() {
        let prefix_len =
            |rest: &str, predicate: fn(&char) -> bool| rest.chars().take_while(predicate).count();
        let digits = prefix_len(remaining, char::is_ascii_hexdigit);
        if let Some(port) = remaining.strip_prefix(ADDRESS_PREFIX) {
            normalized.push_str("<address>");
            remaining = &port[prefix_len(port, char::is_ascii_digit)..];
        } else if let Some((name, term)) = ["\"raft_term\":", "\"RaftTerm\" : "]
            .iter()
            .find_map(|name| Some((name, remaining.strip_prefix(name)?)))
        {
            normalized.push_str(name);
            normalized.push_str("<term>");
            remaining = &term[prefix_len(term, char::is_ascii_digit)..];
        } else if digits > 0 {
            if digits < MIN_ID_DIGITS {
                normalized.push_str(&remaining[..digits]);
            } else {
                // Short ids are padded with spaces.
                while normalized.ends_with("  ") {
                    normalized.pop();
                }
                normalized.push_str("<id>");
            }
            remaining = &remaining[digits..];
        } else {
            normalized.push(first);
            remaining = &remaining[first.len_utf8()..];
        }
    }
    normalized
}

/// The commands in a help text.
fn parse_help_commands(help: &str) -> Vec<String> {
    help.lines()
        .skip_while(|line| *line != "COMMANDS:")
        .skip(1)
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.trim_start().split('\t').next())
        .map(|command| command.trim().into())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_addresses_and_terms_are_replaced_with_placeholders() {
        let output = "lease  94d8f1c2a3b4c5d of http://127.0.0.1:2379, \"raft_term\":12, dead 7";
        assert_eq!(
            normalize(output),
            "lease <id> of http://<address>, \"raft_term\":<term>, dead 7"
        );
        assert_eq!(parse_id(output).unwrap(), "94d8f1c2a3b4c5d");
        assert!(parse_id("nothing").is_err());
    }

    #[test]
    fn commands_are_parsed_from_the_help_text() {
        let help =
            "NAME:\n\tx\n\nCOMMANDS:\n\talarm list\t\tLists\n\tget\tGets\n\nOPTIONS:\n\t-h\n";
        assert_eq!(parse_help_commands(help), ["alarm list", "get"]);
    }
}
