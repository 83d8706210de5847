//! A program that runs in the background of a test or a workflow, and its output.

use std::{
    io::{Read, Write},
    process::{Command, ExitStatus, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};

use crate::process::Process;

/// Longest time for a program to print the expected text, or to exit.
const DEADLINE: Duration = Duration::from_secs(20);

/// A running program. Dropping it kills the program.
pub struct Background {
    name: String,
    process: Process,
    pieces: Receiver<Vec<u8>>,
    /// Output that no call has consumed.
    printed: Vec<u8>,
}

impl Background {
    /// Starts the program.
    pub fn start(command: &mut Command) -> Result<Background> {
        let name = command.get_program().to_string_lossy().into_owned();
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let mut output = process
            .child
            .stdout
            .take()
            .context("a program has no output")?;
        let (sender, pieces) = mpsc::channel();
        // This thread ends with the process or with the receiver.
        thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(read @ 1..) = output.read(&mut piece) {
                if sender.send(piece[..read].to_vec()).is_err() {
                    break;
                }
            }
        });
        Ok(Background {
            name,
            process,
            pieces,
            printed: Vec::new(),
        })
    }

    /// Writes a line to its stdin.
    pub fn say(&mut self, line: &str) -> Result<()> {
        let input = self
            .process
            .child
            .stdin
            .as_mut()
            .context("a program has no input")?;
        writeln!(input, "{line}").with_context(|| format!("{} does not read", self.name))
    }

    /// Waits until the program prints `text`. Any other output is an error.
    pub fn expect(&mut self, text: &str) -> Result<()> {
        while self.printed.len() < text.len() {
            let Ok(piece) = self.pieces.recv_timeout(DEADLINE) else {
                break;
            };
            self.printed.extend(piece);
        }
        if !self.printed.starts_with(text.as_bytes()) {
            let printed = String::from_utf8_lossy(&self.printed);
            bail!("{} prints {printed:?}, not {text:?}", self.name);
        }
        self.printed.drain(..text.len());
        Ok(())
    }

    /// Waits for a line and returns it without the line break.
    pub fn line(&mut self) -> Result<String> {
        self.line_within(DEADLINE)
    }

    /// As [`Self::line`], for a program that prints nothing for a long time.
    pub fn line_within(&mut self, time_max: Duration) -> Result<String> {
        loop {
            if let Some(end) = self.printed.iter().position(|byte| *byte == b'\n') {
                let line = self.printed.drain(..=end).collect::<Vec<u8>>();
                return Ok(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            match self.pieces.recv_timeout(time_max) {
                Ok(piece) => self.printed.extend(piece),
                Err(error) => bail!("{} prints no line: {error}", self.name),
            }
        }
    }

    /// Closes its stdin and waits until the program exits. Returns the rest of its output.
    pub fn rest(&mut self) -> Result<String> {
        self.wait()?;
        // The thread that reads the output ends with the process.
        while let Ok(piece) = self.pieces.recv_timeout(DEADLINE) {
            self.printed.extend(piece);
        }
        Ok(String::from_utf8_lossy(&std::mem::take(&mut self.printed)).into_owned())
    }

    /// Interrupts the program as Ctrl-C does, and waits for its exit. The program must handle SIGINT itself: a shell can
    /// start background programs so that they ignore it.
    pub fn interrupt(&mut self) -> Result<ExitStatus> {
        self.process.signal("INT")?;
        self.process.wait(DEADLINE)
    }

    /// Closes its stdin and waits until the program exits.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        self.process.child.stdin = None;
        self.process.wait(DEADLINE)
    }
}
