//! The state machine that raft drives: applies entries to the application's state and to the bookmark.
//!
//! Invariants: only the apply thread changes the state. A change of members reaches the transport in the order of the log.
//! An entry that cannot be applied ends the member.

mod background;
mod saving;

use std::{
    fmt::Display,
    io,
    panic::resume_unwind,
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use raft_node::{
    ConfChange, ConfChangeVerdict, ConfState, Damage, Entry, MemberId, Snapshot, SnapshotError,
    StateMachine,
};

pub(crate) use self::saving::Saved;
use crate::{
    bookmark::Bookmark,
    entry::{self, Mark, Request},
    error::{Ended, ErrorKind},
    membership::{Change, Membership},
    shared::{Answer, Hash, Shared},
    snapshots::SnapshotFile,
    state::Application,
    wire::Peers,
};

/// Pause after a command that has kept readers waiting.
const READERS_TURN: Duration = Duration::from_millis(1);
/// Hashes that the other members can ask for. They may be at other places in the log.
const HASHES_KEPT: usize = 4;

pub(crate) struct Machine<S: Application> {
    shared: Arc<Shared<S>>,
    peers: Peers<S>,
    bookmark: Bookmark,
    /// An accepted change, and the members after it. It takes effect with raft's answer, when its commit is durable.
    changing: Option<(MemberId, Change, Membership)>,
    saved: Saved,
    dropped_fields: Vec<String>,
    /// The last command that a state had committed by itself before the start.
    ahead: u64,
    next_hash: Instant,
}

/// Ends the apply thread, and with it the member. The node reports the text; `panic!` would also print it.
fn give_up(reason: impl Display) -> ! {
    if cfg!(panic = "abort") {
        // The process ends here, and it may have no subscriber.
        tracing::error!(%reason, "the replica has failed");
        panic!("the replica has failed: {reason}");
    }
    resume_unwind(Box::new(reason.to_string()))
}

impl<S: Application> Machine<S> {
    /// A machine whose state is in `shared`, and is as `bookmark` says.
    pub(crate) fn new(
        shared: Arc<Shared<S>>,
        peers: Peers<S>,
        bookmark: Bookmark,
        saved: Saved,
        dropped_fields: Vec<String>,
        ahead: u64,
    ) -> Self {
        let machine = Machine {
            shared,
            peers,
            bookmark,
            changing: None,
            saved,
            dropped_fields,
            ahead,
            next_hash: Instant::now(),
        };
        machine.show_members();
        machine
    }

    fn request(&mut self, data: &[u8]) -> io::Result<(u64, Answer<S>)> {
        let (id, request) = entry::parse(data).map_err(unreadable)?;
        let (index, shared) = (self.bookmark.index, &self.shared);
        let answer = match request {
            Request::Command(token, bytes) => self.bookmark.tokens.once(token, index, || {
                if index <= self.ahead {
                    return Ok(None);
                }
                let command =
                    entry::read_command(bytes, &self.dropped_fields).map_err(unreadable)?;
                change_state(shared, |state| {
                    let output = state.execute_at(index, command)?;
                    // With the lock, so that a subscription that begins in a read misses nothing and repeats nothing.
                    shared.subscribers.publish(index, bytes);
                    Ok(Some(output))
                })
            })?,
            Request::Started(member, history, mark) => {
                self.bookmark.membership.started(member, history);
                self.show_members();
                match mark {
                    Some(Mark::Compare) => {
                        self.hash_state()?;
                        self.keep_if_different();
                    }
                    Some(Mark::Backup) => {
                        let wish = self.shared.backups.lock().remove(&id);
                        if let Some(wish) = wish {
                            self.back_up(wish);
                        }
                    }
                    None => {}
                }
                Ok(None)
            }
        };
        Ok((id, answer))
    }

    /// Whether the state has commands that come after the bookmark.
    fn is_ahead(&self) -> bool {
        self.bookmark.index < self.ahead
    }

    /// Hashing takes at most a tenth of the time, also while the log is replayed.
    fn hash_state(&mut self) -> io::Result<()> {
        let (index, begun) = (self.bookmark.index, Instant::now());
        if self.is_ahead() || begun < self.next_hash {
            return Ok(());
        }
        let state = self.shared.state.read();
        let hash = state
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .hash_to_compare()?;
        let pause = begun.elapsed() * 10;
        (self.next_hash, *self.shared.hash_pause.lock()) = (begun + pause, pause);
        self.shared.offers_hash.store(hash.is_some(), Relaxed);
        let mut hashes = self.shared.hashes.lock();
        hashes.extend(hash.map(|hash| Hash { index, hash }));
        if hashes.len() > HASHES_KEPT {
            hashes.remove(0);
        }
        Ok(())
    }

    /// Shows the members of the bookmark to the handles and the transport.
    ///
    /// Other peers stay: a member that joins knows some that its log does not have yet.
    fn show_members(&self) {
        let membership = &self.bookmark.membership;
        self.shared.membership.write().clone_from(membership);
        for member in membership.members() {
            self.warn_of_url(
                member.id,
                self.peers
                    .add_peer(member.id, &[self.shared.url_of(member.id, member.url)]),
            );
        }
        for peer in self.peers.peers() {
            if membership.is_removed(peer) {
                self.peers.remove_peer(peer);
            }
        }
        if membership.is_removed(self.shared.id) {
            self.shared.end(Ended::Removed);
        }
    }

    fn move_peer(&self, id: MemberId, url: String) {
        self.warn_of_url(
            id,
            self.peers.update_peer(id, &[self.shared.url_of(id, url)]),
        );
    }

    fn warn_of_url(&self, id: MemberId, taken: Result<(), impl Display>) {
        if let Err(error) = taken {
            tracing::error!(local_member_id = %self.shared.id, remote_peer_id = %id, %error, "a member has an invalid URL");
        }
    }
}

/// Changes the state. After an error or a panic the state is gone, so that no read sees half a change.
fn change_state<S: Application, T>(
    shared: &Shared<S>,
    change: impl FnOnce(&mut S) -> io::Result<T>,
) -> io::Result<T> {
    let mut slot = shared.state.write();
    let mut state = slot.take().ok_or(io::ErrorKind::NotFound)?;
    let result = change(&mut state)?;
    *slot = Some(state);
    drop(slot);
    // Without a pause, the next command would take the lock before the readers wake up.
    if shared.state_is_free.receiver_count() > 0 {
        shared.state_is_free.send_replace(());
        thread::sleep(READERS_TURN);
    }
    Ok(result)
}

fn unreadable(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "{error}; start this member with a version of the program that can read it"
    ))
}

