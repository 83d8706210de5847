//! Finds the command among its options, which may stand before it as for `etcdctl`.
//!
//! Invariant: the flags of a member are never taken for a tool.

use std::ffi::OsString;

use clap::{ArgMatches, Command, error::ErrorKind};

use crate::unused;

/// The arguments of a program, taken apart.
struct Parts<'a> {
    /// The name of the program, and the words that name commands.
    words: Vec<OsString>,
    /// The command that the last of the words names.
    command: &'a Command,
    /// The options among the words.
    options: Vec<OsString>,
    rest: &'a [OsString],
}

/// Returns the arguments with the words of the command first, or `None` if they name no tool. `args` starts with the
/// program name.
pub(crate) fn first(tools: &Command, args: &[OsString]) -> Option<Vec<OsString>> {
    let parts = split(tools, args).filter(|parts| parts.words.len() > 1)?;
    Some([&parts.words, &parts.options, parts.rest].concat())
}

/// Whether the arguments name this command.
pub(crate) fn is_command(tool: &Command, args: &[OsString], name: &str) -> bool {
    split(tool, args).is_some_and(|parts| parts.command.get_name() == name)
}

fn split<'a>(tools: &'a Command, args: &'a [OsString]) -> Option<Parts<'a>> {
    let (program, mut rest) = args.split_first()?;
    let (mut command, mut words, mut options) = (tools, vec![program.clone()], Vec::new());
    while command.has_subcommands()
        && let Some((word, after)) = rest.split_first()
    {
        let text = word.to_str()?;
        let mut end = 1;
        if !text.starts_with('-') {
            let Some(inner) = named(command, text) else {
                break;
            };
            words.push(inner.get_name().into());
            command = inner;
        } else {
            match takes_next(tools, text) {
                Some(true) if !after.is_empty() => end = 2,
                Some(_) => {}
                // A flag of a member, a question for help, or a mistake that clap explains.
                None => break,
            }
            options.extend_from_slice(&rest[..end]);
        }
        rest = &rest[end..];
    }
    Some(Parts {
        words,
        command,
        options,
        rest,
    })
}

/// Parses the arguments of one of etcd's tools. The name of a group alone is a question for help. Warns of options
/// that the command does not use.
///
/// An unknown command is an error. Go's tools print the help of its group and succeed, so a script would go on.
pub(crate) fn parse(tool: Command, args: &[OsString]) -> Result<ArgMatches, clap::Error> {
    sorted(tool, args).inspect(unused::report)
}

fn sorted(tool: Command, args: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let Some(Parts {
        words,
        command,
        options,
        rest,
    }) = split(&tool, args)
    else {
        return tool.try_get_matches_from(args);
    };
    let is_command = |word: &OsString| command.find_subcommand(word).is_some();
    let sorted = match (command.has_subcommands(), rest) {
        (false, _) => [&words, &options, rest].concat(),
        // As in `auth --user $EMPTY enable`.
        (true, []) if options.iter().any(is_command) => {
            let text = format!(
                "{} needs a command, but an option has taken it as its value\n",
                command.get_name()
            );
            return Err(clap::Error::raw(ErrorKind::MissingSubcommand, text));
        }
        (true, []) => [words, vec!["--help".into()]].concat(),
        // Without the options, the error is about the word that names no command.
        (true, _) => [&words, rest].concat(),
    };
    tool.try_get_matches_from(sorted)
}

/// The command with this name, or the only one that begins so.
fn named<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    if let Some(exact) = command.find_subcommand(word) {
        return Some(exact);
    }
    let mut found = command
        .get_subcommands()
        .filter(|inner| inner.get_name().starts_with(word));
    let first = found.next()?;
    (found.next().is_none() && !word.is_empty()).then_some(first)
}

/// Whether the value of an option is the next argument. `None` if no tool has this option.
fn takes_next(tools: &Command, option: &str) -> Option<bool> {
    let (name, has_value) = match option.split_once('=') {
        Some((name, _)) => (name, true),
        None => (option, false),
    };
    // Only `-wjson`: a member's flags may have one dash, as `-wal-dir` and `-debug` do.
    let is_format = |joined| ["simple", "fields", "json", "protobuf", "table"].contains(&joined);
    if option.strip_prefix("-w").is_some_and(is_format) {
        return Some(false);
    }
    let mut commands = vec![tools];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands());
        let known = command.get_arguments().find(|arg| {
            let short = arg.get_short().map(|letter| format!("-{letter}"));
            let long = arg.get_long().map(|long| format!("--{long}"));
            short.as_deref() == Some(name) || long.as_deref() == Some(name)
        });
        if let Some(known) = known {
            return Some(!has_value && !known.is_require_equals_set());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_proxy::Proxy;

    use crate::{CommandFactory, Tools, lenient};

    fn first(line: &str) -> Option<String> {
        let args: Vec<OsString> = line.split(' ').map(Into::into).collect();
        let words = super::first(&lenient(Tools::<Proxy>::command()), &args)?;
        let words: Vec<_> = words.iter().map(|word| word.to_str().unwrap()).collect();
        Some(words.join(" "))
    }

    #[test]
    fn options_may_stand_before_the_command() {
        for (line, expected) in [
            ("x snapshot save a.db", "x snapshot save a.db"),
            (
                "x --endpoints=u snapshot save a.db",
                "x snapshot save --endpoints=u a.db",
            ),
            (
                "x --endpoints u --insecure-skip-tls-verify snapshot --cacert c save a.db -w json",
                "x snapshot save --endpoints u --insecure-skip-tls-verify --cacert c a.db -w json",
            ),
            ("x -w table snap stat f", "x snapshot status -w table f"),
            ("x -wjson snap stat f", "x snapshot status -wjson f"),
            ("x --data-dir=d defrag", "x defrag --data-dir=d"),
            ("x snapshot --help", "x snapshot --help"),
            ("x snapshot s", "x snapshot s"),
        ] {
            assert_eq!(first(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn the_last_of_two_equal_options_counts() {
        for (line, name) in [
            ("x grpc-proxy start", "client-crl-file"),
            ("x snapshot restore a.db", "name"),
        ] {
            let line = format!("{line} --{name} a --{name}=b");
            let tools = lenient(Tools::<Proxy>::command());
            let matches = tools.try_get_matches_from(line.split(' ')).unwrap();
            let (_, group) = matches.subcommand().unwrap();
            let (_, command) = group.subcommand().unwrap();
            assert!(command.get_raw(name).unwrap().eq(["b"]), "{line}");
        }
    }

    #[test]
    fn the_flags_of_a_member_name_no_tool() {
        for line in [
            "x",
            "x --name snapshot",
            "x --name=n --data-dir defrag",
            "x -data-dir snapshot",
            "x --data-dir snapshot --name n",
            "x -wal-dir snapshot",
            "x --version",
            "x unknown",
        ] {
            assert_eq!(first(line), None, "{line}");
        }
    }
}
