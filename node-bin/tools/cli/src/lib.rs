//! The conventions that all command-line tools of `node-bin` follow: argument parsing, connection options, terminal
//! output and signal handling.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

pub mod cleanup;
pub mod client;
pub mod columns;
pub mod failure;
pub mod names;
pub mod output;
pub mod password;
pub mod progress;
pub mod quotes;
pub mod reference;
pub mod snapshot_file;
pub mod subcommand;
mod tunnel;
pub mod unused;
pub mod values;
pub mod warn;
pub mod wrap;

use std::{env, ffi::OsStr, io, path::PathBuf};

use clap::{
    Arg, ArgAction, Command,
    builder::{BoolishValueParser, Resettable},
};
use futures_util::future::select_all;
use kvstore::offline::OfflineError;
use node_config::{LogConfig, LogFormat};
use node_telemetry::log;
use tokio::{
    runtime::Runtime,
    signal::unix::{SignalKind, signal},
};

use self::client::ClientError;

/// The value of `--bump-revision` in the restore commands that the tools suggest. A cluster needs more than a week at
/// 1000 writes per second to create this many revisions.
pub const SUGGESTED_REVISION_BUMP: u64 = 1_000_000_000;

/// Returns a larger bump if [`SUGGESTED_REVISION_BUMP`] leaves too little margin for data that is this many revisions behind.
/// The result is rounded so that further writes rarely change it, because members that are restored with different bumps
/// diverge.
pub fn larger_revision_bump(revisions_behind: u64) -> Option<u64> {
    let steps = revisions_behind / SUGGESTED_REVISION_BUMP + 2;
    (revisions_behind > SUGGESTED_REVISION_BUMP / 2).then(|| steps * SUGGESTED_REVISION_BUMP)
}

/// Why a tool failed.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// A database file is invalid or in use.
    #[error(transparent)]
    File(#[from] OfflineError),
    /// Standard output is closed or full.
    #[error("cannot write the output: {0}")]
    Print(io::Error),
    /// A request to a member failed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The async runtime or logging could not be initialized.
    #[error("cannot start: {0}")]
    Start(String),
    /// The arguments were parsed, but the command rejects their values.
    #[error("{0}")]
    Arguments(String),
    /// A failure that is specific to one command.
    #[error("{0}")]
    Other(String),
}

impl From<node_client::Error> for ToolError {
    fn from(error: node_client::Error) -> ToolError {
        ClientError::from(error).into()
    }
}

/// Relaxes the parser to accept what scripts pass to etcd's tools: a value after a boolean flag (`--cluster=true`),
/// repeated options, and connection options on commands that do not need them. An empty environment variable is treated
/// as unset.
pub fn lenient(command: Command) -> Command {
    relax(command, &unused::OPTIONS)
}

fn relax(command: Command, options: &[Arg]) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(|subcommand| relax(subcommand, options));
    }
    let existing: Vec<_> = command.get_arguments().map(Arg::get_long).collect();
    let extra = options
        .iter()
        .filter(|arg| !existing.contains(&arg.get_long()));
    let extra: Vec<Arg> = extra.cloned().collect();
    let is_empty = |variable: &OsStr| env::var_os(variable).is_some_and(|value| value.is_empty());
    let ignore_empty_env = |arg: Arg| {
        if arg.get_env().is_some_and(is_empty) {
            arg.env(Resettable::Reset)
        } else {
            arg
        }
    };
    let command = command.args_override_self(true);
    let command = command.args(extra).mut_args(ignore_empty_env);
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

/// Initializes logging to standard error.
pub fn init_log() -> Result<(), ToolError> {
    let log = LogConfig {
        format: LogFormat::Console,
        ..LogConfig::default()
    };
    check_log_init(log::init(&log))
}

/// Checks the result of initializing logging. If this tool initialized it, also sends panics to the log.
pub fn check_log_init(init_result: Result<(), log::InitError>) -> Result<(), ToolError> {
    match init_result {
        Ok(()) => log::log_panics(),
        // The binary that embeds this tool has already initialized logging.
        Err(log::InitError::Twice) => {}
        Err(error) => return Err(ToolError::Start(error.to_string())),
    }
    Ok(())
}

/// A runtime for the tools that talk to members.
pub fn runtime() -> Result<Runtime, ToolError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build();
    runtime.map_err(|error| ToolError::Start(error.to_string()))
}

/// Returns a future that resolves on a termination signal or on any of `others`.
pub fn shutdown_signal(
    others: &[SignalKind],
) -> Result<impl Future<Output = ()> + use<>, ToolError> {
    let termination_signals = [SignalKind::interrupt(), SignalKind::terminate()];
    let kinds = termination_signals.iter().chain(others).copied();
    let signals: io::Result<Vec<_>> = kinds.map(signal).collect();
    let mut signals = signals.map_err(|error| ToolError::Start(error.to_string()))?;
    Ok(async move {
        let received = signals.iter_mut().map(|signal| Box::pin(signal.recv()));
        select_all(received).await;
    })
}

/// Converts an option to a path. Returns `None` if it is empty, as happens when a script uses an unset variable.
pub fn optional_path(option: &Option<String>) -> Option<PathBuf> {
    let option = option.as_ref().filter(|path| !path.is_empty());
    option.map(PathBuf::from)
}