impl<S: Application> StateMachine for Machine<S> {
    type Response = Answer<S>;
    type Image = Arc<SnapshotFile>;

    fn apply(&mut self, entry: Entry) -> Option<(u64, Answer<S>)> {
        let index = entry.index;
        (self.bookmark.index, self.bookmark.term) = (index, entry.term);
        if entry.data.is_empty() {
            return None;
        }
        if let Some(bytes) = &mut self.saved.overdue {
            *bytes += entry.data.len();
        }
        let done = self.request(&entry.data);
        let (id, answer) =
            done.unwrap_or_else(|error| give_up(format!("cannot apply entry {index}: {error}")));
        self.shared.is_own(id).then_some((id, answer))
    }

    fn conf_change(&mut self, entry: &Entry, raw: &ConfChange) -> ConfChangeVerdict<Answer<S>> {
        let Some((change, version)) = Change::decode(raw) else {
            give_up(format!(
                "entry {} is not the change of a replica",
                entry.index
            ));
        };
        let (id, membership) = (MemberId(raw.node_id), &self.bookmark.membership);
        let next = match version {
            // Another change came first. The proposer checks its own again.
            Some(version) if version != membership.version => Err(ErrorKind::Busy),
            _ => membership.after(id, &change).map_err(ErrorKind::from),
        };
        let response = next.map(|next| {
            self.changing = Some((id, change, next));
            None
        });
        ConfChangeVerdict {
            accepted: response.is_ok(),
            response,
        }
    }

    fn set_conf_state(&mut self, index: u64, term: u64, _: ConfState) {
        (self.bookmark.index, self.bookmark.term) = (index, term);
        let Some((id, change, next)) = self.changing.take() else {
            return;
        };
        self.bookmark.membership = next;
        self.show_members();
        let event = match change {
            Change::Found(_) | Change::AddLearner(_) => "added member",
            Change::Promote => "promote member",
            Change::Remove => "removed member",
            Change::Move(url) => {
                self.move_peer(id, url);
                "moved member"
            }
        };
        tracing::info!(local_member_id = %self.shared.id, member_id = %id, "{event}");
    }

    fn applied(&self) -> (u64, u64) {
        (self.bookmark.index, self.bookmark.term)
    }

    fn stored_conf_state(&self) -> Option<ConfState> {
        Some(self.bookmark.membership.conf_state())
    }

    fn is_saved_by_snapshots(&self) -> bool {
        true
    }

    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        self.save()
    }

    fn image(&mut self) -> Result<(Snapshot, Arc<SnapshotFile>), SnapshotError> {
        self.file_to_send()
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let (id, index) = (self.shared.id, snapshot.index());
        tracing::info!(local_member_id = %id, index, "applying snapshot");
        self.replace_state(snapshot)?;
        self.show_members();
        for member in self.bookmark.membership.members() {
            self.move_peer(member.id, member.url);
        }
        tracing::info!(local_member_id = %id, index, "applied snapshot");
        Ok(())
    }

    fn install_damage(&self) -> Option<Damage> {
        self.saved.damage
    }
}

impl<S: Application> Drop for Machine<S> {
    fn drop(&mut self) {
        self.saved.cancel();
        self.commit_at_stop();
        let state = self.shared.state.write().take();
        drop(state);
    }
}
