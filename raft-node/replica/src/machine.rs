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
    ConfChange, ConfChangeVerdict, ConfState, Corruption, Entry, MemberId, Snapshot, SnapshotError,
    StateMachine,
};

pub(crate) use self::saving::SnapshotState;
use crate::{
    bookmark::Bookmark,
    entry::{self, Mark, Request},
    error::{ErrorKind, ShutdownReason},
    membership::{Change, Membership},
    shared::{Hash, ProposalResult, Shared},
    snapshots::SnapshotFile,
    state::Application,
    wire::Peers,
};

/// How long to pause after a command that kept readers waiting, so that they can take the lock.
const READER_YIELD_DELAY: Duration = Duration::from_millis(1);
/// Number of recent state hashes kept for other members, which may be at different positions in the log.
const MAX_RETAINED_HASHES: usize = 4;

pub(crate) struct Machine<S: Application> {
    shared: Arc<Shared<S>>,
    peers: Peers<S>,
    bookmark: Bookmark,
    /// An accepted membership change and the resulting membership. The change takes effect when raft returns the new
    /// configuration. By then, the fact that the change is committed has been made durable.
    pending_change: Option<(MemberId, Change, Membership)>,
    snapshot_state: SnapshotState,
    dropped_fields: Vec<String>,
    /// Index of the last command that the application had made durable itself before startup, without a commit from the
    /// replica.
    app_applied_index: u64,
    next_hash_at: Instant,
}

