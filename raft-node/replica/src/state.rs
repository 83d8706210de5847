//! The traits that an application implements.

use std::{
    io::{self, Read, Write},
    ops::Deref,
};

use crate::codec::Codec;

/// An in-memory state that is identical on all members. The replica persists it in snapshots.
///
/// You can test an implementation with `testing::check_snapshots`.
///
/// ```
/// use std::io::{self, Read, Write};
/// use raft_node_replica::{Codec, Replicated};
///
/// #[derive(Default)]
/// struct Counter(u64);
///
/// impl Replicated for Counter {
///     type Command = u64;
///     type Output = u64;
///
///     fn apply(&mut self, amount: u64) -> u64 {
///         self.0 = self.0.saturating_add(amount);
///         self.0
///     }
///
///     fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
///         self.0.encode(writer)
///     }
///
///     fn restore(reader: &mut dyn Read) -> io::Result<Self> {
///         u64::decode(reader).map(Counter)
///     }
/// }
/// ```
pub trait Replicated: Send + Sync + Sized + 'static {
    /// An operation that modifies the state.
    type Command: Codec;
    /// The result returned to a command's proposer. It is encoded only so that a retry with the same
    /// [`Token`](crate::Token) can return it.
    type Output: Codec;

    /// Applies a committed command. Every member applies commands in the same order, and replays them after a restart.
    ///
    /// This must be deterministic: the new state and the output may depend only on the current state and the command,
    /// not on clocks, random numbers or `HashMap` iteration order. Put such values into the command instead. To reject
    /// a command, return an error as the output. A panic shuts down every member that reaches the command, and does so
    /// again on every restart.
    fn apply(&mut self, command: Self::Command) -> Self::Output;

    /// Writes the entire state to `writer`, which is a buffered file.
    ///
    /// While this runs, commands are blocked, and so is any [`read`](crate::Replica::read) that has to wait for a
    /// blocked command. [`read_local`](crate::Replica::read_local) is not blocked. To limit the impact, members take
    /// snapshots one at a time, and a leader transfers leadership first. Provide a [view](Replicated::snapshot_view) to
    /// avoid blocking altogether.
    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()>;

    /// Restores the state from a snapshot written by any member. `reader` is a buffered file whose checksum has been
    /// verified. The old state is dropped first, so all reads wait until this returns.
    fn restore(reader: &mut dyn Read) -> io::Result<Self>;

    /// Returns a cheap point-in-time copy of the state, such as a cloned `Arc` or persistent map. The view must write
    /// what [`snapshot`](Replicated::snapshot) would write now. It runs on another thread while commands continue.
    /// Defaults to `None`.
    fn snapshot_view(&self) -> Option<View> {
        None
    }

    /// Called with the log index of the next command. Indexes are the same on all members and always increase, but may
    /// have gaps.
    fn before_apply(&mut self, index: u64) {
        let _ = index;
    }

    /// Returns a hash that is the same for equal states, across all versions of the application. Defaults to `None`. If
    /// a hash is provided, members use it to [compare](crate::Builder::compare_states_every) their states. Commands are
    /// blocked while it is computed.
    fn state_hash(&self) -> Option<u64> {
        None
    }
}

