//! `node-bin completion SHELL` and `node-bin man`, from the table of flags and the tools' own descriptions.

use clap::{Arg, Command, builder::StyledStr};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Roff, bold, roman},
};
use node_config::{help, version};

/// Heading of the options that a program has for each command.
pub(crate) const SHARED: &str = "Options of every command";

/// Faults in the scripts of clap_complete 4.6, and their repair.
const REPAIRS: [(&str, &str); 3] = [
    // bash: the dash in the program's name is written in two ways, so no command within it is found.
    ("node__subcmd__bin", "node__bin"),
    // bash: `--name=value` is three words.
    (
        "    prev=\"$3\"\n",
        "    prev=\"$3\"\n    [[ $prev == '=' ]] && prev=${COMP_WORDS[COMP_CWORD-2]}\n    [[ $cur == '=' ]] && cur=\n",
    ),
    // fish: after a flag without its value, nothing is offered.
    ("2>/dev/null\n    or return\n", "2>/dev/null\n"),
];

/// The completions for a shell: the tools, and the flags of a member that have an effect.
pub(crate) fn completions(shell: Shell, tools: Command) -> String {
    let flags = help::used_flags().map(help::argument);
    script(shell, tools.args(flags), "node-bin")
}

/// The completions for all commands and options of a program.
pub(crate) fn script(shell: Shell, mut command: Command, program: &str) -> String {
    let mut bytes = Vec::new();
    clap_complete::generate(shell, &mut command, program, &mut bytes);
    let script = String::from_utf8_lossy(&bytes).into_owned();
    let repair = |script: String, (fault, right)| script.replace(fault, right);
    REPAIRS.into_iter().fold(script, repair)
}

/// The manual page, for `man` and `groff -man`.
pub(crate) fn manual(tools: Command) -> String {
    // The ways to call the program, without their meaning.
    let calls = help::usage().lines().map(str::trim);
    let calls: Vec<&str> = calls.filter(|line| line.starts_with("node-bin")).collect();
    let mut member = Command::new("node-bin")
        .about("a server with the API and the data directory of etcd")
        .long_about(
            "Every flag can be set by a variable, too: ETCD_DATA_DIR sets --data-dir. It is an error to give both.\n\
             A flag may begin with one dash or two.",
        )
        .override_usage(calls.join("\n"))
        .disable_help_flag(true);
    for (heading, flags) in help::groups() {
        let flags = flags.into_iter().map(help::argument);
        member = member.next_help_heading(heading).args(flags);
    }
    let mut page = Vec::new();
    // Writing to memory cannot fail.
    let _ = Man::new(member).source(version::BUILD).render(&mut page);
    describe_all(tools, &mut page);
    String::from_utf8_lossy(&page).into_owned()
}

/// The manual page of a program that consists of commands. The options under [`SHARED`] stand once, at its end.
pub(crate) fn page(program: Command) -> String {
    let (mut page, name) = (Vec::new(), program.get_name());
    let usage = format!("{name} COMMAND [OPTIONS]");
    let head = Man::new(program.clone().override_usage(usage)).source(version::BUILD);
    // Writing to memory cannot fail.
    let _ = head.render_title(&mut page);
    let _ = head.render_name_section(&mut page);
    let _ = head.render_synopsis_section(&mut page);
    let first = program.get_subcommands().next().cloned();
    describe_all(program, &mut page);
    if let Some(first) = first {
        let shared = visible(first, |arg| arg.get_help_heading() == Some(SHARED));
        let _ = Man::new(shared).render_options_section(&mut page);
    }
    String::from_utf8_lossy(&page).into_owned()
}

/// The command without some of its options.
fn visible(command: Command, is_shown: fn(&Arg) -> bool) -> Command {
    command.mut_args(|arg| {
        let is_hidden = arg.is_hide_set() || !is_shown(&arg);
        arg.hide(is_hidden)
    })
}

fn describe_all(program: Command, page: &mut Vec<u8>) {
    let mut program = program
        .disable_help_subcommand(true)
        .disable_help_flag(true);
    program.build();
    describe(&program, page);
}

