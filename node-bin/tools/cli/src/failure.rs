//! Command failures, each with a message and an exit status.

use std::io::{self, Write};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use go_fmt::quoted;
use node_client::Error;

use crate::{ToolError, client::ClientError, values, wrap::fit_terminal};

/// Exit status when standard output is closed. A shell reports the same status for SIGPIPE.
const BROKEN_PIPE_STATUS: u8 = 141;

/// Why a command failed, and the exit status for it.
#[derive(Debug)]
pub struct Failure {
    /// The exit status.
    pub status: u8,
    /// The error message. Nothing is printed if it is empty.
    pub message: String,
}

/// The result of an `etcdctl` command.
pub type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// A failure with this exit status and message.
    pub fn new(status: u8, message: impl Into<String>) -> Failure {
        let message = message.into();
        Failure { status, message }
    }

    /// A failure caused by invalid arguments.
    pub fn arguments(message: impl Into<String>) -> Failure {
        Failure::new(128, message)
    }

    /// A failure caused by an unsupported option value.
    pub fn unsupported(message: impl Into<String>) -> Failure {
        Failure::new(4, message)
    }

    /// Adds `operation`, a description of the operation that failed, to the error message.
    pub fn context(self, operation: &str) -> Failure {
        let message = format!("{operation} ({})", self.message);
        Failure { message, ..self }
    }

    /// A failure to parse standard input.
    pub fn input(message: impl Into<String>) -> Failure {
        Failure::new(3, message)
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        let status = match error {
            ClientError::Rpc(Error::Login(_) | Error::Endpoint(_)) => 2,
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

/// Writes to standard output. If the pipe is closed, the command exits silently.
pub fn print(output: impl AsRef<[u8]>) -> Outcome {
    let mut stdout = io::stdout().lock();
    let result = stdout
        .write_all(output.as_ref())
        .and_then(|()| stdout.flush());
    result.map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::new(BROKEN_PIPE_STATUS, ""),
        _ => Failure::new(1, format!("cannot write the output: {error}")),
    })
}

/// Converts a parse error to upstream etcdctl's wording. If help was requested, prints it immediately.
pub fn usage_failure(error: clap::Error) -> Failure {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            let result = print(fit_terminal(&error.to_string()));
            result.err().unwrap_or_else(|| Failure::new(0, ""))
        }
        ErrorKind::UnknownArgument => Failure::new(
            1,
            format!("unknown flag: {}", context(ContextKind::InvalidArg)),
        ),
        ErrorKind::InvalidSubcommand => {
            let name = context(ContextKind::InvalidSubcommand);
            let message = format!(
                "unknown command {} for \"etcdctl\"\nRun 'etcdctl --help' for usage.",
                quoted(&name)
            );
            Failure::new(1, message)
        }
        _ => {
            let message = values::reword(&error).unwrap_or_else(|| error.to_string());
            Failure::new(
                1,
                message
                    .strip_prefix("error: ")
                    .unwrap_or(&message)
                    .trim_end(),
            )
        }
    }
}