/// A closure that writes a point-in-time copy of the state. See [`Replicated::snapshot_view`].
///
/// ```
/// use std::{collections::BTreeMap, sync::Arc};
/// use raft_node_replica::{Codec, View};
///
/// /// Commands modify the map through `Arc::make_mut`, which copies it once if a view exists.
/// fn view(files: &Arc<BTreeMap<u64, String>>) -> Option<View> {
///     let files = files.clone();
///     Some(Box::new(move |writer| files.encode(writer)))
/// }
/// ```
pub type View = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// A state that persists itself, such as a database. Wrap it in [`OnDisk`] to start a replica with it.
///
/// The state behaves like one long-running transaction: commands modify it, and [`commit`](Persistent::commit) makes
/// them durable. After a crash, it must roll back to the last commit, and the replica then replays the later commands
/// from its log. The replica calls `commit` whenever it would take a snapshot of an in-memory state, and also at
/// shutdown. An error from `apply`, `commit` or `restore` shuts this member down.
///
/// See `examples/sqlite.rs` for an SQLite implementation.
///
/// ```
/// use std::{fs, io::{self, Read, Write}, path::PathBuf};
/// use raft_node_replica::{Codec, Persistent};
///
/// /// A sum and a bookmark, both loaded from the file.
/// struct Counter { file: PathBuf, sum: u64, bookmark: Option<Vec<u8>> }
///
/// impl Persistent for Counter {
///     type Command = u64;
///     type Output = u64;
///
///     fn apply(&mut self, amount: u64) -> io::Result<u64> {
///         self.sum = self.sum.saturating_add(amount);
///         Ok(self.sum)
///     }
///
///     fn commit(&mut self, bookmark: &[u8]) -> io::Result<()> {
///         self.bookmark = Some(bookmark.to_vec());
///         let next = self.file.with_extension("next");
///         fs::write(&next, [&self.sum.to_be_bytes(), bookmark].concat())?;
///         fs::File::open(&next)?.sync_all()?;
///         fs::rename(next, &self.file)?;
///         fs::File::open(self.file.with_file_name("."))?.sync_all()
///     }
///
///     fn bookmark(&self) -> io::Result<Option<Vec<u8>>> {
///         Ok(self.bookmark.clone())
///     }
///
///     fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
///         self.sum.encode(writer)
///     }
///
///     fn restore(&mut self, reader: &mut dyn Read) -> io::Result<()> {
///         self.sum = u64::decode(reader)?;
///         Ok(())
///     }
/// }
/// ```
pub trait Persistent: Send + Sync + 'static {
    /// An operation that modifies the state.
    type Command: Codec;
    /// The result returned to a command's proposer.
    type Output: Codec;

    /// Like [`Replicated::apply`]. Return an error only for a fault that is local to this member, such as a disk
    /// failure.
    fn apply(&mut self, command: Self::Command) -> io::Result<Self::Output>;

    /// Atomically makes the applied commands and the bookmark durable. The bookmark is an opaque value that holds the
    /// replica's log position, the membership and the used tokens.
    fn commit(&mut self, bookmark: &[u8]) -> io::Result<()>;

    /// Returns the bookmark from the last commit, or `None` if there has been no commit. Called once, at startup.
    fn bookmark(&self) -> io::Result<Option<Vec<u8>>>;

    /// Writes the entire state, either for a member that is too far behind to catch up from the log or for a backup.
    /// This is always called right after a commit.
    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()>;

    /// Replaces the entire state with another member's snapshot. This is always followed by a commit.
    ///
    /// It does not have to be atomic, because it is called again after a crash. However, if the snapshot contains the
    /// other member's bookmark, that bookmark must not become durable before the rest of the state.
    fn restore(&mut self, reader: &mut dyn Read) -> io::Result<()>;

    /// Returns a cheap point-in-time copy of the state, such as a read transaction. The view must write what
    /// [`snapshot`](Persistent::snapshot) would write now. It runs on another thread while commands continue. Defaults
    /// to `None`.
    ///
    /// Several views can exist at once. A view that is being used for a backup can outlive a `restore` or a shutdown.
    /// In that case, it must either keep its original contents or fail.
    fn snapshot_view(&self) -> Option<View> {
        None
    }

    /// See [`Replicated::before_apply`].
    fn before_apply(&mut self, index: u64) {
        let _ = index;
    }

    /// Returns the index of the last durable command. Implement this if the state makes each command durable as it is
    /// applied, together with the command's [index](Persistent::before_apply). This is called at startup, and commands
    /// up to the returned index are not replayed. Defaults to 0.
    ///
    /// The outputs of commands that are not replayed are lost. After a crash, retrying such a command with the same
    /// token on this member fails with [`OutputLost`](crate::ErrorKind::OutputLost).
    fn applied_index(&self) -> io::Result<u64> {
        Ok(0)
    }

    /// Like [`Replicated::state_hash`]. The hash must not depend on the bookmark or on when the state was committed.
    fn state_hash(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// Runs a [`Persistent`] state in a replica: `builder.start(OnDisk(database))`.
#[derive(Debug)]
pub struct OnDisk<P>(pub P);

impl<P> Deref for OnDisk<P> {
    type Target = P;

    fn deref(&self) -> &P {
        &self.0
    }
}

/// A state that a replica can run: any [`Replicated`] type, or any [`Persistent`] type wrapped in [`OnDisk`].
#[diagnostic::on_unimplemented(
    note = "implement `Replicated` for a state in memory, or `Persistent` and wrap the state in `OnDisk`"
)]
pub trait Application: sealed::Stored + Send + Sync + Sized + 'static {
    /// An operation that modifies the state.
    type Command: Codec;
    /// The result returned to a command's proposer.
    type Output: Codec;

    #[doc(hidden)]
    fn execute(&mut self, command: Self::Command) -> io::Result<Self::Output>;

    #[doc(hidden)]
    fn execute_at(&mut self, index: u64, command: Self::Command) -> io::Result<Self::Output> {
        self.tell_index(index);
        self.execute(command)
    }
}

