//! Extracts commands from the pages of the manual, so that the tests run exactly what is printed.

use std::{collections::BTreeSet, fs};

use anyhow::{Context, Result, bail};

use super::invocation::{Invocation, Launcher};
use crate::workspace;

/// Commands that are compared with etcd: a name, a prefix of the command, and the text that replaces its `…`.
const COMPARED_COMMANDS: [(&str, &str, &str); 3] = [
    ("manual: in place of etcd", "node-bin --name n1", ""),
    (
        "manual: Unix socket",
        "node-bin --listen-client-urls=unix:",
        "--advertise-client-urls=https://10.0.0.1:2379 \
         --cert-file=/etc/etcd/n1.crt --key-file=/etc/etcd/n1.key",
    ),
    (
        "manual: traces",
        "node-bin --enable-distributed-tracing",
        "",
    ),
];

/// The commands and settings that the manual prints, and the packaged files that it refers to.
#[derive(Default)]
pub struct Manual {
    /// The commands in code blocks, without prompts and comments.
    commands: BTreeSet<String>,
    /// The code spans in running text.
    spans: BTreeSet<String>,
    /// Each code block with the name of its page.
    blocks: Vec<(String, String)>,
    unit: String,
    debian_drop_in: String,
    pub containerfile: String,
}

impl Manual {
    pub fn read() -> Result<Manual> {
        let root = workspace::root().join("node-bin");
        let mut manual = Manual {
            unit: workspace::read(&root.join("dist/node-bin.service"))?,
            debian_drop_in: workspace::read(&root.join("dist/debian/debian.conf"))?,
            containerfile: workspace::read(&root.join("dist/Containerfile"))?,
            ..Manual::default()
        };
        for entry in fs::read_dir(root.join("docs"))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // `cargo xtask tutorial` runs the tutorial. The runbooks, in a subdirectory, each need a fault and are not run.
            if name.ends_with(".md") && name != "tutorial.md" {
                manual.add_page(&name, &workspace::read(&entry.path())?);
            }
        }
        Ok(manual)
    }

    fn add_page(&mut self, name: &str, page: &str) {
        let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        for text in page.split("```").step_by(2) {
            let spans = text.split('`').skip(1).step_by(2);
            self.spans.extend(spans.map(one_line));
        }
        let blocks = page.split("```").skip(1).step_by(2);
        for (language, block) in blocks.filter_map(|block| block.split_once('\n')) {
            for line in block.replace("\\\n", " ").lines() {
                let command = match (language, line.trim_start().split_once(' ')) {
                    ("console", Some(("$" | "#", command))) => command,
                    ("sh", _) => line,
                    _ => continue,
                };
                let command = command.split_once(" # ").map_or(command, |parts| parts.0);
                self.commands.insert(one_line(command));
            }
            self.blocks.push((name.into(), block.into()));
        }
    }

    /// The command that equals `prefix`, or else the only one that starts with it. Code blocks take precedence over
    /// spans.
    pub fn command(&self, prefix: &str) -> Result<&str> {
        if let Some(exact) = self.commands.get(prefix).or(self.spans.get(prefix)) {
            return Ok(exact);
        }
        for commands in [&self.commands, &self.spans] {
            let candidates: Vec<_> = commands
                .iter()
                .filter(|command| command.starts_with(prefix))
                .collect();
            match candidates[..] {
                [] => {}
                [command] => return Ok(command),
                _ => bail!("several commands in the manual start with `{prefix}`: {candidates:?}"),
            }
        }
        bail!("no command in the manual starts with `{prefix}`")
    }

    /// The member invocations in the manual that etcd can run too.
    pub fn invocations(&self) -> Result<Vec<Invocation>> {
        let mut invocations = vec![
            Invocation {
                name: "manual: systemd unit",
                ..systemd_invocation(&self.unit, self.block("operations.md", "ETCD_NAME=")?)?
            },
            Invocation {
                name: "manual: Debian package for Patroni",
                ..systemd_invocation(
                    &format!("{}\n{}", self.unit, self.debian_drop_in),
                    self.block("installation.md", "ETCD_NAME=")?,
                )?
            },
            Invocation {
                name: "manual: kubeadm manifest",
                command: self.kubeadm_command()?,
                directories: &["/var/lib/etcd"],
                ..Invocation::default()
            },
        ];
        for (name, prefix, rest) in COMPARED_COMMANDS {
            invocations.push(Invocation {
                name,
                command: self.command(prefix)?.replace('…', rest),
                directories: &["/run/etcd"],
                ..Invocation::default()
            });
        }
        for invocation in &mut invocations {
            invocation.source = "node-bin/docs";
        }
        Ok(invocations)
    }

    /// The `command` of the static pod.
    pub fn kubeadm_command(&self) -> Result<String> {
        let lines = self.block("installation.md", "kind: Pod")?.lines();
        let items = lines.skip_while(|line| line.trim() != "command:").skip(1);
        let args = items.map_while(|line| line.trim().strip_prefix("- "));
        Ok(args.collect::<Vec<_>>().join(" "))
    }

    /// The first code block of a page that contains `text`.
    fn block(&self, page: &str, text: &str) -> Result<&str> {
        let mut blocks = self.blocks.iter();
        let entry = blocks.find(|(name, block)| name == page && block.contains(text));
        Ok(&entry
            .with_context(|| format!("{page} has no block with `{text}`"))?
            .1)
    }
}

