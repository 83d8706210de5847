//! Finds the subcommand in a command line. As in `etcdctl`, options may precede it.
//!
//! Invariant: a server command line is never mistaken for a tool invocation.

use std::ffi::OsString;

use clap::{ArgMatches, Command, error::ErrorKind};

use crate::unused;

/// A command line split into command names, options and remaining arguments.
struct Parts<'a> {
    /// The program name, followed by the subcommand names.
    names: Vec<OsString>,
    /// The innermost subcommand named in `names`.
    command: &'a Command,
    /// The options found between the subcommand names.
    options: Vec<OsString>,
    rest: &'a [OsString],
}

/// Reorders the arguments so that the subcommand names come first. Returns `None` if they do not name a tool. `args`
/// starts with the program name.
pub fn reorder_args(tools: &Command, args: &[OsString]) -> Option<Vec<OsString>> {
    let parts = split(tools, args).filter(|parts| parts.names.len() > 1)?;
    Some([&parts.names, &parts.options, parts.rest].concat())
}

/// Whether the arguments name this command.
pub fn is_command(tool: &Command, args: &[OsString], name: &str) -> bool {
    split(tool, args).is_some_and(|parts| parts.command.get_name() == name)
}

fn split<'a>(tools: &'a Command, args: &'a [OsString]) -> Option<Parts<'a>> {
    let (program, mut rest) = args.split_first()?;
    let mut command = tools;
    let mut names = vec![program.clone()];
    let mut options = Vec::new();
    while command.has_subcommands()
        && let Some((word, after)) = rest.split_first()
    {
        let text = word.to_str()?;
        let mut end = 1;
        if !text.starts_with('-') {
            let Some(subcommand) = find_by_prefix(command, text) else {
                break;
            };
            names.push(subcommand.get_name().into());
            command = subcommand;
        } else {
            match takes_next_arg(tools, text) {
                Some(true) if !after.is_empty() => end = 2,
                Some(_) => {}
                // The option is unknown to the tools. It is a server flag, a help request, or a mistake that clap will
                // report.
                None => break,
            }
            options.extend_from_slice(&rest[..end]);
        }
        rest = &rest[end..];
    }
    Some(Parts {
        names,
        command,
        options,
        rest,
    })
}

/// Parses the arguments of an etcd tool, and warns about options that the command does not use. A command group without
/// a subcommand prints help.
///
/// An unknown command is an error. The upstream tools print the group's help and exit successfully, which lets a broken
/// script continue.
pub fn parse(tool: Command, args: &[OsString]) -> Result<ArgMatches, clap::Error> {
    reorder_and_parse(tool, args).inspect(unused::report)
}

fn reorder_and_parse(tool: Command, args: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let Some(Parts {
        names: words,
        command,
        options,
        rest,
    }) = split(&tool, args)
    else {
        return tool.try_get_matches_from(args);
    };
    let is_command = |word: &OsString| command.find_subcommand(word).is_some();
    let reordered = match (command.has_subcommands(), rest) {
        (false, _) => [&words, &options, rest].concat(),
        // An option has consumed the subcommand as its value, as in `auth --user $EMPTY enable`.
        (true, []) if options.iter().any(is_command) => {
            let text = format!(
                "{} needs a subcommand, but it was consumed as an option's value; check for an option whose value is \
                 missing\n",
                command.get_name()
            );
            return Err(clap::Error::raw(ErrorKind::MissingSubcommand, text));
        }
        (true, []) => [words, vec!["--help".into()]].concat(),
        // Drop the options, so that the error is about the unknown command.
        (true, _) => [&words, rest].concat(),
    };
    tool.try_get_matches_from(reordered)
}

/// Finds a subcommand by its name or by an unambiguous prefix.
fn find_by_prefix<'a>(command: &'a Command, word: &str) -> Option<&'a Command> {
    if let Some(exact) = command.find_subcommand(word) {
        return Some(exact);
    }
    let mut candidates = command
        .get_subcommands()
        .filter(|subcommand| subcommand.get_name().starts_with(word));
    let first = candidates.next()?;
    (candidates.next().is_none() && !word.is_empty()).then_some(first)
}

/// Whether an option takes the next argument as its value. Returns `None` if no tool has this option.
fn takes_next_arg(tools: &Command, option: &str) -> Option<bool> {
    let (name, has_value) = match option.split_once('=') {
        Some((name, _)) => (name, true),
        None => (option, false),
    };
    // Accept only forms like `-wjson`, because server flags may also have a single dash, as in `-wal-dir` and `-debug`.
    let is_format = |suffix| ["simple", "fields", "json", "protobuf", "table"].contains(&suffix);
    if option.strip_prefix("-w").is_some_and(is_format) {
        return Some(false);
    }
    let mut commands = vec![tools];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands());
        let definition = command.get_arguments().find(|arg| {
            let short = arg.get_short().map(|letter| format!("-{letter}"));
            let long = arg.get_long().map(|long| format!("--{long}"));
            short.as_deref() == Some(name) || long.as_deref() == Some(name)
        });
        if let Some(definition) = definition {
            return Some(!has_value && !definition.is_require_equals_set());
        }
    }
    None
}
