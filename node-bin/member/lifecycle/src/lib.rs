//! A member's lifecycle: whether and how a process may start Raft with the data that it has found.
//!
//! [`MembershipMode`] is the only entry point. A static member starts as etcd does. In the other two modes, a process whose data
//! is unusable enters the loop in `startup`: the mode's observer queries the peers, the pure function in `decision`
//! returns the next step, and the loop carries it out. `self_healing` and `members_file` state their invariants, and hold what
//! each mode does while the member runs.
//!
//! This crate is internal to `node-bin`, and its API may change in any release.

#![forbid(unsafe_code)]

mod client;
mod context;
mod data;
mod data_dir;
mod decision;
mod error;
pub mod fuzzing;
mod learner;
mod list;
mod listener;
mod members_file;
mod mode;
mod report;
mod restore;
mod self_healing;
mod startup;
mod stored;
mod view;

pub use self::{
    data::{Cause, DataState, Finding},
    error::HealError,
    listener::announce,
    members_file::{Interruption, MembersFile, listed_urls},
    mode::{MembershipMode, check_no_unfinished_healing},
    restore::RestoreSnapshot,
    self_healing::SelfHealing,
    stored::StoredMember,
};
