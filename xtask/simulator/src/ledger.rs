//! The application used by `--replica`: an append-only list of numbers, stored in memory or in its own file.
//!
//! Each response carries the length and the hash of the list, which identify a unique position in the history.

use std::{
    io::{self, Read, Write},
    ops::Deref,
    path::Path,
    thread,
    time::Duration,
};

use raft_node::disk::{Access, Disk, RealDisk};
use raft_node_replica::{Codec, Persistent, Replicated};
use serde::{Deserialize, Serialize};

/// The prefix of errors from the ledger's own file.
pub const FILE_ERROR_PREFIX: &str = "the file of the ledger";

/// A request from a client or the operator to a member.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Appends a number that is unique to this command. With a token, the request may be retried.
    Append {
        number: u64,
        bytes: usize,
        has_token: bool,
    },
    Read,
    ReadLocal,
    /// Reads the ledger, including the full list of appended numbers.
    List,
    AddLearner(u64, String),
    Promote(u64),
    Remove(u64),
    SetUrl(u64, String),
    HandOver(u64),
}

/// The state of the ledger as reported in a response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    pub length: usize,
    pub hash: u64,
    /// Empty unless the numbers were requested.
    pub numbers: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    pub cause: String,
    pub may_still_apply: bool,
}

pub type Response = Result<View, Failure>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Ledger {
    pub numbers: Vec<u64>,
    pub hash: u64,
}

/// Computes the hash of a list from its last number and the hash of the preceding numbers.
pub fn chain_hash(hash: u64, number: u64) -> u64 {
    (hash.rotate_left(5) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Replicated for Ledger {
    /// The string is only padding that takes up space in the log.
    type Command = (u64, String);
    /// Length and hash.
    type Output = (usize, u64);

    fn apply(&mut self, (number, _): (u64, String)) -> (usize, u64) {
        self.numbers.push(number);
        self.hash = chain_hash(self.hash, number);
        (self.numbers.len(), self.hash)
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        thread::sleep(Duration::from_millis(self.hash % 251));
        self.encode(writer)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        Self::decode(reader)
    }

    /// Returns a view only half of the time, so that a run exercises both ways to write a snapshot. Both are
    /// deliberately slow.
    fn snapshot_view(&self) -> Option<raft_node_replica::View> {
        let copy = self.hash.is_multiple_of(2).then(|| self.clone())?;
        Some(Box::new(move |writer| copy.snapshot(writer)))
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.hash)
    }
}

/// A ledger that commits by replacing a file.
pub struct FileLedger {
    dir: &'static Path,
    ledger: Ledger,
    bookmark: Option<Vec<u8>>,
}

impl FileLedger {
    pub fn open(dir: &'static Path) -> io::Result<FileLedger> {
        RealDisk.create_dir(dir)?;
        let mut ledger = Ledger::default();
        let mut bookmark = None;
        if RealDisk.exists(&dir.join("ledger"))? {
            let file = RealDisk.open(&dir.join("ledger"), Access::Read)?;
            let mut bytes = vec![0; file.size()? as usize];
            file.read_at(&mut bytes, 0)?;
            let mut rest = &bytes[..];
            ledger = Ledger::decode(&mut rest)?;
            bookmark = Some(rest.to_vec());
        }
        Ok(FileLedger {
            dir,
            ledger,
            bookmark,
        })
    }

    fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        let file = RealDisk.create(&self.dir.join("next"))?;
        file.write_at(bytes, 0)?;
        file.sync_data()?;
        RealDisk.rename(&self.dir.join("next"), &self.dir.join("ledger"))?;
        RealDisk.sync_dir(self.dir)
    }
}

impl Deref for FileLedger {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.ledger
    }
}

impl Persistent for FileLedger {
    type Command = (u64, String);
    type Output = (usize, u64);

    fn apply(&mut self, command: (u64, String)) -> io::Result<(usize, u64)> {
        Ok(self.ledger.apply(command))
    }

    fn commit(&mut self, bookmark: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::new();
        self.ledger.encode(&mut bytes)?;
        bytes.extend(bookmark);
        self.replace(&bytes)
            .map_err(|error| io::Error::other(format!("{FILE_ERROR_PREFIX}: {error}")))
    }

    fn bookmark(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.bookmark.clone())
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.ledger.snapshot(writer)
    }

    fn restore(&mut self, reader: &mut dyn Read) -> io::Result<()> {
        self.ledger = Ledger::restore(reader)?;
        Ok(())
    }

    fn snapshot_view(&self) -> Option<raft_node_replica::View> {
        self.ledger.snapshot_view()
    }

    fn state_hash(&self) -> io::Result<Option<u64>> {
        Ok(self.ledger.state_hash())
    }
}
