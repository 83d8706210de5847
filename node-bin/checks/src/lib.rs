//! A part of the server `node-bin`: the checks behind `doctor` and `/console`, as pure functions from readings to findings.
//!
//! A [`Reading`] holds the numbers of one member at one moment, ours or Go's. A [`Cluster`] has two of them for each
//! member. [`examine`] runs the checks on it, and [`may_restart`] says whether a member may stop. The alert rules use the
//! same [`limits`].
//!
//! Invariant: this crate is sans-IO: no I/O, no clock. What cannot be read is "not possible", never "fine".

#![forbid(unsafe_code)]

mod checks;
mod cluster;
mod details;
mod finding;
mod histogram;
pub mod limits;
mod reading;
mod restart;
mod scrape;
#[cfg(test)]
mod tests;
pub mod text;

pub use self::{
    checks::{check_ids, examine},
    cluster::{Cluster, Hash, Member, Window},
    finding::{Evidence, Finding, Level, NotPossible, Report},
    histogram::Histogram,
    reading::{Alarm, Kind, Link, Reading},
    restart::{Answer, Restart, may_restart},
};
// For `doctor` and the console only.
#[doc(hidden)]
pub use self::{
    checks::examine_in,
    details::{Context, Details, Extras, Lifetime},
    restart::may_restart_in,
};
