//! Tests of lease changes: what is stored, and what is reported to the lease timers.

use std::sync::Arc;

use kvstore::{
    LeaseChange, StoreConfig,
    backend::{Backend, memory::MemoryBackend},
    lease::Leases,
    pb::etcdserverpb::{
        InternalRaftRequest, LeaseCheckpoint, LeaseCheckpointRequest, LeaseGrantRequest,
        LeaseRevokeRequest,
    },
};
use testkit::internal;

use crate::common::*;

fn grant(id: i64, ttl: i64) -> InternalRaftRequest {
    internal!(lease_grant = LeaseGrantRequest { id, ttl })
}

fn revoke(id: i64) -> InternalRaftRequest {
    internal!(lease_revoke = LeaseRevokeRequest { id })
}

fn checkpoint(id: i64, remaining_ttl: i64) -> InternalRaftRequest {
    let checkpoints = vec![LeaseCheckpoint { id, remaining_ttl }];
    internal!(lease_checkpoint = LeaseCheckpointRequest { checkpoints })
}

#[test]
fn apply_reports_every_lease_grant_checkpoint_and_revocation() {
    let mut test_store = TestStore::new();
    let mut change = |request| test_store.apply(request).leases;
    let granted = LeaseChange::Granted { id: 7, ttl_s: 2 };
    assert_eq!(change(grant(7, 1)), Some(granted));
    assert_eq!(change(grant(7, 1)), None, "it exists");
    let checkpointed = LeaseChange::Checkpointed(vec![LeaseCheckpoint {
        id: 7,
        remaining_ttl: 1,
    }]);
    assert_eq!(change(checkpoint(7, 1)), Some(checkpointed));
    assert_eq!(change(revoke(7)), Some(LeaseChange::Revoked(7)));
    assert_eq!(change(revoke(7)), None, "it is gone");
}

#[test]
fn a_lease_granted_over_the_quota_has_a_timer_too() {
    let tiny_quota = StoreConfig {
        quota_bytes: 1,
        ..config()
    };
    let mut test_store = TestStore::with_config(tiny_quota, Arc::new(MemoryBackend::default()));
    let applied = test_store.apply(grant(7, 60));
    assert!(applied.outcome.is_ok());
    let granted = LeaseChange::Granted { id: 7, ttl_s: 60 };
    assert_eq!(applied.leases, Some(granted));
}

#[test]
fn checkpoints_are_stored_below_3_6_only_if_configured() {
    for persist in [false, true] {
        let backend = Arc::new(MemoryBackend::default());
        let config = StoreConfig {
            persist_lease_checkpoints: persist,
            ..config()
        };
        let mut test_store = TestStore::with_config(config, backend.clone());
        test_store.apply_ok(grant(7, 900));
        test_store.apply_ok(checkpoint(7, 600));
        test_store.store.flush().unwrap();
        let stored = Leases::load(&*backend.view().unwrap(), 2).unwrap();
        let remaining = stored.get(7).unwrap().remaining_s();
        assert_eq!(remaining, if persist { 600 } else { 900 });
    }
}
