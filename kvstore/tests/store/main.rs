//! Tests of the store through its public API.

mod alarm_rules;
mod apply_rules;
mod auth_entries;
mod background_threads;
mod bolt_compatibility;
mod chunked_responses;
mod common;
mod concurrency;
mod durability;
mod etcd_log;
mod hash_kv;
mod large_deletes;
mod lease_entries;
mod membership_entries;
mod model;
mod mvcc_rules;
#[cfg(target_os = "linux")]
mod opening;
mod received_database;
mod snapshot;
mod space;
mod transactions;
mod txn_rules;
mod usage;
