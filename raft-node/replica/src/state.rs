//! The traits that an application implements.

use std::{
    io::{self, Read, Write},
    ops::Deref,
};

use crate::codec::Codec;

/// A state in memory that is the same at all members. The replica saves it in snapshots.
///
/// Check an implementation with `testing::check_snapshots`.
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
///     fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
///         self.0.encode(to)
///     }
///
///     fn restore(from: &mut dyn Read) -> io::Result<Self> {
///         u64::decode(from).map(Counter)
///     }
/// }
/// ```
pub trait Replicated: Send + Sync + Sized + 'static {
    /// A change of the state.
    type Command: Codec;
    /// What the proposer of a command gets. It is encoded only to answer a retry with the same [`Token`](crate::Token).
    type Output: Codec;

    /// Applies a committed command. Every member does so in the same order, and again after a restart.
    ///
    /// State and output must depend on nothing but the state and the command: no clock, no random number, no order of a
    /// `HashMap`. Put such values into the command. To refuse a command, return an error as the output. A panic ends
    /// each member that gets to this command, at each start.
    fn apply(&mut self, command: Self::Command) -> Self::Output;

    /// Writes the whole state. `to` is a buffered file. Commands wait meanwhile, and so does a
    /// [`read`](crate::Replica::read) that must see one of them. [`read_local`](crate::Replica::read_local) goes on.
    /// So members take turns, and a leader hands over first. A [view](Replicated::snapshot_view) avoids the wait.
    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Reads a snapshot of any member. `from` is a buffered file whose checksum is right. The old state is dropped first,
    /// so all reads wait.
    fn restore(from: &mut dyn Read) -> io::Result<Self>;

    /// A copy of the state that is cheap to make, such as an `Arc` or a persistent map. It writes what
    /// [`snapshot`](Replicated::snapshot) would write now, but on another thread, while commands go on. By default there is none.
    fn snapshot_view(&self) -> Option<View> {
        None
    }

    /// Tells the index of the next command. It is the same at all members, and rises, with gaps.
    fn before_apply(&mut self, index: u64) {
        let _ = index;
    }

    /// A number that equal states share, in every version of the program; by default there is none. With it, members
    /// [compare](crate::Builder::compare_states_every) their states. Commands wait while it is computed.
    fn state_hash(&self) -> Option<u64> {
        None
    }
}

/// Writes the state as it was at one moment. See [`Replicated::snapshot_view`].
///
/// ```
/// use std::{collections::BTreeMap, sync::Arc};
/// use raft_node_replica::{Codec, View};
///
/// /// Commands change the map through `Arc::make_mut`, which copies it once while a view exists.
/// fn view(files: &Arc<BTreeMap<u64, String>>) -> Option<View> {
///     let files = files.clone();
///     Some(Box::new(move |to| files.encode(to)))
/// }
/// ```
pub type View = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// A state that has its own disk, such as a database. Start it as [`OnDisk`].
///
/// It works in one long transaction: commands change it, and [`commit`](Persistent::commit) makes them durable. After a
/// crash it must be as at the last commit; the replica then applies the later commands from its log. A commit takes the
/// place of each snapshot, and one follows a stop. An error of `apply`, `commit` or `restore` ends this member.
///
/// `examples/sqlite.rs` implements it for SQLite.
///
/// ```
/// use std::{fs, io::{self, Read, Write}, path::PathBuf};
/// use raft_node_replica::{Codec, Persistent};
///
/// /// A number and a bookmark, as they were read from the file.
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
///     fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
///         self.sum.encode(to)
///     }
///
///     fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
///         self.sum = u64::decode(from)?;
///         Ok(())
///     }
/// }
/// ```
pub trait Persistent: Send + Sync + 'static {
    /// A change of the state.
    type Command: Codec;
    /// What the proposer of a command gets.
    type Output: Codec;

    /// As [`Replicated::apply`]. Return an error only for a fault of this member, such as a failed disk.
    fn apply(&mut self, command: Self::Command) -> io::Result<Self::Output>;

    /// Makes the applied commands and the bookmark durable, both or neither. The bookmark has the replica's place in its
    /// log, the members and the used tokens.
    fn commit(&mut self, bookmark: &[u8]) -> io::Result<()>;

    /// The bookmark of the last commit; `None` before the first one. It is asked for once, at the start.
    fn bookmark(&self) -> io::Result<Option<Vec<u8>>>;

    /// Writes the whole state, for a member that the log no longer reaches, or for a backup. A commit comes just before it.
    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Replaces the whole state with the snapshot of another member. A commit follows.
    ///
    /// It need not be atomic: after a crash it is called again. But the other member's bookmark, if the snapshot contains
    /// it, must not become durable before the rest.
    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()>;

    /// A copy of the state that is cheap to make, such as a read transaction. It writes what
    /// [`snapshot`](Persistent::snapshot) would write now, but on another thread, while commands go on. By default there is none.
    ///
    /// Several views can exist at once. That of a backup must stay as it is, or fail, through a `restore` and a stop.
    fn snapshot_view(&self) -> Option<View> {
        None
    }

    /// As [`Replicated::before_apply`].
    fn before_apply(&mut self, index: u64) {
        let _ = index;
    }

    /// For a state that commits as it goes, each command together with its [index](Persistent::before_apply): the last such
    /// index. It is asked for at the start, and the commands up to it are not applied again. By default 0.
    ///
    /// Their outputs are lost: after a crash, a repeated call with the token of one gets
    /// [`OutputLost`](crate::ErrorKind::OutputLost) at this member.
    fn applied_index(&self) -> io::Result<u64> {
        Ok(0)
    }

    /// As [`Replicated::state_hash`]. It must not depend on the bookmark, or on when the state was committed.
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

/// What a replica can run: each [`Replicated`] type, and each [`Persistent`] one in [`OnDisk`].
#[diagnostic::on_unimplemented(
    note = "implement `Replicated` for a state in memory, or `Persistent` and wrap the state in `OnDisk`"
)]
pub trait Application: sealed::Stored + Send + Sync + Sized + 'static {
    /// A change of the state.
    type Command: Codec;
    /// What the proposer of a command gets.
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

    /// How either kind of state is saved and loaded.
    pub trait Stored {
        const HAS_DISK: bool;

        fn save_to(&self, to: &mut dyn Write) -> io::Result<()>;

        fn load_from(self: Box<Self>, from: &mut dyn Read) -> io::Result<Box<Self>>;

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

    fn save_to(&self, to: &mut dyn Write) -> io::Result<()> {
        self.snapshot(to)
    }

    fn load_from(self: Box<Self>, from: &mut dyn Read) -> io::Result<Box<Self>> {
        // Two large states may not fit into the memory.
        drop(self);
        S::restore(from).map(Box::new)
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

    fn save_to(&self, to: &mut dyn Write) -> io::Result<()> {
        self.0.snapshot(to)
    }

    fn load_from(mut self: Box<Self>, from: &mut dyn Read) -> io::Result<Box<Self>> {
        self.0.restore(from)?;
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
