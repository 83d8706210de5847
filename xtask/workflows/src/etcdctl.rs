//! Go's `etcdctl`, the members it talks to, and a record of its commands and their output.

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use crate::{background::Background, process::eventually, workspace::parsed};

/// Longest time until a command works and prints the expected output.
const DEADLINE: Duration = Duration::from_secs(30);
/// A number with at least this many hexadecimal digits is the id of a member, a cluster or a lease.
const ID_DIGITS: usize = 14;
/// Start of every member's address.
const HOST: &str = "127.0.0.1:";

/// A command and its output, without ids and addresses.
#[derive(Debug, PartialEq, Eq)]
pub struct Exchange {
    /// The arguments.
    pub command: String,
    /// Stdout and stderr.
    pub printed: String,
}

/// An etcdctl that talks to one cluster.
pub struct Etcdctl {
    program: PathBuf,
    /// URLs of the members.
    pub endpoints: Vec<String>,
    /// `name:password` of the user, if there is one.
    pub user: Option<&'static str>,
    /// Commands whose output must be the same for both clusters.
    pub exchanges: Vec<Exchange>,
    tried: Vec<String>,
}

impl Etcdctl {
    /// Talks to the members with these URLs.
    pub fn new(program: &Path, endpoints: Vec<String>) -> Etcdctl {
        Etcdctl {
            program: program.to_path_buf(),
            endpoints,
            user: None,
            exchanges: Vec::new(),
            tried: Vec::new(),
        }
    }

    /// Runs a command that must print this text, with `<id>` for ids and `<address>` for addresses. Blanks may differ,
    /// because some releases print two between the fields of a message.
    pub fn expect(&mut self, command: &str, printed: &str) -> Result<()> {
        self.answer(command, "", printed)
    }

    /// [`Etcdctl::expect`] for a command that reads its stdin.
    pub fn answer(&mut self, command: &str, input: &str, printed: &str) -> Result<()> {
        let found = without_ids(&self.call(command, input)?);
        self.record(command, &found);
        ensure!(
            found.split_whitespace().eq(printed.split_whitespace()),
            "`etcdctl {command}` prints {found:?}, not {printed:?}"
        );
        Ok(())
    }

    /// Runs each of these commands. The expected output is beside it.
    pub fn expect_all(&mut self, commands: &[(&str, &str)]) -> Result<()> {
        commands
            .iter()
            .try_for_each(|(command, printed)| self.expect(command, printed))
    }

    /// Runs a command that must fail. The error must contain this text.
    pub fn refused(&mut self, command: &str, reason: &str) -> Result<()> {
        match self.call(command, "") {
            Ok(printed) => bail!("`etcdctl {command}` prints {printed:?} and does not fail"),
            Err(error) if format!("{error:#}").contains(reason) => {
                self.record(command, &without_ids(&format!("{error:#}")));
                Ok(())
            }
            Err(error) => bail!("{error:#}\nexpected was: {reason}"),
        }
    }

    /// Runs a command that must succeed. Its output is compared with that of the other cluster.
    pub fn run(&mut self, command: &str) -> Result<String> {
        let printed = self.call(command, "")?;
        self.record(command, &without_ids(&printed));
        Ok(printed)
    }

    /// Repeats a command until it succeeds and `holds` accepts its output.
    pub fn until(&mut self, command: &str, holds: impl Fn(&str) -> bool) -> Result<String> {
        eventually(DEADLINE, || match self.call(command, "")? {
            printed if holds(&printed) => Ok(printed),
            printed => bail!("`etcdctl {command}` prints {printed:?}"),
        })
    }