/// Adds every command that has no commands within it.
fn describe(command: &Command, page: &mut Vec<u8>) {
    for inner in command.get_subcommands() {
        if inner.has_subcommands() {
            describe(inner, page);
            continue;
        }
        let text = |text: Option<&StyledStr>| text.map(ToString::to_string).unwrap_or_default();
        let usage = text(Some(&inner.clone().render_usage()));
        let mut section = Roff::new();
        section.control("SH", [inner.get_bin_name().unwrap_or_default()]);
        section.text([bold(usage.trim_start_matches("Usage: "))]);
        section.control("PP", []);
        section.text([roman(text(inner.get_about()))]);
        // Writing to memory cannot fail.
        let _ = section.to_writer(page);
        let own = visible(inner.clone(), |arg| arg.get_help_heading() != Some(SHARED));
        let mut options = Vec::new();
        let _ = Man::new(own).render_options_section(&mut options);
        // They belong to the section of the command.
        let options = String::from_utf8_lossy(&options).replace(".SH OPTIONS\n", "");
        page.extend(options.into_bytes());
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use clap::{CommandFactory, ValueEnum};
    use node_proxy::Proxy;

    use super::*;
    use crate::{Tools, etcdctl, etcdutl};

    #[test]
    fn every_shell_knows_all_flags_and_commands() {
        for shell in Shell::value_variants() {
            let script = completions(*shell, Tools::<Proxy>::command());
            let dashes = if *shell == Shell::Fish { " -l " } else { "--" };
            for flag in help::used_flags() {
                let word = format!("{dashes}{}", flag.name);
                assert!(script.contains(&word), "{shell}: {word}");
            }
            for word in [
                "snapshot", "save", "restore", "status", "defrag", "hashkv", "man",
            ] {
                assert!(script.contains(word), "{shell}: {word}");
            }
            let endpoints = format!("{dashes}endpoints");
            assert!(script.contains(&endpoints), "{shell}");
        }
    }

    #[test]
    fn bash_completes_commands_flags_and_values() {
        complete(
            &completions(Shell::Bash, Tools::<Proxy>::command()),
            "node-bin",
            &[
                ("snap", "snapshot"),
                ("snapshot re", "restore"),
                ("snapshot save --endp", "--endpoints"),
                ("--initial-cluster-st", "--initial-cluster-state"),
                ("--initial-cluster-state ''", "new existing"),
                ("--initial-cluster-state = ex", "existing"),
                ("--initial-cluster-state =", "new existing"),
                ("--pre-vote --initial-cluster-t", "--initial-cluster-token"),
                ("--data-dir ''", ""),
            ],
        );
        let etcdctl = script(Shell::Bash, etcdctl::command(), "etcdctl");
        complete(
            &etcdctl,
            "etcdctl",
            &[
                ("end", "endpoint"),
                ("endpoint st", "status"),
                ("lease keep-alive --on", "--once"),
                ("make-mirror --dest-pre", "--dest-prefix"),
            ],
        );
        let etcdutl = script(Shell::Bash, etcdutl::command(), "etcdutl");
        complete(
            &etcdutl,
            "etcdutl",
            &[
                ("snapshot re", "restore"),
                ("migrate --ta", "--target-version"),
            ],
        );
    }

    /// Checks how bash completes the last of the words.
    fn complete(script: &str, program: &str, cases: &[(&str, &str)]) {
        // Values without words of their own are completed as files, of which there are none here.
        let (dir, function) = (tempfile::tempdir().unwrap(), program.replace('-', "__"));
        for (words, expected) in cases {
            let call = format!(
                "{script}\nCOMP_WORDS=({program} {words})\nCOMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))\n\
                 _{function} {program} \"${{COMP_WORDS[COMP_CWORD]}}\" \"${{COMP_WORDS[COMP_CWORD-1]}}\"\n\
                 echo \"${{COMPREPLY[*]}}\""
            );
            // It is too long for an argument.
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, call).unwrap();
            let mut bash = Command::new("bash");
            let output = bash.arg(file.path()).current_dir(&dir).output().unwrap();
            let completed = String::from_utf8_lossy(&output.stdout);
            assert_eq!(completed.trim_end(), *expected, "{words}: {output:?}");
        }
    }

    #[test]
    fn the_page_has_every_flag_and_command() {
        let page = manual(Tools::<Proxy>::command());
        for flag in help::groups().flat_map(|(_, flags)| flags) {
            let name = flag.name.replace('-', "\\-");
            assert!(page.contains(&format!("\\fB\\-\\-{name}\\fR")), "{name}");
        }
        for command in [
            "snapshot save",
            "snapshot restore",
            "snapshot status",
            "defrag",
            "hashkv",
        ] {
            let heading = format!("\n.SH \"node-bin {command}\"\n");
            assert!(page.contains(&heading), "{command}");
        }
        assert!(page.contains("[default: 127.0.0.1:2379]\n"));
    }

    #[test]
    fn the_pages_of_etcds_tools_have_shared_options_once() {
        let page = page(etcdctl::command());
        let section =
            "\n.SH \"etcdctl get\"\n\\fBetcdctl get [OPTIONS] KEY [END]\\fR\n.PP\nPrints a key";
        assert!(page.contains(section), "{page}");
        for option in ["detail", "endpoints", "hex"] {
            let option = format!("\\fB\\-\\-{option}\\fR");
            assert_eq!(page.matches(&option).count(), 1, "{option}");
        }
    }

    #[test]
    fn text_is_not_taken_for_a_request() {
        let page = manual(Tools::<Proxy>::command());
        // The help text begins with a quotation mark, which would begin a request of groff.
        assert!(page.contains("\n\\*(Aqnew\\*(Aq to start a new cluster"));
        let pages = [
            page,
            super::page(etcdctl::command()),
            super::page(etcdutl::command()),
        ]
        .concat();
        for line in pages.lines().filter(|line| line.starts_with(['.', '\''])) {
            let request = line.split(' ').next().unwrap();
            let known = [
                ".ie", ".el", ".TH", ".SH", ".TP", ".IP", ".PP", ".RS", ".RE", ".br",
            ];
            assert!(known.contains(&request), "{line}");
        }
    }
}
