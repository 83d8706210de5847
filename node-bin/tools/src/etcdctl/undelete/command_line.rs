//! Builds a command that the user can paste into a shell.
//!
//! Invariant: the command includes the user's connection options, but never a password or token.

use std::{
    env,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use clap::parser::ValueSource;

use crate::{
    client::all_options,
    etcdctl::{
        Arguments,
        options::{Switch, Text},
    },
    quotes::for_shell,
};

const SECRETS: [&str; 2] = ["password", "auth-jwt-token"];

/// Builds an `undelete` command for these prefixes, or for the user's namespace. It has no source and is a dry run.
pub(super) fn command_line(given: &Arguments, prefixes: &[Bytes]) -> String {
    // The `etcdctl` in the user's PATH may be upstream's, which has no `undelete`.
    let program = env::args_os().next().unwrap_or_default();
    let mut words = vec![word(program.as_bytes())];
    if !Path::new(&program).ends_with("etcdctl") {
        words.push("etcdctl".into());
    }
    words.extend(connection(given));
    words.push("undelete".into());
    words.extend(prefixes.iter().map(|it| format!("--prefix {}", word(it))));
    for option in [Text::KubernetesNamespace, Text::KubernetesPrefix] {
        if given.matches.value_source(option.name()) == Some(ValueSource::CommandLine) {
            let value = word(given.option(option).as_bytes());
            words.push(format!("--{} {value}", option.name()));
        }
    }
    if given.is(Switch::Overwrite) {
        words.push("--overwrite".into());
    }
    words.join(" ")
}

/// Builds the start of a `backup` command, using the same installation as this command.
pub(super) fn backup_command() -> String {
    let mut program = PathBuf::from(env::args_os().next().unwrap_or_default());
    if program.ends_with("etcdctl") {
        program.set_file_name("etcdutl");
    }
    format!("{} backup", word(program.as_os_str().as_bytes()))
}

/// Returns the global options from the command line. Environment variables are omitted, since the shell still has them.
fn connection(given: &Arguments) -> Vec<String> {
    let (matches, mut words) = (&given.matches, Vec::new());
    for option in all_options() {
        let (id, name) = (option.get_id(), option.get_long().unwrap_or_default());
        if SECRETS.contains(&name)
            || !matches.ids().any(|known| known == id)
            || matches.value_source(id.as_str()) != Some(ValueSource::CommandLine)
        {
            continue;
        }
        let values = matches.get_raw(id.as_str()).unwrap_or_default();
        let mut value = Vec::from_iter(values.map(OsStrExt::as_bytes)).join(&b',');
        if name == "user" {
            value.truncate(value.iter().take_while(|byte| **byte != b':').count());
        }
        words.push(format!("--{name}={}", word(&value)));
    }
    words
}

/// Quotes arbitrary bytes as one shell word. Anything but printable ASCII needs the `$'…'` syntax of bash and zsh.
pub(super) fn word(bytes: &[u8]) -> String {
    let is_printable = |byte: &u8| (b' '..=b'~').contains(byte);
    match bytes {
        [] => "''".into(),
        _ if bytes.iter().all(is_printable) => for_shell(&String::from_utf8_lossy(bytes)),
        _ => format!("$'{}'", bytes.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_keeps_its_bytes_and_has_no_control_character() {
        for (bytes, expected) in [
            (&b"/config/"[..], "/config/"),
            (b"", "''"),
            (b"a b$'", r"'a b$'\'''"),
            (b"\x1b[2J\xff'\n", r"$'\x1b[2J\xff\'\n'"),
        ] {
            assert_eq!(word(bytes), expected);
        }
    }
}