    /// Runs a command and returns its stdout and stderr without the log. If it fails, they are the error.
    pub fn call(&mut self, command: &str, input: &str) -> Result<String> {
        let cannot = || format!("cannot run `etcdctl {command}`");
        let mut child = self
            .prepare(command)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .with_context(cannot)?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).with_context(cannot)?;
        }
        let output = child.wait_with_output().with_context(cannot)?;
        let mut printed = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr);
        printed.extend(stderr.split_inclusive('\n').filter(|line| !is_log(line)));
        if output.status.success() {
            Ok(printed)
        } else {
            bail!("`etcdctl {command}`: {}: {printed}", output.status)
        }
    }

    /// Starts a command that runs until it is stopped, without its log.
    pub fn start(&mut self, command: &str) -> Result<Background> {
        Background::start(self.prepare(command).stderr(Stdio::null()))
    }

    /// The commands in its help that were never run.
    pub fn untried(&mut self) -> Result<Vec<String>> {
        let help = self.call("help", "")?;
        let mut commands = commands_in(&help);
        commands.retain(|command| !self.tried.iter().any(|tried| tried.starts_with(command)));
        Ok(commands)
    }

    /// Whether this release has the command.
    pub fn knows(&mut self, command: &str) -> Result<bool> {
        let help = self.call("help", "")?;
        Ok(commands_in(&help).iter().any(|known| known == command))
    }

    fn prepare(&mut self, command: &str) -> Command {
        self.tried.push(command.into());
        let mut prepared = Command::new(&self.program);
        prepared
            .args(["--endpoints", &self.endpoints.join(",")])
            .args(self.user.iter().flat_map(|user| ["--user", user]))
            .args(command.split(' '));
        prepared
    }

    fn record(&mut self, command: &str, printed: &str) {
        self.exchanges.push(Exchange {
            command: without_ids(command),
            printed: printed.into(),
        });
    }
}

/// The first id in an output.
pub fn id_in(printed: &str) -> Result<String> {
    printed
        .split(|letter: char| !letter.is_ascii_hexdigit())
        .find(|word| word.len() >= ID_DIGITS)
        .map(Into::into)
        .with_context(|| format!("there is no id in {printed:?}"))
}

/// The revision in the header of a JSON output.
pub fn revision_in(printed: &str) -> Result<u64> {
    parsed(printed)?["header"]["revision"]
        .as_u64()
        .with_context(|| format!("there is no revision in {printed:?}"))
}

/// Whether a line of stderr is a log line of the client library.
fn is_log(line: &str) -> bool {
    line.starts_with("{\"level\"")
}

/// Replaces every id by `<id>`, every address by `<address>` and every term by `<term>`.
pub fn without_ids(text: &str) -> String {
    let mut left = text;
    let mut clean = String::new();
    while let Some(first) = left.chars().next() {
        let length = |rest: &str, is: fn(&char) -> bool| rest.chars().take_while(is).count();
        let digits = length(left, char::is_ascii_hexdigit);
        if let Some(port) = left.strip_prefix(HOST) {
            clean.push_str("<address>");
            left = &port[length(port, char::is_ascii_digit)..];
        } else if let Some((name, term)) = ["\"raft_term\":", "\"RaftTerm\" : "]
            .iter()
            .find_map(|name| Some((name, left.strip_prefix(name)?)))
        {
            clean.push_str(name);
            clean.push_str("<term>");
            left = &term[length(term, char::is_ascii_digit)..];
        } else if digits > 0 {
            if digits < ID_DIGITS {
                clean.push_str(&left[..digits]);
            } else {
                // Short ids are padded with spaces.
                while clean.ends_with("  ") {
                    clean.pop();
                }
                clean.push_str("<id>");
            }
            left = &left[digits..];
        } else {
            clean.push(first);
            left = &left[first.len_utf8()..];
        }
    }
    clean
}

/// The commands in a help text.
fn commands_in(help: &str) -> Vec<String> {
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
    fn ids_addresses_and_terms_are_left_out() {
        let printed = "lease  94d8f1c2a3b4c5d of http://127.0.0.1:2379, \"raft_term\":12, dead 7";
        assert_eq!(
            without_ids(printed),
            "lease <id> of http://<address>, \"raft_term\":<term>, dead 7"
        );
        assert_eq!(id_in(printed).unwrap(), "94d8f1c2a3b4c5d");
        assert!(id_in("nothing").is_err());
    }

    #[test]
    fn a_help_text_lists_commands() {
        let help =
            "NAME:\n\tx\n\nCOMMANDS:\n\talarm list\t\tLists\n\tget\tGets\n\nOPTIONS:\n\t-h\n";
        assert_eq!(commands_in(help), ["alarm list", "get"]);
    }
}
