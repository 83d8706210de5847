//! Part of the `node-bin` server: the health checks behind `doctor` and `/console`, written as pure functions from
//! readings to findings.
//!
//! A [`Reading`] holds the metrics of one node-bin or etcd member at one point in time. A [`Cluster`] has two readings
//! per member. [`examine`] runs the checks on a cluster, and [`may_restart`] decides whether a member can be stopped
//! safely. The alert rules use the same [`limits`].
//!
//! Invariant: this crate is sans-IO; it performs no I/O and reads no clock. A check whose data is missing is reported
//! as "not possible", never as "fine".

#![forbid(unsafe_code)]

mod checks;
mod cluster;
mod finding;
mod histogram;
pub mod limits;
mod reading;
mod restart;
mod scrape;
#[cfg(test)]
mod tests;
pub mod text;
mod traffic;

pub use self::{
    checks::{check_ids, examine},
    cluster::{Cluster, Hash, Member, Window},
    finding::{Evidence, Finding, Level, NotPossible, Report},
    histogram::Histogram,
    reading::{Alarm, Kind, Link, Prefix, Reading, Validity},
    restart::{Restart, Verdict, may_restart},
};
