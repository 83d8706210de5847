//! What a node reveals to the simulators, which check Raft's invariants with the `audit` module.
//!
//! Without the `test-util` feature, [`observe`] does nothing.

#![cfg_attr(
    not(feature = "test-util"),
    allow(
        dead_code,
        unreachable_pub,
        reason = "only the audit reads observations"
    )
)]

use std::{path::Path, sync::OnceLock};

use bytes::Bytes;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Entry, Message},
};

use crate::{Status, log::Log};

pub(crate) static OBSERVER: OnceLock<fn(&Observation<'_>)> = OnceLock::new();

/// One step of a member.
pub struct Observation<'a> {
    pub(crate) member: MemberId,
    pub(crate) step: Step<'a>,
}

pub(crate) enum Step<'a> {
    Started {
        cluster: ClusterId,
        wal_dir: &'a Path,
    },
    /// Raft has started, or a Ready has been handled.
    Advanced {
        status: Status,
        log: &'a Log,
    },
    /// These messages are about to be passed to the transport.
    Sending(&'a [Message]),
    /// A local proposal is about to be appended or forwarded.
    Proposing {
        id: u64,
        data: &'a Bytes,
    },
    LeaderLost {
        id: u64,
    },
    Applying(&'a Entry),
    /// The membership change in `entry` has taken effect.
    Configured {
        entry: &'a Entry,
        voters: &'a [u64],
    },
}

/// Passes a step to the observer, if one is installed.
#[inline]
pub(crate) fn observe<'a>(member: MemberId, step: impl FnOnce() -> Step<'a>) {
    if cfg!(feature = "test-util")
        && let Some(observer) = OBSERVER.get()
    {
        let step = step();
        observer(&Observation { member, step });
    }
}
