//! Reads a password from a pipe, or asks for it.
//!
//! Invariant: what is typed is never shown, wherever the output goes.

use std::{
    fs::File,
    io::{self, IsTerminal},
    os::fd::AsFd,
};

use console::Term;

/// What a command does with its standard input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    Unused,
    /// It reads its data there.
    Data,
}

/// The next line of a pipe on the standard input. A terminal is asked instead if it is the standard input, or if the pipe
/// has the command's data.
pub(crate) fn password(prompt: &str, input: Input) -> io::Result<String> {
    let stdin = io::stdin();
    let own = || File::options().read(true).write(true).open("/dev/tty");
    let terminal = match input {
        _ if stdin.is_terminal() => {
            Some(own().or_else(|_| stdin.as_fd().try_clone_to_owned().map(File::from))?)
        }
        Input::Data => own().ok(),
        Input::Unused => None,
    };
    let mut line = String::new();
    if let Some(terminal) = terminal {
        let terminal = Term::read_write_pair(terminal.try_clone()?, terminal);
        terminal.write_str(prompt)?;
        line = terminal.read_secure_line()?;
    } else {
        stdin.read_line(&mut line)?;
    }
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
