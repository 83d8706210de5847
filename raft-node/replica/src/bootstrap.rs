//! Cluster bootstrap. The log starts with a snapshot of the initial state, so that restarts and members that join later
//! all get that state.
//!
//! Invariants: bootstrap is complete once the log has its first snapshot, and is repeated if the log is still empty.
//! If the application's storage already belongs to a cluster, it is only ever overwritten by a backup of that same
//! storage.

mod survivor;

use std::{
    io::{self, Write},
    path::Path,
};

use raft_node::{ClusterId, DurableLog, MemberId};

pub(crate) use self::survivor::Survivor;
use crate::{
    bookmark::Bookmark,
    boot::{self, BOOTSTRAP_TERM, BootPlan},
    directory,
    error::StartError,
    membership::{BootstrapRecord, Change, Membership},
    settings::{InitialStateSource, Settings},
    snapshots::{self, Snapshots},
    state::Application,
};

/// The state of a cluster before its first command, and the bookmark to store with it.
pub(crate) struct InitialState<S> {
    state: Box<S>,
    bookmark: Bookmark,
    /// Whether the application's storage already holds the bookmark.
    is_resumed: bool,
}

/// Returns whether the application's storage holds the bookmark of an interrupted bootstrap.
pub(crate) fn is_resumed(stored: Option<&Bookmark>, cluster: ClusterId) -> bool {
    stored.is_some_and(|stored| (stored.cluster, stored.term) == (cluster.0, BOOTSTRAP_TERM))
}

/// Loads the initial state from the configured source. Writes nothing to the member's directory.
pub(crate) fn prepare<S: Application>(
    settings: &Settings,
    plan: &BootPlan,
    state: Box<S>,
    stored: Option<Bookmark>,
    survivor: Option<Survivor>,
) -> Result<InitialState<S>, StartError> {
    let is_resumed = is_resumed(stored.as_ref(), plan.cluster);
    let is_recovery = survivor.is_some();
    let (state, old_bookmark) = match (&settings.initial_state, stored, survivor) {
        (_, Some(bookmark), _) if is_resumed => {
            return Ok(InitialState {
                state,
                bookmark,
                is_resumed,
            });
        }
        (_, stored, Some(survivor)) => survivor.replay(plan.cluster, state, stored)?,
        (InitialStateSource::Backup(path), stored, _) => {
            restore(path, plan.cluster, state, stored)?
        }
        (_, stored, _) => (state, stored.unwrap_or_default()),
    };
    check_cluster_id_unused(&old_bookmark, plan.cluster)?;
    let mut bootstrap_record = BootstrapRecord {
        has_inherited_state: settings.initial_state != InitialStateSource::Provided,
        ..BootstrapRecord::default()
    };
    if is_recovery {
        bootstrap_record.replaced_clusters =
            old_bookmark.membership.bootstrap_record.replaced_clusters;
        bootstrap_record
            .replaced_clusters
            .push(old_bookmark.cluster);
    }
    // Continue counting from the old cluster's log index, because tokens and the state may refer to log indexes.
    let base_index = old_bookmark.index.max(directory::applied_index(&*state)?);
    let bookmark = Bookmark {
        cluster: plan.cluster.0,
        index: base_index + plan.initial_members.len() as u64,
        term: BOOTSTRAP_TERM,
        membership: initial_membership(&plan.initial_members, bootstrap_record)?,
        tokens: old_bookmark.tokens,
    };
    Ok(InitialState {
        state,
        bookmark,
        is_resumed,
    })
}

