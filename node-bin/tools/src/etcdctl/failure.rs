//! How a command fails: its message and its exit status.

use std::io::{self, Write};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use node_client::Error;

use crate::{ToolError, client::ClientError};

/// Status of a process whose output nobody reads: that of the signal SIGPIPE in a shell.
const NO_READER: u8 = 141;

/// Why a command failed, and the exit status for it.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(super) status: u8,
    pub(super) text: String,
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    pub(crate) fn new(status: u8, text: impl Into<String>) -> Failure {
        let text = text.into();
        Failure { status, text }
    }

    /// The arguments are wrong.
    pub(crate) fn arguments(text: impl Into<String>) -> Failure {
        Failure::new(128, text)
    }

    /// An option has a value that it does not support.
    pub(crate) fn unsupported(text: impl Into<String>) -> Failure {
        Failure::new(4, text)
    }

    /// The same failure, with what was being done.
    pub(super) fn within(self, doing: &str) -> Failure {
        let text = format!("{doing} ({})", self.text);
        Failure { text, ..self }
    }

    /// The standard input cannot be understood.
    pub(crate) fn input(text: impl Into<String>) -> Failure {
        Failure::new(3, text)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let status = match error {
            ClientError::Call(Error::Login(_) | Error::Endpoint(_)) => 2,
            _ => 1,
        };
        Failure::new(status, error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        ClientError::from(error).into()
    }
}

impl From<ToolError> for Failure {
    fn from(error: ToolError) -> Failure {
        Failure::new(1, error.to_string())
    }
}

/// Writes to the standard output. If nobody reads it, the command ends without a message.
pub(crate) fn print(output: impl AsRef<[u8]>) -> Outcome {
    let mut stdout = io::stdout().lock();
    let written = stdout
        .write_all(output.as_ref())
        .and_then(|()| stdout.flush());
    written.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(NO_READER, ""),
        _ => Failure::new(1, format!("cannot write the output: {error}")),
    })
}

/// What the parser does not understand, in etcdctl's words. Help is printed at once.
pub(super) fn misunderstood(error: clap::Error) -> Failure {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let printed = print(error.to_string());
            printed.err().unwrap_or_else(|| Failure::new(0, ""))
        }
        ErrorKind::UnknownArgument => Failure::new(
            1,
            format!("unknown flag: {}", context(ContextKind::InvalidArg)),
        ),
        ErrorKind::InvalidSubcommand => {
            let name = context(ContextKind::InvalidSubcommand);
            let text = format!(
                "unknown command {name:?} for \"etcdctl\"\nRun 'etcdctl --help' for usage."
            );
            Failure::new(1, text)
        }
        _ => {
            let text = error.to_string();
            Failure::new(1, text.strip_prefix("error: ").unwrap_or(&text).trim_end())
        }
    }
}