/// What systemd would execute for a unit and its environment file. `cargo xtask dist` tests the unit's other directives.
fn systemd_invocation(unit: &str, environment_file: &str) -> Result<Invocation> {
    let values = |key| unit.lines().filter_map(move |line| line.strip_prefix(key));
    let variables: Vec<_> = values("Environment=").chain([environment_file]).collect();
    let command = values("ExecStart=").next_back().context("no ExecStart")?;
    Ok(Invocation {
        launcher: Launcher::Systemd,
        env_vars: variables.join(" "),
        command: command.replace("$DAEMON_ARGS", ""),
        directories: &["/var/lib/etcd"],
        ..Invocation::default()
    })
}

#[cfg(test)]
mod tests {
    use super::{super::recipes::Recipe, *};

    #[test]
    fn commands_are_found_without_prompts_comments_and_line_breaks() {
        let mut manual = Manual::default();
        let page = "Run `tool\nd`:\n  ```console\n  $ tool a \\\n    b  # why\n  output\n  # tool c\n  ```\n";
        manual.add_page("page.md", page);
        assert_eq!(
            manual.commands,
            ["tool a b", "tool c"].map(String::from).into()
        );
        assert_eq!(manual.command("tool a").unwrap(), "tool a b");
        assert_eq!(manual.command("tool d").unwrap(), "tool d");
        assert!(manual.command("tool").is_err() && manual.command("output").is_err());
    }

    #[test]
    fn every_node_bin_command_in_the_manual_is_tested() {
        let manual = Manual::read().unwrap();
        let recipes = Recipe::all().unwrap();
        manual.invocations().unwrap();
        let prefixes = recipes.iter().flat_map(Recipe::commands);
        let prefixes = prefixes.chain(COMPARED_COMMANDS.map(|(_, prefix, _)| prefix));
        let tested_commands: Vec<_> = prefixes
            .map(|prefix| manual.command(prefix).unwrap())
            .collect();
        let runs_node_bin = |command: &str| {
            let prefixes = ["etcd ", "node-bin ", "podman run "];
            prefixes.iter().any(|prefix| command.starts_with(prefix))
                || command.contains("etcdctl ")
                || command.contains("etcdutl ")
        };
        let mut untested_commands: Vec<_> = manual.commands.iter().map(String::as_str).collect();
        untested_commands
            .retain(|command| runs_node_bin(command) && !tested_commands.contains(command));
        assert!(
            untested_commands.is_empty(),
            "add these to a script in compare/settings/deployments/recipes: {untested_commands:#?}"
        );
    }
}
