//! One way in which a deployment starts a member: its command line, environment and configuration file.

use std::collections::BTreeMap;

/// What starts the server.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Launcher {
    /// The command is executed as it is, for example by the kubelet.
    #[default]
    Exec,
    /// A systemd unit with `Type=notify`, which waits for `READY=1`.
    Systemd,
    /// Docker, which appends the command to the image's entry point. node-bin's image has one; etcd's has none.
    Docker,
}

/// The settings of one member. No argument or variable contains whitespace.
#[derive(Default)]
pub struct Invocation {
    pub name: &'static str,
    /// Where the flags, variables and paths come from.
    pub source: &'static str,
    pub launcher: Launcher,
    /// Whitespace-separated `NAME=value` pairs.
    pub env_vars: String,
    /// The program and its arguments.
    pub command: String,
    /// The content of the file that `--config-file` names.
    pub config_file: String,
    /// Directories that exist before the start, such as mount points of volumes.
    pub directories: &'static [&'static str],
    /// The working directory, if it is not `/`.
    pub working_directory: Option<&'static str>,
}

impl Invocation {
    /// The first word of the command.
    pub fn program(&self) -> &str {
        self.command.split_whitespace().next().unwrap_or_default()
    }

    /// The flags, each with its value if that is a separate word.
    pub fn arguments(&self) -> Vec<Vec<&str>> {
        let words: Vec<_> = self.command.split_whitespace().skip(1).collect();
        let flags = words.chunk_by(|_, next| !next.starts_with('-'));
        flags.map(<[_]>::to_vec).collect()
    }

    /// The command-line arguments, with the one at index `first_arg` moved to the front.
    pub fn reordered_args(&self, first_arg: usize) -> Vec<&str> {
        let mut arguments = self.arguments();
        if let Some(leading_args) = arguments.get_mut(..=first_arg) {
            leading_args.rotate_right(1);
        }
        arguments.concat()
    }

    /// The environment, in order: a later value overrides an earlier one.
    pub fn env_vars(&self) -> impl Iterator<Item = (&str, &str)> {
        let assignments = self.env_vars.split_whitespace();
        assignments.filter_map(|assignment| assignment.split_once('='))
    }

    /// All settings by their flag names, wherever they are given. The host is prepared from these.
    pub fn settings(&self) -> BTreeMap<String, String> {
        let mut settings = BTreeMap::new();
        for (name, value) in self.env_vars() {
            if let Some(name) = name.strip_prefix("ETCD_") {
                settings.insert(name.to_lowercase().replace('_', "-"), value.into());
            }
        }
        for argument in self.arguments() {
            let argument = argument.join("=");
            if let Some((name, value)) = argument.trim_start_matches('-').split_once('=') {
                settings.insert(name.into(), value.into());
            }
        }
        let mut prefix = "";
        for line in self.config_file.lines() {
            if !line.starts_with(' ') {
                let is_peer_section = line == "peer-transport-security:";
                prefix = if is_peer_section { "peer-" } else { "" };
            }
            if let Some((name, value)) = line.trim().split_once(": ") {
                settings.insert(format!("{prefix}{name}"), value.into());
            }
        }
        settings
    }

    /// Identifies one start in a report.
    pub fn describe(&self, first_arg: usize) -> String {
        let label = format!("{} (from {})", self.name, self.source);
        match self.arguments().get(first_arg) {
            Some(argument) => format!("{label}, with `{}` first", argument.join(" ")),
            None => label,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_moves_to_the_front_with_its_value() {
        let invocation = Invocation {
            command: "etcd --a=1 --b -c 3 --d".into(),
            ..Invocation::default()
        };
        assert_eq!(
            invocation.reordered_args(0),
            ["--a=1", "--b", "-c", "3", "--d"]
        );
        assert_eq!(
            invocation.reordered_args(2),
            ["-c", "3", "--a=1", "--b", "--d"]
        );
    }
}
