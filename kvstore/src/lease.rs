//! The lease table: all leases with their TTLs and attached keys.
//!
//! The table is replicated state and does not depend on a clock. The leader's [`Lessor`] decides when a lease has
//! expired, and the leader then proposes its revocation (etcd: server/lease/lessor.go).
//!
//! Invariant: every attached key belongs to exactly one existing lease, and the lease-to-key and key-to-lease maps
//! agree.

mod lessor;

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use prost::Message;

pub use self::lessor::{EXPIRED_MAX, Lessor, Renewal, SCAN_INTERVAL};
use crate::{
    backend::{ALL_ROWS, BackendError, Batch, Bucket, View},
    error::ApplyError,
    pb::leasepb,
};

/// Maximum lease TTL in seconds (etcd: `MaxLeaseTTL`).
pub const TTL_MAX_S: i64 = 9_000_000_000;

/// The lease table.
#[derive(Debug, Default)]
pub struct Leases {
    leases: HashMap<i64, Lease>,
    /// The lease of each attached key.
    lease_by_key: HashMap<Bytes, i64>,
    min_ttl_s: i64,
}

#[derive(Debug, Default)]
struct Lease {
    times: LeaseTimes,
    keys: BTreeSet<Bytes>,
}

/// The TTLs of a lease, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseTimes {
    /// The granted TTL.
    pub granted_s: i64,
    /// The remaining TTL at the last checkpoint, or 0 if there has been none or the lease has been renewed since.
    pub checkpointed_s: i64,
}

impl LeaseTimes {
    /// Returns the remaining TTL that a new leader should assume.
    pub fn remaining_s(&self) -> i64 {
        if self.checkpointed_s > 0 {
            self.checkpointed_s
        } else {
            self.granted_s
        }
    }
}

impl Leases {
    /// Loads the leases from the `lease` bucket. Keys are attached later, when the `key` bucket is read. Shorter TTLs
    /// are raised to `min_ttl_s`, which must therefore be the same on all members.
    pub fn load(view: &dyn View, min_ttl_s: i64) -> Result<Leases, BackendError> {
        let mut leases = Leases {
            min_ttl_s,
            ..Default::default()
        };
        view.try_for_each_row(Bucket::Lease, ALL_ROWS, |key, row| {
            let lease = leasepb::Lease::decode(row)
                .map_err(|error| BackendError::Damaged(format!("lease row {key:02x?}: {error}")))?;
            let times = LeaseTimes {
                granted_s: lease.ttl.max(min_ttl_s),
                checkpointed_s: lease.remaining_ttl,
            };
            leases.add(lease.id, times);
            Ok::<_, BackendError>(())
        })?;
        Ok(leases)
    }

    fn add(&mut self, id: i64, times: LeaseTimes) {
        let keys = BTreeSet::new();
        self.leases.insert(id, Lease { times, keys });
    }

    /// Grants a lease. Returns its TTL in seconds, which is at least the minimum.
    pub fn grant(&mut self, id: i64, ttl_s: i64, batch: &mut Batch) -> Result<i64, ApplyError> {
        if id == 0 {
            return Err(ApplyError::LeaseNotFound);
        }
        if ttl_s > TTL_MAX_S {
            return Err(ApplyError::LeaseTtlTooLarge);
        }
        if self.leases.contains_key(&id) {
            return Err(ApplyError::LeaseExists);
        }
        let times = LeaseTimes {
            granted_s: ttl_s.max(self.min_ttl_s),
            checkpointed_s: 0,
        };
        write_row(id, times, batch);
        self.add(id, times);
        Ok(times.granted_s)
    }

    /// Revokes a lease. Returns its keys in ascending order; every member deletes them in this order, in one revision.
    pub fn revoke(&mut self, id: i64, batch: &mut Batch) -> Result<Vec<Bytes>, ApplyError> {
        let lease = self.leases.remove(&id).ok_or(ApplyError::LeaseNotFound)?;
        for key in &lease.keys {
            self.lease_by_key.remove(key);
        }
        batch.delete(Bucket::Lease, row_key(id));
        Ok(lease.keys.into_iter().collect())
    }

