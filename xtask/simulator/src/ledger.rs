//! The application of `--replica`: a list of numbers that only grows, in memory or in a file of its own.
//!
//! Each answer has the length of the list and a hash of it, so it has one place in the history.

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

/// The errors of a ledger's own file begin with this.
pub const FILE_ERROR: &str = "the file of the ledger";

/// What a client or the operator asks of a member.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// Appends a number that no other command has. With a token, it may be asked for again.
    Append {
        number: u64,
        bytes: usize,
        has_token: bool,
    },
    Read,
    ReadLocal,
    /// A read with all numbers.
    List,
    AddLearner(u64, String),
    Promote(u64),
    Remove(u64),
    SetUrl(u64, String),
    HandOver(u64),
}

/// The ledger as an answer shows it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct View {
    pub length: usize,
    pub hash: u64,
    /// Empty, unless they were asked for.
    pub numbers: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    pub cause: String,
    pub may_still_apply: bool,
}

pub type Answer = Result<View, Failure>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Ledger {
    pub numbers: Vec<u64>,
    pub hash: u64,
}

/// The hash of a list, from that of the list without its last number.
pub fn chain(hash: u64, number: u64) -> u64 {
    (hash.rotate_left(5) ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Replicated for Ledger {
    /// The text only takes space in the log.
    type Command = (u64, String);
    /// Length and hash.
    type Output = (usize, u64);

    fn apply(&mut self, (number, _): (u64, String)) -> (usize, u64) {
        self.numbers.push(number);
        self.hash = chain(self.hash, number);
        (self.numbers.len(), self.hash)
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        thread::sleep(Duration::from_millis(self.hash % 251));
        self.encode(to)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        Self::decode(from)
    }

    /// Only half of the time, so that a run has both ways to write a snapshot. Either takes a while.
    fn snapshot_view(&self) -> Option<raft_node_replica::View> {
        let copy = self.hash.is_multiple_of(2).then(|| self.clone())?;
        Some(Box::new(move |to| copy.snapshot(to)))
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.hash)
    }
}

/// A ledger whose commit replaces a file.
pub struct Filed {
    dir: &'static Path,
    ledger: Ledger,
    bookmark: Option<Vec<u8>>,
}

impl Filed {
    pub fn open(dir: &'static Path) -> io::Result<Filed> {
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
        Ok(Filed {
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

impl Deref for Filed {
    type Target = Ledger;

    fn deref(&self) -> &Ledger {
        &self.ledger
    }
}

impl Persistent for Filed {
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
            .map_err(|error| io::Error::other(format!("{FILE_ERROR}: {error}")))
    }

    fn bookmark(&self) -> io::Result<Option<Vec<u8>>> {
        Ok(self.bookmark.clone())
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        self.ledger.snapshot(to)
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.ledger = Ledger::restore(from)?;
        Ok(())
    }

    fn snapshot_view(&self) -> Option<raft_node_replica::View> {
        self.ledger.snapshot_view()
    }

    fn state_hash(&self) -> io::Result<Option<u64>> {
        Ok(self.ledger.state_hash())
    }
}