impl<S: Application> InitialState<S> {
    /// Makes the state durable, and initializes the empty `log` with it.
    pub(crate) fn bootstrap(
        self,
        settings: &Settings,
        plan: &BootPlan,
        snapshots: &Snapshots,
        log: &mut DurableLog,
    ) -> Result<(Box<S>, Bookmark), StartError> {
        let InitialState {
            mut state,
            mut bookmark,
            is_resumed,
        } = self;
        let save_error = || StartError::io("save the initial state");
        log.repair()
            .map_err(|error| directory::log_start_error(settings, error))?;
        if !is_resumed {
            // Commit only once, because a second commit could change the snapshot bytes that the initial members
            // compare with each other.
            state
                .commit_with(&bookmark.to_bytes())
                .map_err(save_error())?;
        }
        let bootstrap_record = &mut bookmark.membership.bootstrap_record;
        if plan.initial_members.len() > 1 && bootstrap_record.fingerprint == 0 {
            (bootstrap_record.fingerprint, bootstrap_record.checksum) =
                fingerprint(&*state, bookmark.index).map_err(save_error())?;
            boot::compare_bootstrap_records(bootstrap_record, &plan.reports)?;
            state
                .commit_with(&bookmark.to_bytes())
                .map_err(save_error())?;
        }
        if !S::HAS_DISK {
            let write_result =
                snapshots.write(&bookmark.header(), true, |writer| state.save_to(writer));
            write_result.map_err(save_error())?;
        }
        log.bootstrap_from_snapshot(bookmark.snapshot())
            .map_err(|error| directory::log_start_error(settings, error))?;
        Ok((state, bookmark))
    }
}

fn initial_membership(
    initial_members: &[(MemberId, String)],
    bootstrap_record: BootstrapRecord,
) -> Result<Membership, StartError> {
    let mut membership = Membership::default();
    membership.bootstrap_record = bootstrap_record;
    initial_members
        .iter()
        .try_fold(membership, |membership, (id, url)| {
            let next = membership.with_change(*id, &Change::Bootstrap(url.clone()));
            next.map_err(|rejection| StartError::Settings(rejection.to_string()))
        })
}

/// Fails if the new cluster would reuse an old cluster's ID, because members of the old cluster would mistake the new
/// cluster for their own.
fn check_cluster_id_unused(old: &Bookmark, new: ClusterId) -> Result<(), StartError> {
    if old.cluster == new.0
        || old
            .membership
            .bootstrap_record
            .replaced_clusters
            .contains(&new.0)
    {
        Err(StartError::Settings(
            "the state comes from a cluster with the same name and members; choose a new `cluster_name`".into(),
        ))
    } else {
        Ok(())
    }
}

fn restore<S: Application>(
    path: &Path,
    cluster: ClusterId,
    state: Box<S>,
    stored: Option<Bookmark>,
) -> Result<(Box<S>, Bookmark), StartError> {
    let restore_error = || StartError::io(format!("restore the backup {}", path.display()));
    let mut backup = snapshots::open_backup(path).map_err(restore_error())?;
    check_cluster_id_unused(&backup.bookmark, cluster)?;
    // After an interrupted restore, the storage may already hold the backup's bookmark.
    let position = |bookmark: &Bookmark| (bookmark.cluster, bookmark.index);
    let is_newer = directory::applied_index(&*state)? > backup.bookmark.index;
    if is_newer || stored.is_some_and(|stored| position(&stored) != position(&backup.bookmark)) {
        return Err(StartError::Mismatch(format!(
            "the state machine's storage already holds data that differs from {}; move it aside to restore into empty \
             storage, or keep it with `adopt_state`",
            path.display()
        )));
    }
    let state = state
        .load_from(&mut backup.state)
        .map_err(restore_error())?;
    Ok((state, backup.bookmark))
}

/// Returns a fingerprint that is the same for equal initial states, together with the checksum of the state's snapshot.
/// The checksum is 0 if the application provides a hash.
///
/// If the application provides no hash, the fingerprint is derived from how often each byte value occurs in the
/// snapshot. It then does not depend on `HashMap` iteration order, but it can miss a difference.
pub(crate) fn fingerprint<S: Application>(state: &S, index: u64) -> io::Result<(u64, u32)> {
    let mut histogram = ByteHistogram {
        counts: [0; 256],
        checksum: 0,
    };
    match state.hash_to_compare()? {
        Some(hash) => histogram.counts[0] = hash,
        None => state.save_to(&mut histogram)?,
    }
    let numbers = histogram.counts.into_iter().chain([index]);
    let sum = crc32c::crc32c(&Vec::from_iter(numbers.flat_map(u64::to_be_bytes)));
    // Set a high bit, because 0 means "unknown".
    Ok((1 << 32 | u64::from(sum), histogram.checksum))
}

struct ByteHistogram {
    counts: [u64; 256],
    checksum: u32,
}

impl Write for ByteHistogram {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for byte in bytes {
            self.counts[usize::from(*byte)] += 1;
        }
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