    /// Records a lease's remaining TTL, and writes it to the backend if `persist` is set. A missing lease is not an
    /// error, because it may have been revoked after the checkpoint was proposed.
    pub fn checkpoint(
        &mut self,
        id: i64,
        remaining_s: i64,
        persist: bool,
        batch: &mut Batch,
    ) -> Result<(), ApplyError> {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.times.checkpointed_s = remaining_s;
            if persist {
                write_row(id, lease.times, batch);
            }
        }
        Ok(())
    }

    /// Attaches a key to a lease and detaches it from its old one. Does nothing if the lease does not exist.
    pub fn attach(&mut self, id: i64, key: Bytes) {
        let old_lease = self.lease_of(&key);
        if old_lease == id || !self.exists(id) {
            return;
        }
        self.detach(old_lease, &key);
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.keys.insert(key.clone());
            self.lease_by_key.insert(key, id);
        }
    }

    /// Attaches a key to `lease` and detaches it from its previous lease. If `lease` is 0 or does not exist, the key is
    /// only detached.
    pub(crate) fn set_lease(&mut self, key: &[u8], lease: i64) {
        let old_lease = self.lease_of(key);
        if old_lease == lease {
            return;
        }
        self.detach(old_lease, key);
        if self.exists(lease) {
            self.attach(lease, Bytes::copy_from_slice(key));
        }
    }

    /// Detaches a key from a lease. Does nothing if the key is attached to a different lease.
    pub fn detach(&mut self, id: i64, key: &[u8]) {
        if let Some(lease) = self.leases.get_mut(&id)
            && lease.keys.remove(key)
        {
            self.lease_by_key.remove(key);
        }
    }

    /// Returns whether the lease exists.
    pub fn exists(&self, id: i64) -> bool {
        self.leases.contains_key(&id)
    }

    /// Returns the ID of the lease that a key is attached to, or 0 if there is none.
    pub fn lease_of(&self, key: &[u8]) -> i64 {
        self.lease_by_key.get(key).copied().unwrap_or(0)
    }

    /// Returns the TTLs of a lease.
    pub fn get(&self, id: i64) -> Option<LeaseTimes> {
        self.leases.get(&id).map(|lease| lease.times)
    }

    /// Returns the keys attached to a lease, in ascending order.
    pub fn keys(&self, id: i64) -> Vec<Bytes> {
        let keys = self
            .leases
            .get(&id)
            .map(|lease| lease.keys.iter().cloned().collect());
        keys.unwrap_or_default()
    }

    /// Iterates over all leases in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (i64, LeaseTimes)> {
        self.leases.iter().map(|(id, lease)| (*id, lease.times))
    }

    /// Returns the number of leases.
    pub fn len(&self) -> usize {
        self.leases.len()
    }

    /// Returns whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }
}

pub(crate) fn row_key(id: i64) -> Vec<u8> {
    id.to_be_bytes().to_vec()
}

