//! Runs a process in the background of a test or a workflow, and captures its output.

use std::{
    io::{Read, Write},
    process::{Command, ExitStatus, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, bail};

use crate::process::Process;

/// How long to wait for a process to print the expected text, or to exit.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A running background process, which is killed on drop.
pub struct BackgroundProcess {
    name: String,
    process: Process,
    chunks: Receiver<Vec<u8>>,
    /// Output that has not been consumed yet.
    unread_output: Vec<u8>,
}

impl BackgroundProcess {
    /// Spawns the command.
    pub fn start(command: &mut Command) -> Result<BackgroundProcess> {
        let name = command.get_program().to_string_lossy().into_owned();
        let mut process = Process::start(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let mut stdout = process
            .child
            .stdout
            .take()
            .context("a program has no output")?;
        let (sender, chunks) = mpsc::channel();
        // This thread exits when the process does, or when the receiver is dropped.
        thread::spawn(move || {
            let mut chunk = [0; 4096];
            while let Ok(len @ 1..) = stdout.read(&mut chunk) {
                if sender.send(chunk[..len].to_vec()).is_err() {
                    break;
                }
            }
        });
        Ok(BackgroundProcess {
            name,
            process,
            chunks,
            unread_output: Vec::new(),
        })
    }

    /// Writes a line to its stdin.
    pub fn write_line(&mut self, line: &str) -> Result<()> {
        let stdin = self
            .process
            .child
            .stdin
            .as_mut()
            .context("a program has no input")?;
        writeln!(stdin, "{line}").with_context(|| format!("{} does not read", self.name))
    }

    /// Waits until the process prints `text`. Any other output is an error.
    pub fn expect(&mut self, text: &str) -> Result<()> {
        while self.unread_output.len() < text.len() {
            let Ok(chunk) = self.chunks.recv_timeout(TIMEOUT) else {
                break;
            };
            self.unread_output.extend(chunk);
        }
        if !self.unread_output.starts_with(text.as_bytes()) {
            let actual = String::from_utf8_lossy(&self.unread_output);
            bail!("{} prints {actual:?}, not {text:?}", self.name);
        }
        self.unread_output.drain(..text.len());
        Ok(())
    }

    /// Waits for a line and returns it without the line break.
    pub fn read_line(&mut self) -> Result<String> {
        self.read_line_within(TIMEOUT)
    }

    /// Like [`Self::read_line`], for a process that may print nothing for a long time.
    pub fn read_line_within(&mut self, timeout: Duration) -> Result<String> {
        loop {
            if let Some(end) = self.unread_output.iter().position(|byte| *byte == b'\n') {
                let line = self.unread_output.drain(..=end).collect::<Vec<u8>>();
                return Ok(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            match self.chunks.recv_timeout(timeout) {
                Ok(chunk) => self.unread_output.extend(chunk),
                Err(error) => bail!("{} prints no line: {error}", self.name),
            }
        }
    }

    /// Closes its stdin and waits until the process exits. Returns the rest of its output.
    pub fn read_to_end(&mut self) -> Result<String> {
        self.wait()?;
        // The reader thread exits when the process does.
        while let Ok(chunk) = self.chunks.recv_timeout(TIMEOUT) {
            self.unread_output.extend(chunk);
        }
        Ok(String::from_utf8_lossy(&std::mem::take(&mut self.unread_output)).into_owned())
    }

    /// Interrupts the process as Ctrl-C does, and waits for it to exit. The process must install its own SIGINT
    /// handler, because a shell can start background processes with SIGINT ignored.
    pub fn interrupt(&mut self) -> Result<ExitStatus> {
        self.process.signal("INT")?;
        self.process.wait(TIMEOUT)
    }

    /// Closes its stdin and waits until the process exits.
    pub fn wait(&mut self) -> Result<ExitStatus> {
        self.process.child.stdin = None;
        self.process.wait(TIMEOUT)
    }
}
