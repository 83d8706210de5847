//! The command-line tools of `node-bin`: `etcdctl`, `etcdutl`, and the `doctor`, `snapshot`, `backup`, `defrag` and
//! `hashkv` commands.
//!
//! The program acts as `etcdctl` or `etcdutl` when it is invoked under that name, or with that name as its first
//! argument.
//!
//! Options and output match upstream `etcdutl`, `etcdctl` and `etcd`, so existing scripts keep working. File operations
//! are implemented in [`kvstore::offline`].
//!
//! Invariant: no tool modifies the files of a running member.

#![forbid(unsafe_code)]

mod backup;
mod cleanup;
mod client;
mod columns;
mod defragment;
mod doctor;
mod du;
mod etcdctl;
mod etcdutl;
mod message;
mod migrate;
mod names;
mod output;
mod password;
mod progress;
mod quotes;
mod reference;
mod repair;
mod restore;
mod save;
mod snapshot_file;
mod tunnel;
mod unused;
mod warn;
mod words;
mod wrap;

use std::{
    env,
    ffi::{OsStr, OsString},
    io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{
    Arg, ArgAction, ArgMatches, Command, CommandFactory, FromArgMatches, Parser, Subcommand,
    builder::{BoolishValueParser, Resettable},
};
use clap_complete::Shell;
use futures_util::future::select_all;
use kvstore::offline::OfflineError;
use node_config::{LogConfig, LogFormat};
use node_telemetry::log;
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
};

use self::{
    client::ClientError, defragment::Defragment, doctor::Doctor, migrate::MigrateError,
    restore::RestoreError, save::Save,
};
pub use self::{restore::restore_for_server, wrap::fit_terminal};

/// Why a tool failed.
#[derive(Debug, thiserror::Error)]
enum ToolError {
    /// A database file is invalid or in use.
    #[error(transparent)]
    File(#[from] OfflineError),
    /// Like `File`, with advice on what to do instead.
    #[error("{0}")]
    UnsuitableFile(String),
    /// A data directory cannot be restored.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// A data directory cannot be migrated.
    #[error(transparent)]
    Migrate(#[from] MigrateError),
    /// A data directory cannot be repaired.
    #[error(transparent)]
    Repair(#[from] repair::RepairError),
    /// A backup cannot be read.
    #[error(transparent)]
    Backup(#[from] node_backup::BackupError),
    /// An export must select exactly one state.
    #[error("specify exactly one of --before INDEX, --revision REVISION, --at TIME or --end")]
    NoState,
    /// This many histories in a backup had errors. The errors have already been printed.
    #[error("{0} of the backup histories failed")]
    Histories(usize),
    /// No history of a backup can be exported.
    #[error(
        "the backup has no base snapshot, so nothing can be restored; check the member's log for the cause"
    )]
    NoBase,
    /// Standard output is closed or full.
    #[error("cannot write the output: {0}")]
    Print(io::Error),
    /// A request to a member failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// `doctor` could not produce a diagnosis.
    #[error("{0}")]
    Doctor(String),
    /// A proxy cannot start.
    #[error("{0}")]
    Proxy(String),
    /// Some members could not be defragmented; their errors are printed.
    #[error("{0} of the members could not be defragmented")]
    Members(usize),
    /// The async runtime or logging could not be initialized.
    #[error("cannot start: {0}")]
    Start(String),
}

impl From<node_client::Error> for ToolError {
    fn from(error: node_client::Error) -> ToolError {
        ClientError::from(error).into()
    }
}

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
    Backup(backup::Backup),
    Doctor(Doctor),
    Defrag(Defragment),
    Hashkv(etcdutl::Hash),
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
    File(etcdutl::Snapshot),
}

/// Whether an argument is the name or path of this program. A flag such as `--data-dir=/var/lib/etcd` never is.
#[doc(hidden)]
pub fn names_program(argument: &OsStr, program: &str) -> bool {
    !argument.as_encoded_bytes().starts_with(b"-")
        && Path::new(argument).file_name() == Some(program.as_ref())
}

/// Returns the etcd tool selected by the program name or the first argument, and the arguments starting at that name.
fn tool(args: &[OsString]) -> Option<(&'static str, &[OsString])> {
    let named = |word: &OsString| {
        ["etcdctl", "etcdutl"]
            .into_iter()
            .find(|tool| names_program(word, tool))
    };
    let (own, rest) = args.split_first()?;
    let selected = named(own).map(|name| (name, args));
    selected.or_else(|| Some((rest.first().and_then(named)?, rest)))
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
    match tool(args) {
        Some(("etcdctl", args)) => return Some(etcdctl::run(args)),
        Some(("etcdutl", args)) => return Some(etcdutl::run(args)),
        _ => {}
    }
    let command = lenient(Tools::<P>::command());
    let args = words::first(&command, args)?;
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

/// Relaxes the parser to accept what scripts pass to etcd's tools: a value after a boolean flag (`--cluster=true`),
/// repeated options, and connection options on commands that do not need them. An empty environment variable is treated
/// as unset.
fn lenient(command: Command) -> Command {
    relaxed(command, &unused::OPTIONS)
}

fn relaxed(command: Command, options: &[Arg]) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(|inner| relaxed(inner, options));
    }
    let own: Vec<_> = command.get_arguments().map(Arg::get_long).collect();
    let more = options.iter().filter(|arg| !own.contains(&arg.get_long()));
    let more: Vec<Arg> = more.cloned().collect();
    let is_empty = |variable: &OsStr| env::var_os(variable).is_some_and(|value| value.is_empty());
    let without_empty = |arg: Arg| match arg.get_env().is_some_and(is_empty) {
        true => arg.env(Resettable::Reset),
        false => arg,
    };
    let command = command.args_override_self(true);
    let command = command.args(more).mut_args(without_empty);
    command.mut_args(|arg| match arg.get_action() {
        ArgAction::SetTrue => {
            let is_on = !arg.get_default_values().is_empty();
            arg.action(ArgAction::Set)
                .num_args(0..=1)
                .require_equals(true)
                .default_value(if is_on { "true" } else { "false" })
                .default_missing_value("true")
                .value_parser(BoolishValueParser::new())
        }
        _ => arg,
    })
}

