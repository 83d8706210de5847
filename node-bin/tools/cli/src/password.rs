//! Reads a password from a pipe or prompts for it.
//!
//! Invariant: typed input is never echoed, even if the output is redirected.

use std::{
    fs::File,
    io::{self, IsTerminal},
    os::fd::AsFd,
};

use console::Term;

/// How a command uses standard input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Input {
    /// The command does not read it, so it may carry the password.
    Unused,
    /// The command reads its data from standard input.
    Data,
}

/// Reads the next line from piped standard input. Prompts on the terminal instead if standard input is a terminal or
/// carries the command's data.
pub fn read_password(prompt: &str, input: Input) -> io::Result<String> {
    let stdin = io::stdin();
    let open_tty = || File::options().read(true).write(true).open("/dev/tty");
    let terminal = match input {
        _ if stdin.is_terminal() => {
            Some(open_tty().or_else(|_| stdin.as_fd().try_clone_to_owned().map(File::from))?)
        }
        Input::Data => open_tty().ok(),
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
