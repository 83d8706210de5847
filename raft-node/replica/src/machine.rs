//! The state machine that raft drives, which applies entries to the application's state and to the bookmark.
//!
//! Invariants: only the apply thread modifies the state. Membership changes reach the transport in log order. An entry
//! that cannot be applied shuts the member down.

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

/// How long to pause after a command that kept readers waiting, so that they can take the lock.
const READERS_TURN: Duration = Duration::from_millis(1);
/// Number of recent state hashes kept for other members, which may be at different positions in the log.
const HASHES_KEPT: usize = 4;

pub(crate) struct Machine<S: Application> {
    shared: Arc<Shared<S>>,
    peers: Peers<S>,
    bookmark: Bookmark,
    /// An accepted membership change and the resulting membership. The change takes effect when raft returns the new
    /// configuration. By then, the fact that the change is committed has been made durable.
    changing: Option<(MemberId, Change, Membership)>,
    saved: Saved,
    dropped_fields: Vec<String>,
    /// Index of the last command that the application had made durable itself before startup, without a commit from the
    /// replica.
    ahead: u64,
    next_hash: Instant,
}

/// Unwinds the apply thread, which shuts the member down. This avoids `panic!`, because the node already reports the
/// reason and a panic would print it a second time.
fn give_up(reason: impl Display) -> ! {
    if cfg!(panic = "abort") {
        // The process aborts here and may have no tracing subscriber, so put the reason in the panic as well.
        tracing::error!(%reason, "the replica has failed");
        panic!("the replica has failed: {reason}");
    }
    resume_unwind(Box::new(reason.to_string()))
}

impl<S: Application> Machine<S> {
    /// Creates a machine for the state in `shared`, which must be at the position recorded in `bookmark`.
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
        let index = self.bookmark.index;
        let shared = &self.shared;
        let answer = match request {
            Request::Command(token, bytes) => self.bookmark.tokens.once(token, index, || {
                shared.has_applied_command.store(true, Relaxed);
                if index <= self.ahead {
                    return Ok(None);
                }
                let command =
                    entry::read_command(bytes, &self.dropped_fields).map_err(unreadable)?;
                let started = Instant::now();
                change_state(shared, |state| {
                    let output = state.execute_at(index, command)?;
                    shared.latencies.apply.record(started.elapsed());
                    // Publish under the lock, so that a subscription created inside a read neither misses nor repeats a
                    // command.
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

    /// Returns whether the state already contains commands that come after the bookmark.
    fn is_ahead(&self) -> bool {
        self.bookmark.index < self.ahead
    }

    /// Hashes the state. The hash is skipped if needed to keep hashing below a tenth of the elapsed time, even during
    /// log replay.
    fn hash_state(&mut self) -> io::Result<()> {
        let index = self.bookmark.index;
        let begun = Instant::now();
        if self.is_ahead() || begun < self.next_hash {
            return Ok(());
        }
        let state = self.shared.state.read();
        let hash = state
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .hash_to_compare()?;
        let pause = begun.elapsed() * 10;
        self.next_hash = begun + pause;
        *self.shared.hash_pause.lock() = pause;
        self.shared.offers_hash.store(hash.is_some(), Relaxed);
        let mut hashes = self.shared.hashes.lock();
        hashes.extend(hash.map(|hash| Hash { index, hash }));
        if hashes.len() > HASHES_KEPT {
            hashes.remove(0);
        }
        Ok(())
    }

    /// Publishes the bookmark's membership to the `Replica` handles and the transport.
    ///
    /// The transport keeps peers that are not in this membership, because a joining member knows about peers that are
    /// not yet in its log.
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

/// Modifies the state. After an error or a panic the state is dropped, so that no read can see a partial update.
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
        self.bookmark.index = index;
        self.bookmark.term = entry.term;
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
                "entry {} is not a valid replica membership change",
                entry.index
            ));
        };
        let id = MemberId(raw.node_id);
        let membership = &self.bookmark.membership;
        let next = match version {
            // Another change was applied first, so the proposer has to revalidate this one.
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
        self.bookmark.index = index;
        self.bookmark.term = term;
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
                "updated a member's URL"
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

    fn image_bytes(&self) -> Option<u64> {
        self.saved.file_bytes()
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let id = self.shared.id;
        let index = snapshot.index();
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
