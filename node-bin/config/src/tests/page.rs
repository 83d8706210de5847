//! Generates the flags reference, and checks that the file in the repository is up to date.

use std::{env, fs};

use crate::{
    flags::{Effect, Flag},
    help::groups,
};

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/flags.md");
const UPDATE_COMMAND: &str = "UPDATE_PAGE=1 cargo xtask test node-config page";

fn page() -> String {
    let mut page = format!(
        "# Server flags\n\n\
         This page lists the flags of the `node-bin` server, in the same order as `node-bin --help`. They include every flag of\n\
         etcd 3.6 and 3.7. Flags that are deprecated, have no effect or are not supported are listed at the end.\n\n\
         You can also set any flag except `--version` through an environment variable: `--data-dir` becomes `ETCD_DATA_DIR`, and so\n\
         on. Setting both is an error. If you use a [configuration file](operations.md#example-configuration-file), all other flags\n\
         and variables are ignored. A flag that shows no default is not set by default.\n\n\
         This page is generated from the code by `{UPDATE_COMMAND}`.\n"
    );
    for (heading, flags) in groups() {
        page.push_str(&format!("\n## {heading}\n"));
        for flag in flags {
            page.push_str(&section(flag));
        }
    }
    page
}

fn section(flag: &Flag) -> String {
    let help = escape_markdown(flag.help);
    let description = match flag.effect {
        Effect::Used => help,
        Effect::Alias(name) => format!("Deprecated alias for [`--{name}`](#--{name})."),
        Effect::Gate(gate) => {
            format!("Deprecated. Use the `{gate}` [feature gate](#--feature-gates) instead.")
        }
        Effect::Ignored(reason) => {
            format!(
                "{help}\n\n**No effect in node-bin:** {}.",
                escape_markdown(reason)
            )
        }
        Effect::Refused(reason) => {
            format!("{help}\n\n**Not supported:** {}.", escape_markdown(reason))
        }
    };
    let default = match flag.unshown.unwrap_or(flag.default) {
        "" => String::new(),
        value => format!("\nDefault: `{value}`\n"),
    };
    format!("\n### `--{}`\n\n{description}\n{default}", flag.name)
}

/// Converts plain text to Markdown.
fn escape_markdown(text: &str) -> String {
    let line = |line: &str| {
        let words: Vec<String> = line.split(' ').map(escape_word).collect();
        words.join(" ")
    };
    let lines: Vec<String> = text.lines().map(line).collect();
    lines.join("\n")
}

/// Flags, paths and quoted values become code spans, which also protects them from smart punctuation.
fn escape_word(word: &str) -> String {
    let trimmed = word.trim_end_matches(['.', ',', ';', ':']);
    let punctuation = &word[trimmed.len()..];
    let is_quoted = trimmed.starts_with('\'') && trimmed.ends_with('\'');
    if is_quoted || trimmed.starts_with("--") || trimmed.contains(['/', '=', '_', '*']) {
        return format!("`{}`{punctuation}", trimmed.trim_matches('\''));
    }
    let mut text = String::new();
    for letter in word.chars() {
        if "\\`<>[]|#~&".contains(letter) {
            text.push('\\');
        }
        text.push(letter);
    }
    text
}

#[test]
fn the_flags_reference_page_is_up_to_date() {
    let page = page();
    if env::var_os("UPDATE_PAGE").is_some() {
        fs::write(FILE, &page).unwrap();
    }
    let is_current = fs::read_to_string(FILE).is_ok_and(|file| file == page);
    assert!(is_current, "docs/flags.md is stale; run `{UPDATE_COMMAND}`");
}

#[test]
fn text_is_escaped_for_markdown() {
    assert_eq!(
        escape_markdown("Set --cors to * or 'none'.\nSee <this>."),
        "Set `--cors` to `*` or `none`.\nSee \\<this\\>."
    );
}