/// Unwinds the apply thread, which shuts the member down. This avoids `panic!`, because the node already reports the
/// reason and a panic would print it a second time.
fn fail_fatally(reason: impl Display) -> ! {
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
        snapshot_state: SnapshotState,
        dropped_fields: Vec<String>,
        app_applied_index: u64,
    ) -> Self {
        let machine = Machine {
            shared,
            peers,
            bookmark,
            pending_change: None,
            snapshot_state,
            dropped_fields,
            app_applied_index,
            next_hash_at: Instant::now(),
        };
        machine.publish_membership();
        machine
    }

    fn apply_request(&mut self, data: &[u8]) -> io::Result<(u64, ProposalResult<S>)> {
        let (id, request) = entry::parse(data).map_err(unreadable_entry_error)?;
        let index = self.bookmark.index;
        let shared = &self.shared;
        let response = match request {
            Request::Command(token, bytes) => {
                self.bookmark.tokens.apply_once(token, index, || {
                    shared.has_applied_command.store(true, Relaxed);
                    if index <= self.app_applied_index {
                        return Ok(None);
                    }
                    let command = entry::read_command(bytes, &self.dropped_fields)
                        .map_err(unreadable_entry_error)?;
                    let started = Instant::now();
                    change_state(shared, |state| {
                        let output = state.execute_at(index, command)?;
                        shared.latencies.apply.record(started.elapsed());
                        // Publish under the lock, so that a subscription created inside a read neither misses nor repeats a
                        // command.
                        shared.subscribers.publish(index, bytes);
                        Ok(Some(output))
                    })
                })?
            }
            Request::Started(member, history_id, mark) => {
                self.bookmark.membership.mark_started(member, history_id);
                self.publish_membership();
                match mark {
                    Some(Mark::Compare) => {
                        self.hash_state()?;
                        self.back_up_if_diverged();
                    }
                    Some(Mark::Backup) => {
                        let backup_request = self.shared.backups.lock().remove(&id);
                        if let Some(backup_request) = backup_request {
                            self.back_up(backup_request);
                        }
                    }
                    None => {}
                }
                Ok(None)
            }
        };
        Ok((id, response))
    }

    /// Returns whether the state already contains commands that come after the bookmark.
    fn is_ahead(&self) -> bool {
        self.bookmark.index < self.app_applied_index
    }

    /// Hashes the state. The hash is skipped if needed to keep hashing below a tenth of the elapsed time, even during
    /// log replay.
    fn hash_state(&mut self) -> io::Result<()> {
        let index = self.bookmark.index;
        let started = Instant::now();
        if self.is_ahead() || started < self.next_hash_at {
            return Ok(());
        }
        let state = self.shared.state.read();
        let hash = state
            .as_ref()
            .ok_or(io::ErrorKind::NotFound)?
            .hash_to_compare()?;
        let interval = started.elapsed() * 10;
        self.next_hash_at = started + interval;
        *self.shared.hash_interval.lock() = interval;
        self.shared.provides_hash.store(hash.is_some(), Relaxed);
        let mut hashes = self.shared.hashes.lock();
        hashes.extend(hash.map(|hash| Hash { index, hash }));
        if hashes.len() > MAX_RETAINED_HASHES {
            hashes.remove(0);
        }
        Ok(())
    }

    /// Publishes the bookmark's membership to the `Replica` handles and the transport.
    ///
    /// The transport keeps peers that are not in this membership, because a joining member knows about peers that are
    /// not yet in its log.
    fn publish_membership(&self) {
        let membership = &self.bookmark.membership;
        self.shared.membership.write().clone_from(membership);
        for member in membership.members() {
            self.log_invalid_url(
                member.id,
                self.peers
                    .add_peer(member.id, &[self.shared.member_url(member.id, member.url)]),
            );
        }
        for peer in self.peers.peers() {
            if membership.is_removed(peer) {
                self.peers.remove_peer(peer);
            }
        }
        if membership.is_removed(self.shared.id) {
            self.shared.shut_down(ShutdownReason::Removed);
        }
    }

    fn update_peer_url(&self, id: MemberId, url: String) {
        self.log_invalid_url(
            id,
            self.peers
                .update_peer(id, &[self.shared.member_url(id, url)]),
        );
    }

    fn log_invalid_url(&self, id: MemberId, result: Result<(), impl Display>) {
        if let Err(error) = result {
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
    if shared.state_unlocked.receiver_count() > 0 {
        shared.state_unlocked.send_replace(());
        thread::sleep(READER_YIELD_DELAY);
    }
    Ok(result)
}

fn unreadable_entry_error(error: io::Error) -> io::Error {
    io::Error::other(format!(
        "{error}; start this member with a version of the program that can read it"
    ))
}

impl<S: Application> StateMachine for Machine<S> {
    type Response = ProposalResult<S>;
    type Image = Arc<SnapshotFile>;

    fn apply(&mut self, entry: Entry) -> Option<(u64, ProposalResult<S>)> {
        let index = entry.index;
        self.bookmark.index = index;
        self.bookmark.term = entry.term;
        if entry.data.is_empty() {
            return None;
        }
        if let Some(bytes) = &mut self.snapshot_state.overdue_bytes {
            *bytes += entry.data.len();
        }
        let result = self.apply_request(&entry.data);
        let (id, response) = result
            .unwrap_or_else(|error| fail_fatally(format!("cannot apply entry {index}: {error}")));
        self.shared.is_local_request(id).then_some((id, response))
    }

    fn conf_change(
        &mut self,
        entry: &Entry,
        raw: &ConfChange,
    ) -> ConfChangeVerdict<ProposalResult<S>> {
        let Some((change, version)) = Change::decode(raw) else {
            fail_fatally(format!(
                "entry {} is not a valid replica membership change",
                entry.index
            ));
        };
        let id = MemberId(raw.node_id);
        let membership = &self.bookmark.membership;
        let next = match version {
            // Another change was applied first, so the proposer has to revalidate this one.
            Some(version) if version != membership.version => Err(ErrorKind::Busy),
            _ => membership.with_change(id, &change).map_err(ErrorKind::from),
        };
        let response = next.map(|next| {
            self.pending_change = Some((id, change, next));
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
        let Some((id, change, next)) = self.pending_change.take() else {
            return;
        };
        self.bookmark.membership = next;
        self.publish_membership();
        let event = match change {
            Change::Bootstrap(_) | Change::AddLearner(_) => "added member",
            Change::Promote => "promote member",
            Change::Remove => "removed member",
            Change::UpdateUrl(url) => {
                self.update_peer_url(id, url);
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
        self.snapshot_state.file_bytes()
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let id = self.shared.id;
        let index = snapshot.index();
        tracing::info!(local_member_id = %id, index, "applying snapshot");
        self.replace_state(snapshot)?;
        self.publish_membership();
        for member in self.bookmark.membership.members() {
            self.update_peer_url(member.id, member.url);
        }
        tracing::info!(local_member_id = %id, index, "applied snapshot");
        Ok(())
    }

    fn install_damage(&self) -> Option<Corruption> {
        self.snapshot_state.corruption
    }
}

impl<S: Application> Drop for Machine<S> {
    fn drop(&mut self) {
        self.snapshot_state.cancel();
        self.commit_on_shutdown();
        let state = self.shared.state.write().take();
        drop(state);
    }
}