impl<P: Subcommand> Tools<P> {
    /// Runs the tool and returns its exit status.
    fn run<E: ToString>(
        self,
        matches: &ArgMatches,
        serve: fn(P) -> Result<(), E>,
    ) -> Result<u8, ToolError> {
        match self.tool {
            Tool::Proxy(_) => keep_log(log::start_queued(&LogConfig::default()))?,
            // `doctor` needs no log, because its findings already cover anything that would be logged.
            Tool::Doctor(_) => {}
            // `backup` does not log, because it replays old Raft entries whose messages would look like current events.
            Tool::Backup(_) => {}
            _ => start_log()?,
        }
        if !matches!(self.tool, Tool::Proxy(_)) {
            unused::report(matches);
        }
        match self.tool {
            Tool::Snapshot(Snapshot::Save(save)) => save.run()?,
            Tool::Snapshot(Snapshot::File(command)) => command.run()?,
            Tool::Backup(backup) => backup.run()?,
            Tool::Doctor(doctor) => return doctor.run(),
            Tool::Defrag(defragment) => defragment.run()?,
            Tool::Hashkv(hash) => hash.run()?,
            Tool::Proxy(proxy) => {
                let served = unused::check_proxy(matches)
                    .and_then(|()| serve(proxy).map_err(|error| error.to_string()));
                log::flush();
                served.map_err(ToolError::Proxy)?
            }
            Tool::Completion { shell } => {
                print!("{}", reference::completions(shell, Self::command()))
            }
            Tool::Man => print!("{}", reference::manual(Self::command())),
        }
        Ok(0)
    }
}

/// Initializes logging to standard error.
fn start_log() -> Result<(), ToolError> {
    let log = LogConfig {
        format: LogFormat::Console,
        ..LogConfig::default()
    };
    keep_log(log::init(&log).map_err(Into::into))
}

/// Checks the result of initializing logging. If this tool initialized it, also sends panics to the log.
fn keep_log(started: Result<(), log::QueuedError>) -> Result<(), ToolError> {
    match started {
        Ok(()) => log::log_panics(),
        // The program that embeds this tool has already initialized logging.
        Err(log::QueuedError::Init(log::InitError::Twice)) => {}
        Err(error) => return Err(ToolError::Start(error.to_string())),
    }
    Ok(())
}

/// A runtime for the tools that talk to members.
fn runtime() -> Result<Runtime, ToolError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.map_err(|error| ToolError::Start(error.to_string()))
}

/// Returns a future that resolves on a termination signal or on any of `others`.
fn interruption(others: &[SignalKind]) -> Result<impl Future<Output = ()> + use<>, ToolError> {
    let usual = [SignalKind::interrupt(), SignalKind::terminate()];
    let kinds = usual.iter().chain(others).copied();
    let signals: io::Result<Vec<_>> = kinds.map(signal).collect();
    let mut signals = signals.map_err(|error| ToolError::Start(error.to_string()))?;
    Ok(async move {
        let received = signals.iter_mut().map(|signal| Box::pin(signal.recv()));
        select_all(received).await;
    })
}

/// Converts an option to a path. Returns `None` if it is empty, as happens when a script uses an unset variable.
fn path(given: &Option<String>) -> Option<PathBuf> {
    let given = given.as_ref().filter(|path| !path.is_empty());
    given.map(PathBuf::from)
}
