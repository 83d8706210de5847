//! `node-bin completion SHELL` and `node-bin man`, generated from the flag table and the tools' clap definitions.

use clap::Command;
use clap_complete::Shell;
use clap_mangen::Man;
use node_cli::reference::{completion_script, describe_all};
use node_config::{help, version};

/// Generates shell completions for the tools and for the server flags that have an effect.
pub(crate) fn completions(shell: Shell, tools: Command) -> String {
    let flags = help::used_flags().map(help::argument);
    completion_script(shell, tools.args(flags), "node-bin")
}

/// The manual page, for `man` and `groff -man`.
pub(crate) fn manual(tools: Command) -> String {
    // The synopsis lines of the usage text, without their descriptions.
    let synopsis = help::usage().lines().map(str::trim);
    let synopsis: Vec<&str> = synopsis
        .filter(|line| line.starts_with("node-bin"))
        .collect();
    let mut server_command = Command::new("node-bin")
        .about("a key-value store compatible with the etcd API and data directory")
        .long_about(
            "Flags can also be set through environment variables, such as ETCD_DATA_DIR for --data-dir.\n\
             Setting both is an error. Flags may start with one or two dashes.",
        )
        .override_usage(synopsis.join("\n"))
        .disable_help_flag(true);
    for (heading, flags) in help::groups() {
        let flags = flags.into_iter().map(help::argument);
        server_command = server_command.next_help_heading(heading).args(flags);
    }
    let mut page = Vec::new();
    // Writing to memory cannot fail.
    let _ = Man::new(server_command)
        .source(version::BUILD)
        .render(&mut page);
    describe_all(tools, &mut page);
    String::from_utf8_lossy(&page).into_owned()
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use clap::{CommandFactory, ValueEnum};
    use node_cli::reference;
    use node_proxy::Proxy;

    use super::*;
    use crate::Tools;

    #[test]
    fn completions_for_every_shell_include_all_flags_and_commands() {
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
        assert_completions(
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
        let etcdctl = completion_script(Shell::Bash, node_etcdctl::command(), "etcdctl");
        assert_completions(
            &etcdctl,
            "etcdctl",
            &[
                ("end", "endpoint"),
                ("endpoint st", "status"),
                ("lease keep-alive --on", "--once"),
                ("make-mirror --dest-pre", "--dest-prefix"),
            ],
        );
        let etcdutl = completion_script(Shell::Bash, node_etcdutl::command(), "etcdutl");
        assert_completions(
            &etcdutl,
            "etcdutl",
            &[
                ("snapshot re", "restore"),
                ("migrate --ta", "--target-version"),
            ],
        );
    }

    /// Checks how bash completes the last word of each command line.
    fn assert_completions(script: &str, bin_name: &str, cases: &[(&str, &str)]) {
        // Values without a fixed set of choices are completed as file names, so run in an empty directory.
        let dir = tempfile::tempdir().unwrap();
        let function = bin_name.replace('-', "__");
        for (line, expected) in cases {
            let test_script = format!(
                "{script}\nCOMP_WORDS=({bin_name} {line})\nCOMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))\n\
                 _{function} {bin_name} \"${{COMP_WORDS[COMP_CWORD]}}\" \"${{COMP_WORDS[COMP_CWORD-1]}}\"\n\
                 echo \"${{COMPREPLY[*]}}\""
            );
            // The script is too long to pass as an argument.
            let file = tempfile::NamedTempFile::new().unwrap();
            fs::write(&file, test_script).unwrap();
            let mut bash = Command::new("bash");
            let output = bash.arg(file.path()).current_dir(&dir).output().unwrap();
            let completed = String::from_utf8_lossy(&output.stdout);
            assert_eq!(completed.trim_end(), *expected, "{line}: {output:?}");
        }
    }

    #[test]
    fn the_man_page_has_every_flag_and_command() {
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
    fn the_etcdctl_man_page_lists_shared_options_once() {
        let page = reference::man_page(node_etcdctl::command());
        let section =
            "\n.SH \"etcdctl get\"\n\\fBetcdctl get [OPTIONS] KEY [END]\\fR\n.PP\nPrints a key";
        assert!(page.contains(section), "{page}");
        for option in ["detail", "endpoints", "hex"] {
            let option = format!("\\fB\\-\\-{option}\\fR");
            assert_eq!(page.matches(&option).count(), 1, "{option}");
        }
    }

    #[test]
    fn help_text_is_not_interpreted_as_a_groff_request() {
        let page = manual(Tools::<Proxy>::command());
        // The help text starts with an apostrophe, which groff would treat as the start of a request.
        assert!(page.contains("\n\\*(Aqnew\\*(Aq to start a new cluster"));
        let pages = [
            page,
            reference::man_page(node_etcdctl::command()),
            reference::man_page(node_etcdutl::command()),
        ]
        .concat();
        for line in pages.lines().filter(|line| line.starts_with(['.', '\''])) {
            let request = line.split(' ').next().unwrap();
            let known_requests = [
                ".ie", ".el", ".TH", ".SH", ".TP", ".IP", ".PP", ".RS", ".RE", ".br",
            ];
            assert!(known_requests.contains(&request), "{line}");
        }
    }
}
