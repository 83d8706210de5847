//! `etcdutl`: commands for snapshot files and for the data directory of a stopped member.
//!
//! The output is that of Go's tool. Its log goes to the standard error.

use std::{ffi::OsString, path::PathBuf, process::ExitCode};

use clap::{
    Args, Command, CommandFactory, FromArgMatches, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
};
use clap_complete::Shell;
use kvstore::offline;
use node_config::version::{announced, short};

use super::{
    ToolError,
    backup::Backup,
    lenient,
    migrate::{Migrate, MigrateError},
    output::{self, Format},
    reference,
    repair::Repair,
    restore::{Restore, RestoreError},
    start_log, words,
};

/// Status for an unsupported format.
const FORMAT: u8 = 4;
/// Status for wrong arguments.
const ARGUMENTS: u8 = 128;

/// Commands for snapshot files and for the data directory of a stopped member
#[derive(Parser)]
#[command(name = "etcdutl")]
struct Etcdutl {
    #[command(subcommand)]
    command: Utility,
}

#[derive(Subcommand)]
enum Utility {
    /// Checks and restores snapshots
    #[command(subcommand)]
    Snapshot(Snapshot),
    /// Reads, checks and prunes a continuous backup
    #[command(subcommand)]
    Backup(Backup),
    Hashkv(Hash),
    /// Frees the unused space of a stopped member's database
    Defrag {
        /// Data directory of the member
        #[arg(long)]
        data_dir: PathBuf,
    },
    Migrate(Migrate),
    Repair(Repair),
    /// Prints the version
    Version {
        /// Ignored, as Go's tool does
        #[arg(hide = true)]
        _rest: Vec<String>,
    },
    /// Prints the completions for a shell
    Completion {
        /// The shell
        shell: Shell,
    },
    /// Prints the manual page, for `man -l -`
    Man,
}

#[derive(Subcommand)]
pub(crate) enum Snapshot {
    Restore(Restore),
    Status(Status),
}

/// Checks a snapshot file and prints hash, revision, number of keys, size and version
#[derive(Args)]
pub(crate) struct Status {
    /// The file
    filename: PathBuf,
    /// Output format
    #[arg(short, long, default_value = "simple")]
    write_out: Format,
}

/// Prints the hash of a database file that members compare
#[derive(Args)]
pub(crate) struct Hash {
    /// The file
    filename: PathBuf,
    /// Last revision to hash; 0 is the newest
    #[arg(long, default_value = "0", allow_negative_numbers = true)]
    rev: i64,
    /// Output format
    #[arg(short, long, default_value = "simple")]
    write_out: Format,
}

impl Snapshot {
    pub(crate) fn run(self) -> Result<(), ToolError> {
        match self {
            Snapshot::Restore(restore) => restore.run()?,
            Snapshot::Status(Status {
                filename,
                write_out,
            }) => output::status(&offline::status(&filename)?, write_out),
        }
        Ok(())
    }
}

impl Hash {
    pub(crate) fn run(self) -> Result<(), ToolError> {
        output::hash(&offline::hash_kv(&self.filename, self.rev)?, self.write_out);
        Ok(())
    }
}

/// Runs a command. `args` starts with the name of the program.
pub(crate) fn run(args: &[OsString]) -> ExitCode {
    let given = match words::parse(command(), args)
        .and_then(|matches| Etcdutl::from_arg_matches(&matches))
    {
        Ok(given) => given,
        Err(error) => {
            // If the terminal is gone, the error cannot be shown.
            let _ = error.print();
            let words = words::first(&command(), args);
            let is_snapshot = words.is_some_and(|words| words[1] == "snapshot");
            return ExitCode::from(refused(&error, is_snapshot));
        }
    };
    let Err(error) = given.run() else {
        return ExitCode::SUCCESS;
    };
    eprintln!("Error: {error}");
    ExitCode::from(match error {
        ToolError::Restore(RestoreError::BumpAlone)
        | ToolError::Migrate(MigrateError::Target(_)) => ARGUMENTS,
        _ => 1,
    })
}

/// The exit status for what the parser refuses. Only the commands of `snapshot` have an own one for a wrong number of
/// arguments.
fn refused(error: &clap::Error, is_snapshot: bool) -> u8 {
    let is_option = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(argument)) => argument.starts_with('-'),
        _ => false,
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => 0,
        // The only option with a list of values is the format.
        ErrorKind::InvalidValue if is_option => FORMAT,
        ErrorKind::MissingRequiredArgument | ErrorKind::UnknownArgument
            if is_snapshot && !is_option =>
        {
            ARGUMENTS
        }
        _ => 1,
    }
}

pub(crate) fn command() -> Command {
    lenient(Etcdutl::command())
}

impl Etcdutl {
    fn run(self) -> Result<(), ToolError> {
        // These replay old entries. Their log lines would read like news.
        if !matches!(self.command, Utility::Repair(_) | Utility::Backup(_)) {
            start_log()?;
        }
        match self.command {
            Utility::Snapshot(snapshot) => snapshot.run()?,
            Utility::Backup(backup) => backup.run()?,
            Utility::Hashkv(hash) => hash.run()?,
            Utility::Defrag { data_dir } => {
                let path = data_dir.join("member/snap/db");
                let (before, after) = offline::defragment(&path)?;
                let [before, after] = [before, after].map(output::bytes);
                tracing::info!(path = %path.display(), before, after, "finished defragmenting directory");
            }
            Utility::Migrate(migrate) => migrate.run()?,
            Utility::Repair(repair) => repair.run()?,
            Utility::Version { .. } => {
                println!("etcdutl version: {}", announced());
                println!("API version: {}", short(announced()));
            }
            Utility::Completion { shell } => {
                print!("{}", reference::script(shell, command(), "etcdutl"));
            }
            Utility::Man => print!("{}", reference::page(command())),
        }
        Ok(())
    }
}
