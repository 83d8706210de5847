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
    boot::{self, BootPlan, FOUNDING_TERM},
    directory,
    error::StartError,
    membership::{Beginning, Change, Membership},
    settings::{FirstState, Settings},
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
    stored.is_some_and(|stored| (stored.cluster, stored.term) == (cluster.0, FOUNDING_TERM))
}

/// Loads the initial state from the configured source. Writes nothing to the member's directory.
pub(crate) fn prepare<S: Application>(
    settings: &Settings,
    place: &BootPlan,
    state: Box<S>,
    stored: Option<Bookmark>,
    survivor: Option<Survivor>,
) -> Result<InitialState<S>, StartError> {
    let is_resumed = is_resumed(stored.as_ref(), place.cluster);
    let replaces = survivor.is_some();
    let (state, old) = match (&settings.first_state, stored, survivor) {
        (_, Some(bookmark), _) if is_resumed => {
            return Ok(InitialState {
                state,
                bookmark,
                is_resumed,
            });
        }
        (_, stored, Some(survivor)) => survivor.replay(place.cluster, state, stored)?,
        (FirstState::Backup(path), stored, _) => restore(path, place.cluster, state, stored)?,
        (_, stored, _) => (state, stored.unwrap_or_default()),
    };
    check_name(&old, place.cluster)?;
    let mut beginning = Beginning {
        is_continued: settings.first_state != FirstState::Given,
        ..Beginning::default()
    };
    if replaces {
        beginning.replaced = old.membership.beginning.replaced;
        beginning.replaced.push(old.cluster);
    }
    // Continue counting from the old cluster's log index, because tokens and the state may refer to log indexes.
    let base = old.index.max(directory::applied_index(&*state)?);
    let bookmark = Bookmark {
        cluster: place.cluster.0,
        index: base + place.founders.len() as u64,
        term: FOUNDING_TERM,
        membership: founded(&place.founders, beginning)?,
        tokens: old.tokens,
    };
    Ok(InitialState {
        state,
        bookmark,
        is_resumed,
    })
}

impl<S: Application> InitialState<S> {
    /// Makes the state durable, and initializes the empty `log` with it.
    pub(crate) fn found(
        self,
        settings: &Settings,
        place: &BootPlan,
        snapshots: &Snapshots,
        log: &mut DurableLog,
    ) -> Result<(Box<S>, Bookmark), StartError> {
        let InitialState {
            mut state,
            mut bookmark,
            is_resumed,
        } = self;
        let unsaved = || StartError::io("save the initial state");
        log.repair()
            .map_err(|error| directory::refused(settings, error))?;
        if !is_resumed {
            // Commit only once, because a second commit could change the snapshot bytes that the initial members
            // compare with each other.
            state.commit_with(&bookmark.to_bytes()).map_err(unsaved())?;
        }
        let beginning = &mut bookmark.membership.beginning;
        if place.founders.len() > 1 && beginning.fingerprint == 0 {
            (beginning.fingerprint, beginning.checksum) =
                fingerprint(&*state, bookmark.index).map_err(unsaved())?;
            boot::compare_beginnings(beginning, &place.reports)?;
            state.commit_with(&bookmark.to_bytes()).map_err(unsaved())?;
        }
        if !S::HAS_DISK {
            let written = snapshots.write(&bookmark.head(), true, |to| state.save_to(to));
            written.map_err(unsaved())?;
        }
        log.found_with(bookmark.snapshot())
            .map_err(|error| directory::refused(settings, error))?;
        Ok((state, bookmark))
    }
}

fn founded(
    founders: &[(MemberId, String)],
    beginning: Beginning,
) -> Result<Membership, StartError> {
    let mut members = Membership::default();
    members.beginning = beginning;
    founders.iter().try_fold(members, |members, (id, url)| {
        let next = members.after(*id, &Change::Found(url.clone()));
        next.map_err(|refusal| StartError::Settings(refusal.to_string()))
    })
}

/// Fails if the new cluster would reuse an old cluster's ID, because members of the old cluster would mistake the new
/// cluster for their own.
fn check_name(old: &Bookmark, new: ClusterId) -> Result<(), StartError> {
    match old.cluster == new.0 || old.membership.beginning.replaced.contains(&new.0) {
        true => Err(StartError::Settings(
            "the state comes from a cluster with the same name and members; choose a new `cluster_name`".into(),
        )),
        false => Ok(()),
    }
}

fn restore<S: Application>(
    path: &Path,
    cluster: ClusterId,
    state: Box<S>,
    stored: Option<Bookmark>,
) -> Result<(Box<S>, Bookmark), StartError> {
    let failed = || StartError::io(format!("restore the backup {}", path.display()));
    let mut backup = snapshots::open_backup(path).map_err(failed())?;
    check_name(&backup.bookmark, cluster)?;
    // After an interrupted restore, the storage may already hold the backup's bookmark.
    let place = |bookmark: &Bookmark| (bookmark.cluster, bookmark.index);
    let is_newer = directory::applied_index(&*state)? > backup.bookmark.index;
    if is_newer || stored.is_some_and(|stored| place(&stored) != place(&backup.bookmark)) {
        return Err(StartError::Mismatch(format!(
            "the state machine's storage already holds data that differs from {}; move it aside to restore into empty \
             storage, or keep it with `adopt_state`",
            path.display()
        )));
    }
    let state = state.load_from(&mut backup.state).map_err(failed())?;
    Ok((state, backup.bookmark))
}

/// Returns a fingerprint that is the same for equal initial states, together with the checksum of the state's snapshot.
/// The checksum is 0 if the application provides a hash.
///
/// If the application provides no hash, the fingerprint is derived from how often each byte value occurs in the
/// snapshot. It then does not depend on `HashMap` iteration order, but it can miss a difference.
pub(crate) fn fingerprint<S: Application>(state: &S, index: u64) -> io::Result<(u64, u32)> {
    let mut tally = Tally {
        counts: [0; 256],
        checksum: 0,
    };
    match state.hash_to_compare()? {
        Some(hash) => tally.counts[0] = hash,
        None => state.save_to(&mut tally)?,
    }
    let numbers = tally.counts.into_iter().chain([index]);
    let sum = crc32c::crc32c(&Vec::from_iter(numbers.flat_map(u64::to_be_bytes)));
    // Set a high bit, because 0 means "unknown".
    Ok((1 << 32 | u64::from(sum), tally.checksum))
}

struct Tally {
    counts: [u64; 256],
    checksum: u32,
}

impl Write for Tally {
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
