//! The output of `--help` and `--version`, the usage summary, and the flag descriptions for shell completions and the
//! manual page.
//!
//! Flag descriptions come from `table`.
//!
//! Invariant: the version output starts like etcd's, because scripts parse its first line.

use clap::{Arg, ArgAction};

use super::{
    flags::{Effect, Flag},
    table::{HIDDEN, SECTIONS},
    value::Kind,
};
use crate::version;

/// Headings for rarely needed flags, which are listed after the regular sections.
const DEPRECATED: &str = "Deprecated aliases";
const IGNORED: &str = "Accepted but ignored";
const UNSUPPORTED: &str = "Not supported";

/// Returns the usage summary, which is also printed after a command-line error.
pub fn usage() -> &'static str {
    "Usage:

  node-bin [flags]
    Start a cluster member.
  node-bin --config-file FILE
    Start a member from a configuration file. Other flags and ETCD_* variables are ignored.
  node-bin --help | --version
    Print all flags, or the version.

  node-bin etcdctl|etcdutl
    Run etcdctl or etcdutl. You can also invoke node-bin through a link with that name.
  node-bin doctor
    Diagnose problems in a cluster.
  node-bin snapshot save|restore|status
    Save, restore or verify a snapshot.
  node-bin defrag
    Defragment the database of a stopped member.
  node-bin hashkv
    Print the hash of a database.
  node-bin completion bash|zsh|fish
    Print a shell completion script.
  node-bin man
    Print the manual page.
"
}

/// The text of `--help`.
pub(super) fn help() -> String {
    let mut text = usage().to_owned();
    text += "\nRun any command with --help for its options. The server flags are listed below with their defaults.\n\
             Flags can also be set through environment variables, such as ETCD_DATA_DIR for --data-dir.\n";
    for (heading, flags) in groups() {
        text += &format!("\n{heading}:\n");
        for flag in flags {
            let description = description(flag).replace('\n', "\n    ");
            text += &format!(
                "  --{}{}\n    {description}\n",
                flag.name,
                format_default(flag)
            );
        }
    }
    text
}

/// Returns the flags shown in the help text, grouped by heading.
pub fn groups() -> impl Iterator<Item = (&'static str, Vec<&'static Flag>)> {
    let sections = SECTIONS.iter().filter(|(heading, _)| *heading != HIDDEN);
    let headings = sections.clone().map(|(heading, _)| *heading);
    let groups = headings
        .chain([DEPRECATED, IGNORED, UNSUPPORTED])
        .map(move |group_heading| {
            let flags = sections.clone().flat_map(|(section, flags)| {
                let heading = |flag: &Flag| match flag.effect {
                    Effect::Used => section,
                    Effect::Alias(_) | Effect::Gate(_) => DEPRECATED,
                    Effect::Ignored(_) => IGNORED,
                    Effect::Refused(_) => UNSUPPORTED,
                };
                flags
                    .iter()
                    .filter(move |flag| heading(flag) == group_heading)
            });
            (group_heading, flags.collect::<Vec<_>>())
        });
    groups.filter(|(_, flags)| !flags.is_empty())
}

/// Returns the documented flags that have an effect, excluding deprecated aliases.
pub fn used_flags() -> impl Iterator<Item = &'static Flag> {
    let visible_flags = groups().flat_map(|(_, flags)| flags);
    visible_flags.filter(|flag| flag.effect == Effect::Used)
}

/// Formats a flag's default as in etcd's help, with a leading space. Empty if there is no default.
fn format_default(flag: &Flag) -> String {
    let is_number = matches!(flag.kind, Kind::Bool | Kind::Uint | Kind::Duration);
    if flag.default.is_empty() && is_number {
        String::new()
    } else {
        format!(" '{}'", flag.default)
    }
}

/// Describes a flag, including the reason if it is ignored or rejected.
fn description(flag: &Flag) -> String {
    match flag.effect {
        Effect::Used => flag.help.to_owned(),
        Effect::Alias(setting) => format!("Deprecated alias for --{setting}."),
        Effect::Gate(gate) => format!("Deprecated alias for --feature-gates={gate}."),
        Effect::Ignored(reason) => format!("{}\nNo effect: {reason}.", flag.help),
        Effect::Refused(reason) => format!("{}\nNot supported: {reason}.", flag.help),
    }
}

/// Converts a flag to a clap argument, for generating completions and the manual page.
pub fn argument(flag: &'static Flag) -> Arg {
    let argument = Arg::new(flag.name).long(flag.name).help(description(flag));
    match (flag.kind, flag.default) {
        (Kind::Bool, "true") => {
            let help = format!(
                "{}\nEnabled by default; use --{}=false to disable it.",
                flag.help, flag.name
            );
            argument.action(ArgAction::SetTrue).long_help(help)
        }
        (Kind::Bool, _) => argument.action(ArgAction::SetTrue),
        (Kind::OneOf(choices) | Kind::SomeOf(choices), default) => argument
            .value_parser(choices.to_vec())
            .default_value(default),
        (_, "") => argument,
        (_, default) => argument.default_value(default),
    }
}

/// The output of `--version`. Scripts parse the first line, and expect the other three lines that etcd prints.
/// `announced_version` is the version that a server with the same flags would report, or empty for the default.
pub(super) fn version(announced_version: &str) -> String {
    let announced_version = announced_version.parse().unwrap_or(version::ANNOUNCED);
    let sha = version::build_with_commit();
    let rustc = version::COMPILER;
    let os = std::env::consts::OS;
    let arch = version::go_arch();
    format!(
        "etcd Version: {announced_version}\nGit SHA: {sha}\nGo Version: none (Rust {rustc})\nGo OS/Arch: {os}/{arch}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::flags;

    #[test]
    fn version_output_starts_like_etcd() {
        let text = version("");
        let first = text.lines().next().unwrap();
        let number = first.strip_prefix("etcd Version: ").unwrap();
        assert_eq!(
            number.parse::<version::Version>().unwrap(),
            version::ANNOUNCED
        );
        assert!(
            text.contains("\nGit SHA: ")
                && text.contains("\nGo Version: ")
                && text.contains("\nGo OS/Arch: ")
        );
    }

    #[test]
    fn the_help_shows_all_but_the_hidden_flags() {
        let text = help();
        for flag in flags() {
            let is_shown = text.contains(&format!("  --{} ", flag.name))
                || text.contains(&format!("  --{}\n", flag.name));
            let (_, hidden) = SECTIONS.last().unwrap();
            let is_hidden = hidden.iter().any(|hidden| hidden.name == flag.name);
            assert_eq!(is_shown, !is_hidden, "{}", flag.name);
        }
        assert!(text.contains("\n\nMember:\n  --name 'default'\n"));
    }
}
