//! `etcdutl`: commands for snapshot files and for the data directory of a stopped member.
//!
//! The output matches upstream etcdutl's. Logs go to standard error.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

mod backup;
mod changes;
pub mod du;
mod migrate;
mod printer;
mod recover;
mod repair;
mod restore;

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
};
use clap_complete::Shell;
use kvstore::offline;
use node_cli::{ToolError, init_log, lenient, output, reference, snapshot_file, subcommand, wrap};
use node_config::version::{announced, short};

pub use self::{
    backup::Backup,
    restore::{Restore, restore_for_server},
};
use self::{
    du::Du,
    migrate::{Migrate, MigrateError},
    printer::Format,
    recover::Recover,
    repair::Repair,
    restore::RestoreError,
};

/// Exit status for an unsupported output format.
const EXIT_BAD_FORMAT: u8 = 4;
/// Exit status for invalid arguments.
const EXIT_BAD_ARGS: u8 = 128;

/// Offline tools for snapshot files and the data directories of stopped members
#[derive(Parser)]
#[command(name = "etcdutl")]
struct Etcdutl {
    #[command(subcommand)]
    command: EtcdutlCommand,
}

#[derive(Subcommand)]
enum EtcdutlCommand {
    /// Verifies and restores snapshots
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Inspects, exports, verifies and prunes a continuous backup
    #[command(subcommand)]
    Backup(Backup),
    Du(Du),
    Hashkv(Hash),
    /// Defragments a stopped member's database to free disk space
    Defrag {
        /// Data directory of the member
        #[arg(long)]
        data_dir: PathBuf,
    },
    Migrate(Migrate),
    Recover(Recover),
    Repair(Repair),
    /// Prints the version
    Version {
        /// Ignored, as in upstream etcdutl
        #[arg(hide = true)]
        _rest: Vec<String>,
    },
    /// Prints a shell completion script
    Completion {
        /// Shell to generate completions for
        shell: Shell,
    },
    /// Prints the manual page, for `man -l -`
    Man,
}

#[derive(Subcommand)]
#[expect(missing_docs, reason = "clap would use them as help texts")]
pub enum Snapshot {
    Restore(Restore),
    Status(Status),
}

/// Verifies a snapshot file and prints its hash, revision, key count, size and version
#[derive(Args)]
pub struct Status {
    /// Path to the snapshot file
    filename: PathBuf,
    /// Output format
    #[arg(short, long, default_value = "simple")]
    write_out: Format,
}

/// Prints the hash of a database file's key-value history, as used to compare members
#[derive(Args)]
pub struct Hash {
    /// Path to the database file
    filename: PathBuf,
    /// Last revision to hash; 0 means the latest
    #[arg(long, default_value = "0", allow_negative_numbers = true)]
    rev: i64,
    /// Output format
    #[arg(short, long, default_value = "simple")]
    write_out: Format,
}

impl Snapshot {
    /// Runs the command.
    pub fn run(self) -> Result<(), ToolError> {
        match self {
            Snapshot::Restore(restore) => restore.run().map_err(|error| match error {
                RestoreError::BumpFlagsMismatch => ToolError::Arguments(error.to_string()),
                _ => ToolError::Other(error.to_string()),
            })?,
            Snapshot::Status(Status {
                filename,
                write_out,
            }) => {
                let explain_error =
                    |error| ToolError::Other(snapshot_file::explain(&error, &filename));
                printer::status(
                    &offline::status(&filename).map_err(explain_error)?,
                    write_out,
                );
            }
        }
        Ok(())
    }
}

impl Hash {
    /// Runs the command.
    pub fn run(self) -> Result<(), ToolError> {
        printer::hash(&offline::hash_kv(&self.filename, self.rev)?, self.write_out);
        Ok(())
    }
}

/// Runs a command. `args` starts with the name of the program.
pub fn run(args: &[OsString]) -> ExitCode {
    let cli = match subcommand::parse(command(), args)
        .and_then(|matches| Etcdutl::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        Err(error) => {
            wrap::print_usage(&error);
            let reordered = subcommand::reorder_args(&command(), args);
            let is_snapshot = reordered.is_some_and(|reordered| reordered[1] == "snapshot");
            return ExitCode::from(parse_error_status(&error, is_snapshot));
        }
    };
    let Err(error) = cli.run() else {
        return ExitCode::SUCCESS;
    };
    eprintln!("Error: {error}");
    ExitCode::from(match error {
        ToolError::Arguments(_) => EXIT_BAD_ARGS,
        _ => 1,
    })
}

/// Returns the exit status for a command-line parse error. A wrong number of arguments has its own exit status only in
/// the `snapshot` commands.
fn parse_error_status(error: &clap::Error, is_snapshot: bool) -> u8 {
    let is_option = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(argument)) => argument.starts_with('-'),
        _ => false,
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => 0,
        // The output format is the only option with a fixed set of values.
        ErrorKind::InvalidValue if is_option => EXIT_BAD_FORMAT,
        ErrorKind::MissingRequiredArgument | ErrorKind::UnknownArgument
            if is_snapshot && !is_option =>
        {
            EXIT_BAD_ARGS
        }
        _ => 1,
    }
}

/// Builds the parser for all commands.
pub fn command() -> Command {
    lenient(Etcdutl::command())
}

impl Etcdutl {
    fn run(self) -> Result<(), ToolError> {
        // Do not enable logging for `recover`, `repair` and `backup`. They replay old Raft entries, whose log messages would look
        // like current events.
        if !matches!(
            self.command,
            EtcdutlCommand::Recover(_) | EtcdutlCommand::Repair(_) | EtcdutlCommand::Backup(_)
        ) {
            init_log()?;
        }
        match self.command {
            EtcdutlCommand::Snapshot(snapshot) => snapshot.run()?,
            EtcdutlCommand::Backup(backup) => backup.run()?,
            EtcdutlCommand::Du(du) => du.run()?,
            EtcdutlCommand::Hashkv(hash) => hash.run()?,
            EtcdutlCommand::Defrag { data_dir } => {
                let path = data_dir.join("member/snap/db");
                let (before, after) = offline::defragment(&path)?;
                let [before, after] = [before, after].map(output::bytes);
                tracing::info!(path = %path.display(), before, after, "finished defragmenting directory");
            }
            EtcdutlCommand::Migrate(migrate) => migrate.run().map_err(|error| match error {
                MigrateError::InvalidTarget(_) => ToolError::Arguments(error.to_string()),
                _ => ToolError::Other(error.to_string()),
            })?,
            EtcdutlCommand::Recover(recover) => recover
                .run()
                .map_err(|error| ToolError::Other(error.to_string()))?,
            EtcdutlCommand::Repair(repair) => repair
                .run()
                .map_err(|error| ToolError::Other(error.to_string()))?,
            EtcdutlCommand::Version { .. } => {
                println!("etcdutl version: {}", announced());
                println!("API version: {}", short(announced()));
            }
            EtcdutlCommand::Completion { shell } => {
                print!(
                    "{}",
                    reference::completion_script(shell, command(), "etcdutl")
                );
            }
            EtcdutlCommand::Man => print!("{}", reference::man_page(command())),
        }
        Ok(())
    }
}
