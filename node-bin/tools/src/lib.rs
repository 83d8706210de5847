//! The command-line tools of `node-bin`: `etcdctl`, `etcdutl`, and the `doctor`, `snapshot`, `backup`, `defrag` and
//! `hashkv` commands.
//!
//! The binary acts as `etcdctl` or `etcdutl` when it is invoked under that name, or with that name as its first
//! argument.
//!
//! Options and output match upstream `etcdutl`, `etcdctl` and `etcd`, so existing scripts keep working. This crate only
//! selects the tool. The commands are implemented in `node-etcdctl`, `node-etcdutl` and `node-doctor`.
//!
//! Invariant: no tool modifies the files of a running member.

#![forbid(unsafe_code)]

mod reference;
#[cfg(test)]
mod tests;

use std::{
    error::Error,
    ffi::{OsStr, OsString},
    path::Path,
    process::ExitCode,
};

use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use node_cli::{check_log_init, init_log, lenient, subcommand, unused, wrap};
use node_config::LogConfig;
use node_doctor::Doctor;
use node_etcdctl::{Defragment, Save};
use node_telemetry::log;

pub use {node_cli::wrap::fit_terminal, node_etcdutl::restore_for_server};

/// Proxies, and tools for snapshot files and the data directories of stopped members
#[derive(Parser)]
#[command(name = "node-bin")]
struct Tools<P: Subcommand> {
    #[command(subcommand)]
    tool: Tool<P>,
}

#[derive(Subcommand)]
enum Tool<P: Subcommand> {
    /// Saves, verifies and restores snapshots
    #[command(subcommand, arg_required_else_help = false)]
    Snapshot(Snapshot),
    /// Inspects, exports, verifies and prunes a continuous backup
    #[command(subcommand, arg_required_else_help = false)]
    Backup(node_etcdutl::Backup),
    Doctor(Doctor),
    Defrag(Defragment),
    Hashkv(node_etcdutl::Hash),
    #[command(flatten)]
    Proxy(P),
    /// Prints a shell completion script
    Completion {
        /// Shell to generate completions for
        shell: Shell,
    },
    /// Prints the manual page, for `man -l -`
    Man,
}

#[derive(Subcommand)]
enum Snapshot {
    Save(Save),
    #[command(flatten)]
    File(node_etcdutl::Snapshot),
}

/// Whether an argument is the name or path of this binary. A flag such as `--data-dir=/var/lib/etcd` never is.
pub fn is_binary_name(argument: &OsStr, binary_name: &str) -> bool {
    !argument.as_encoded_bytes().starts_with(b"-")
        && Path::new(argument).file_name() == Some(binary_name.as_ref())
}

/// Returns the etcd tool selected by the program name or the first argument, and the arguments starting at that name.
fn select_tool(args: &[OsString]) -> Option<(&'static str, &[OsString])> {
    let tool_name = |arg: &OsString| {
        ["etcdctl", "etcdutl"]
            .into_iter()
            .find(|tool| is_binary_name(arg, tool))
    };
    let (arg0, rest) = args.split_first()?;
    let selected = tool_name(arg0).map(|name| (name, args));
    selected.or_else(|| Some((rest.first().and_then(tool_name)?, rest)))
}

/// Runs a tool if the arguments name one. Returns `None` if a member should start instead. `args` starts with the
/// program name.
///
/// `P` defines the proxy subcommands, and `serve` runs the selected one. The caller supplies both, so that this crate
/// does not depend on the server's listener code.
pub fn run<P: Subcommand, E: ToString>(
    args: &[OsString],
    serve: fn(P) -> Result<(), E>,
) -> Option<ExitCode> {
    match select_tool(args) {
        Some(("etcdctl", args)) => return Some(node_etcdctl::run(args)),
        Some(("etcdutl", args)) => return Some(node_etcdutl::run(args)),
        _ => {}
    }
    let command = lenient(Tools::<P>::command());
    let args = subcommand::reorder_args(&command, args)?;
    let matches = command.try_get_matches_from(args);
    let parsed = matches.and_then(|matches| Ok((Tools::from_arg_matches(&matches)?, matches)));
    let (tools, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => {
            wrap::print_usage(&error);
            return Some(ExitCode::from(error.exit_code() as u8));
        }
    };
    Some(match tools.run(&matches, serve) {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            eprintln!("Error: {error}");
            ExitCode::FAILURE
        }
    })
}

impl<P: Subcommand> Tools<P> {
    /// Runs the tool and returns its exit status.
    fn run<E: ToString>(
        self,
        matches: &ArgMatches,
        serve: fn(P) -> Result<(), E>,
    ) -> Result<u8, Box<dyn Error>> {
        match self.tool {
            Tool::Proxy(_) => check_log_init(log::init_queued(&LogConfig::default()))?,
            // `doctor` needs no log, because its findings already cover anything that would be logged.
            Tool::Doctor(_) => {}
            // `backup` does not log, because it replays old Raft entries whose messages would look like current events.
            Tool::Backup(_) => {}
            _ => init_log()?,
        }
        if !matches!(self.tool, Tool::Proxy(_)) {
            unused::report(matches);
        }
        match self.tool {
            Tool::Snapshot(Snapshot::Save(save)) => save.run()?,
            Tool::Snapshot(Snapshot::File(command)) => command.run()?,
            Tool::Backup(backup) => backup.run()?,
            Tool::Doctor(doctor) => return Ok(doctor.run()?),
            Tool::Defrag(defragment) => defragment.run()?,
            Tool::Hashkv(hash) => hash.run()?,
            Tool::Proxy(proxy) => {
                let result = unused::check_proxy(matches)
                    .and_then(|()| serve(proxy).map_err(|error| error.to_string()));
                log::flush();
                result?
            }
            Tool::Completion { shell } => {
                print!("{}", reference::completions(shell, Self::command()))
            }
            Tool::Man => print!("{}", reference::manual(Self::command())),
        }
        Ok(0)
    }
}