pub(crate) mod sealed {
    use std::io::{self, Read, Write};

    use super::View;

    /// A common interface for saving and loading in-memory and on-disk states.
    pub trait Stored {
        const HAS_DISK: bool;

        fn save_to(&self, writer: &mut dyn Write) -> io::Result<()>;

        fn load_from(self: Box<Self>, reader: &mut dyn Read) -> io::Result<Box<Self>>;

        fn view_to_save(&self) -> Option<View> {
            None
        }

        fn tell_index(&mut self, _index: u64) {}

        fn hash_to_compare(&self) -> io::Result<Option<u64>> {
            Ok(None)
        }

        fn stored_index(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn commit_with(&mut self, _bookmark: &[u8]) -> io::Result<()> {
            Ok(())
        }

        fn stored_bookmark(&self) -> io::Result<Option<Vec<u8>>> {
            Ok(None)
        }
    }
}

impl<S: Replicated> Application for S {
    type Command = S::Command;
    type Output = S::Output;

    fn execute(&mut self, command: S::Command) -> io::Result<S::Output> {
        Ok(self.apply(command))
    }
}

impl<S: Replicated> sealed::Stored for S {
    const HAS_DISK: bool = false;

    fn save_to(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.snapshot(writer)
    }

    fn load_from(self: Box<Self>, reader: &mut dyn Read) -> io::Result<Box<Self>> {
        // Drop the old state first, because two large states may not fit in memory.
        drop(self);
        S::restore(reader).map(Box::new)
    }

    fn view_to_save(&self) -> Option<View> {
        self.snapshot_view()
    }

    fn tell_index(&mut self, index: u64) {
        self.before_apply(index);
    }

    fn hash_to_compare(&self) -> io::Result<Option<u64>> {
        Ok(self.state_hash())
    }
}

impl<P: Persistent> Application for OnDisk<P> {
    type Command = P::Command;
    type Output = P::Output;

    fn execute(&mut self, command: P::Command) -> io::Result<P::Output> {
        self.0.apply(command)
    }
}

impl<P: Persistent> sealed::Stored for OnDisk<P> {
    const HAS_DISK: bool = true;

    fn save_to(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.0.snapshot(writer)
    }

    fn load_from(mut self: Box<Self>, reader: &mut dyn Read) -> io::Result<Box<Self>> {
        self.0.restore(reader)?;
        Ok(self)
    }

    fn view_to_save(&self) -> Option<View> {
        self.0.snapshot_view()
    }

    fn tell_index(&mut self, index: u64) {
        self.0.before_apply(index);
    }

    fn hash_to_compare(&self) -> io::Result<Option<u64>> {
        self.0.state_hash()
    }

    fn stored_index(&self) -> io::Result<u64> {
        self.0.applied_index()
    }

    fn commit_with(&mut self, bookmark: &[u8]) -> io::Result<()> {
        self.0.commit(bookmark)
    }

    fn stored_bookmark(&self) -> io::Result<Option<Vec<u8>>> {
        self.0.bookmark()
    }
}