fn write_row(id: i64, times: LeaseTimes, batch: &mut Batch) {
    let row = leasepb::Lease {
        id,
        ttl: times.granted_s,
        remaining_ttl: times.checkpointed_s,
    };
    batch.put(Bucket::Lease, row_key(id), row.encode_to_vec());
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;
    use crate::backend::{Backend, Op, memory::MemoryBackend};

    fn leases_with_min_ttl_2s() -> Leases {
        Leases {
            min_ttl_s: 2,
            ..Default::default()
        }
    }

    #[test]
    fn grant_validates_the_id_and_ttl() {
        let mut leases = leases_with_min_ttl_2s();
        let mut batch = Batch::default();
        // (id, ttl, outcome)
        let cases = [
            (0, 10, Err(ApplyError::LeaseNotFound)),
            (7, 1, Ok(2)),
            (7, 10, Err(ApplyError::LeaseExists)),
            (7, TTL_MAX_S + 1, Err(ApplyError::LeaseTtlTooLarge)),
            (8, TTL_MAX_S, Ok(TTL_MAX_S)),
            (9, -5, Ok(2)),
            (-1, 60, Ok(60)),
        ];
        for (id, ttl, expected) in cases {
            assert_eq!(leases.grant(id, ttl, &mut batch), expected, "{id} {ttl}");
        }
        assert_eq!(leases.len(), 4);
        assert_eq!(
            batch.ops[0],
            Op::Put {
                bucket: Bucket::Lease,
                key: vec![0, 0, 0, 0, 0, 0, 0, 7].into(),
                value: vec![0x08, 7, 0x10, 2].into(),
            }
        );
        assert_eq!(batch.len(), 4);
    }

    #[test]
    fn revoke_returns_the_keys_in_order_and_detaches_them() {
        let mut leases = leases_with_min_ttl_2s();
        let mut batch = Batch::default();
        leases.grant(5, 10, &mut batch).unwrap();
        for key in ["b", "c", "a", "aa"] {
            leases.attach(5, key.into());
        }
        leases.detach(5, b"c");
        leases.detach(6, b"b");
        assert_eq!(leases.lease_of(b"b"), 5);
        let keys = leases.revoke(5, &mut batch).unwrap();
        assert_eq!(keys, ["a", "aa", "b"]);
        assert_eq!(leases.lease_of(b"a"), 0);
        assert_eq!(leases.revoke(5, &mut batch), Err(ApplyError::LeaseNotFound));
        assert_matches!(
            batch.ops.last(),
            Some(Op::Delete {
                bucket: Bucket::Lease,
                ..
            })
        );
    }

    #[test]
    fn a_key_moves_between_leases_and_ignores_missing_ones() {
        let mut leases = leases_with_min_ttl_2s();
        let mut batch = Batch::default();
        leases.grant(1, 10, &mut batch).unwrap();
        leases.grant(2, 10, &mut batch).unwrap();
        leases.attach(1, "k".into());
        leases.attach(9, "k".into());
        assert_eq!(leases.lease_of(b"k"), 1);
        leases.attach(2, "k".into());
        assert!(leases.keys(1).is_empty());
        assert_eq!(leases.keys(2), ["k"]);
    }

    #[test]
    fn checkpoints_are_recorded_and_persisted_on_request() {
        let mut leases = leases_with_min_ttl_2s();
        let mut batch = Batch::default();
        leases.grant(1, 100, &mut batch).unwrap();
        leases.checkpoint(1, 40, false, &mut batch).unwrap();
        leases.checkpoint(3, 40, true, &mut batch).unwrap();
        assert_eq!(batch.len(), 1);
        assert_eq!(leases.get(1).unwrap().remaining_s(), 40);
        leases.checkpoint(1, 30, true, &mut batch).unwrap();
        let backend = MemoryBackend::default();
        backend.commit(&batch).unwrap();
        let mut loaded = Leases::load(&*backend.view().unwrap(), 2).unwrap();
        let times = LeaseTimes {
            granted_s: 100,
            checkpointed_s: 30,
        };
        assert_eq!(loaded.get(1), Some(times));
        loaded.checkpoint(1, 0, true, &mut batch).unwrap();
        assert_eq!(loaded.get(1).unwrap().remaining_s(), 100);
        // A higher minimum TTL is applied to existing leases when they are loaded.
        let loaded = Leases::load(&*backend.view().unwrap(), 200).unwrap();
        assert_eq!(loaded.get(1).unwrap().granted_s, 200);
    }

    #[test]
    fn a_corrupt_row_is_an_error() {
        let backend = MemoryBackend::default();
        let mut batch = Batch::default();
        batch.put(Bucket::Lease, vec![0; 8], vec![0xff; 3]);
        backend.commit(&batch).unwrap();
        let result = Leases::load(&*backend.view().unwrap(), 2);
        assert_matches!(result, Err(BackendError::Damaged(_)));
    }

    proptest! {
        /// After any sequence of operations, both maps agree and the backend rows match the table.
        #[test]
        fn lease_and_key_maps_stay_consistent(steps in proptest::collection::vec((0u8..5, 1i64..4, 0u8..4), 0..60)) {
            let mut leases = leases_with_min_ttl_2s();
            let mut batch = Batch::default();
            for (step, id, key) in steps {
                let key = Bytes::from(vec![key]);
                match step {
                    0 => drop(leases.grant(id, 10, &mut batch)),
                    1 => drop(leases.revoke(id, &mut batch)),
                    2 | 3 => leases.attach(id, key),
                    _ => leases.detach(id, &key),
                }
                let attached: usize = (1..4).map(|id| leases.keys(id).len()).sum();
                prop_assert_eq!(attached, leases.lease_by_key.len());
                for id in 1..4 {
                    prop_assert!(leases.keys(id).iter().all(|key| leases.lease_of(key) == id));
                }
            }
            let backend = MemoryBackend::default();
            backend.commit(&batch).unwrap();
            let loaded = Leases::load(&*backend.view().unwrap(), 2).unwrap();
            let mut actual: Vec<_> = loaded.iter().collect();
            let mut expected: Vec<_> = leases.iter().collect();
            actual.sort_unstable_by_key(|(id, _)| *id);
            expected.sort_unstable_by_key(|(id, _)| *id);
            prop_assert_eq!(actual, expected);
        }
    }
}
