//! The texts of `--help`, `--version` and an error about the command line, and what completions and the manual page say
//! about the flags of a member.
//!
//! Depends on `table`. Invariant: the first line of the version begins as etcd's, because scripts read it.

use clap::{Arg, ArgAction};

use super::{
    flags::{Effect, Flag},
    table::{HIDDEN, SECTIONS},
    value::Kind,
};
use crate::version;

/// Headings after those of the sections, for flags that a reader rarely looks for.
const OLD: &str = "Old spellings";
const IGNORED: &str = "Accepted without effect";
const REFUSED: &str = "Not supported";

/// The ways to call the program. This text also follows an error about the command line.
pub fn usage() -> &'static str {
    "Usage:

  node-bin [flags]
    Run a member.
  node-bin --config-file FILE
    Run a member with the settings of a file. Other flags and ETCD_* variables are then ignored.
  node-bin --help | --version
    Print all flags, or the version.

  node-bin etcdctl|etcdutl
    Run a tool of etcd. A link with its name does the same.
  node-bin doctor
    Find out what is wrong with a cluster.
  node-bin snapshot save|restore|status
    Save a backup, restore one, or check it.
  node-bin defrag
    Shrink the database of a stopped member.
  node-bin hashkv
    Print the hash of a database.
  node-bin completion bash|zsh|fish
    Print completions for a shell.
  node-bin man
    Print the manual page.
"
}

/// The text of `--help`.
pub(super) fn help() -> String {
    let mut text = usage().to_owned();
    text += "\nEvery command has a --help of its own. The flags of a member follow, each with its default.\n\
             A variable can set a flag too: ETCD_DATA_DIR is --data-dir.\n";
    for (heading, flags) in groups() {
        text += &format!("\n{heading}:\n");
        for flag in flags {
            let meaning = meaning(flag).replace('\n', "\n    ");
            text += &format!("  --{}{}\n    {meaning}\n", flag.name, default(flag));
        }
    }
    text
}

/// The flags of the help text under their headings.
pub fn groups() -> impl Iterator<Item = (&'static str, Vec<&'static Flag>)> {
    let sections = SECTIONS.iter().filter(|(heading, _)| *heading != HIDDEN);
    let headings = sections.clone().map(|(heading, _)| *heading);
    let groups = headings.chain([OLD, IGNORED, REFUSED]).map(move |wanted| {
        let flags = sections.clone().flat_map(|(section, flags)| {
            let heading = |flag: &Flag| match flag.effect {
                Effect::Used => section,
                Effect::Alias(_) | Effect::Gate(_) => OLD,
                Effect::Ignored(_) => IGNORED,
                Effect::Refused(_) => REFUSED,
            };
            flags.iter().filter(move |flag| heading(flag) == wanted)
        });
        (wanted, flags.collect::<Vec<_>>())
    });
    groups.filter(|(_, flags)| !flags.is_empty())
}

/// The flags of the help text that have an effect, without old spellings.
pub fn used_flags() -> impl Iterator<Item = &'static Flag> {
    let shown = groups().flat_map(|(_, flags)| flags);
    shown.filter(|flag| flag.effect == Effect::Used)
}

/// A flag's default as etcd's help shows it, with a space before it. Empty if the flag has none.
fn default(flag: &Flag) -> String {
    let is_number = matches!(flag.kind, Kind::Bool | Kind::Uint | Kind::Duration);
    if flag.default.is_empty() && is_number {
        String::new()
    } else {
        format!(" '{}'", flag.default)
    }
}

/// What a flag does, and why it is ignored or refused if it is.
fn meaning(flag: &Flag) -> String {
    match flag.effect {
        Effect::Used => flag.help.to_owned(),
        Effect::Alias(setting) => format!("Old spelling of --{setting}."),
        Effect::Gate(gate) => format!("Old spelling of --feature-gates={gate}."),
        Effect::Ignored(reason) => format!("{}\nNo effect: {reason}.", flag.help),
        Effect::Refused(reason) => format!("{}\nRefused: {reason}.", flag.help),
    }
}

/// Describes a flag to clap, which writes the completions and the manual page.
pub fn argument(flag: &'static Flag) -> Arg {
    let argument = Arg::new(flag.name).long(flag.name).help(meaning(flag));
    match (flag.kind, flag.default) {
        (Kind::Bool, "true") => {
            let help = format!(
                "{}\nOn by default; --{}=false turns it off.",
                flag.help, flag.name
            );
            argument.action(ArgAction::SetTrue).long_help(help)
        }
        (Kind::Bool, _) => argument.action(ArgAction::SetTrue),
        (Kind::OneOf(words) | Kind::SomeOf(words), default) => {
            argument.value_parser(words.to_vec()).default_value(default)
        }
        (_, "") => argument,
        (_, default) => argument.default_value(default),
    }
}

/// The text of `--version`. Scripts parse the first line and expect the other three. `announced` is the version that a
/// server with the same flags announces; empty means the default.
pub(super) fn version(announced: &str) -> String {
    let announced = announced.parse().unwrap_or(version::ANNOUNCED);
    let (sha, rustc) = (version::build_with_commit(), version::COMPILER);
    let (os, arch) = (std::env::consts::OS, version::go_arch());
    format!(
        "etcd Version: {announced}\nGit SHA: {sha}\nGo Version: none (Rust {rustc})\nGo OS/Arch: {os}/{arch}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::flags;

    #[test]
    fn the_version_begins_as_etcd_s() {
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
            let shown = text.contains(&format!("  --{} ", flag.name))
                || text.contains(&format!("  --{}\n", flag.name));
            let (_, hidden) = SECTIONS.last().unwrap();
            let is_hidden = hidden.iter().any(|hidden| hidden.name == flag.name);
            assert_eq!(shown, !is_hidden, "{}", flag.name);
        }
        assert!(text.contains("\n\nMember:\n  --name 'default'\n"));
    }
}
