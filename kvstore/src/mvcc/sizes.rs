//! Measures keys and their histories from the index alone.
//!
//! Invariant: each hold of the index lock covers a bounded number of keys and versions, however long one key's history
//! is. The caller's code runs without the lock.

use std::ops::{Bound, ControlFlow};

use super::{history::History, index::Index, revision::Revision, view::KEY_BYTES};
use crate::{
    cancellation::Cancellation, error::ApplyError, fields::field_len, pb::nodebinpb::Sizes,
};

/// Maximum number of versions that are summed while the lock is held, which takes about 10 µs.
const STEP_VERSIONS: usize = 4096;
/// A step ends once it has copied this many bytes of keys.
const STEP_KEY_BYTES: usize = 64 << 10;

/// Visits each key under `prefix` that has a stored version at or before revision `at_rev`, in key order. The caller must
/// have pinned `at_rev`.
pub(crate) fn for_each_key(
    index: &Index,
    prefix: &[u8],
    at_rev: i64,
    cancellation: &Cancellation,
    mut visit: impl FnMut(&[u8], Sizes),
) -> Result<(), ApplyError> {
    let mut key_buffer = Vec::new();
    let mut sums = Vec::new();
    let mut resume_key = Some(Box::from(prefix));
    while let Some(from) = resume_key {
        let mut budget = STEP_VERSIONS;
        let mut stopped_key = None;
        key_buffer.clear();
        resume_key = index.with_tree(at_rev, |tree| {
            tree.visit(
                (Bound::Included(&from), Bound::Unbounded),
                &mut |block, position| {
                    let key = block.names.get(position);
                    let start = key_buffer.len();
                    if budget == 0 || start >= STEP_KEY_BYTES {
                        stopped_key = Some(key.to_vec().into());
                        return ControlFlow::Break(());
                    }
                    for part in key.parts() {
                        key_buffer.extend_from_slice(part);
                    }
                    let mut sum = KeySum::new(key_buffer.len() - start);
                    sum.advance(&block.history(position), at_rev, &mut budget);
                    sums.push((start..key_buffer.len(), sum));
                    ControlFlow::Continue(())
                },
            )
        })?;
        resume_key = stopped_key.or(resume_key);
        cancellation.advance(sums.len() * KEY_BYTES + STEP_VERSIONS - budget)?;
        for (key_range, mut sum) in sums.drain(..) {
            let key = &key_buffer[key_range];
            if !key.starts_with(prefix) {
                return Ok(());
            }
            while sum.next.is_some() {
                cancellation.advance(STEP_VERSIONS)?;
                budget = STEP_VERSIONS;
                let found = index.with_tree(at_rev, |tree| {
                    tree.find(key, |block, position| {
                        sum.advance(&block.history(position), at_rev, &mut budget)
                    })
                })?;
                if found.is_none() {
                    // The key was deleted, and a running compaction has now removed all of its versions.
                    sum.sizes = Sizes::default();
                    break;
                }
            }
            // A restore that bumps the revision writes a row without a key.
            if sum.sizes.versions > 0 && !key.is_empty() {
                visit(key, sum.sizes);
            }
        }
    }
    Ok(())
}

/// The running sum over one key's versions, oldest first.
struct KeySum {
    sizes: Sizes,
    /// The index does not store this length, because a tombstone contains only the key.
    tombstone_bytes: u64,
    /// The first version that has not been added yet, or `None` if the sum is complete.
    next: Option<Revision>,
}

impl KeySum {
    fn new(key_len: usize) -> KeySum {
        KeySum {
            sizes: Sizes::default(),
            tombstone_bytes: field_len(key_len) as u64,
            next: Some(Revision::default()),
        }
    }

    /// Adds up to `budget` versions, and deducts them from it.
    fn advance(&mut self, history: &History, at_rev: i64, budget: &mut usize) {
        let Some(from) = self.next.take() else {
            return;
        };
        let sizes = &mut self.sizes;
        for (revision, put_bytes) in history.row_lengths(from, at_rev) {
            // This version supersedes the previous one, even if a compaction removes it before the next step.
            sizes.history_bytes += sizes.live_bytes;
            sizes.live_bytes = 0;
            sizes.keys = 0;
            if *budget == 0 {
                self.next = Some(revision);
                return;
            }
            *budget -= 1;
            sizes.versions += 1;
            match put_bytes {
                Some(bytes) => (sizes.live_bytes, sizes.keys) = (bytes.into(), 1),
                None => sizes.history_bytes += self.tombstone_bytes,
            }
        }
    }
}
