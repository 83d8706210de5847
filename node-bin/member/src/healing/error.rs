//! Why a member does not heal, and ends.

use std::{io, path::PathBuf, time::Duration};

use node_go::duration;
use transport_core::{ClusterId, MemberId};
use transport_http::tls::TlsError;

use crate::bootstrap::boot::BootError;

/// Why a member does not heal, and ends.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HealError {
    /// A certificate file is invalid.
    #[error("--self-heal: {0}")]
    Tls(#[from] TlsError),
    /// The flags do not tell the members.
    #[error(transparent)]
    #[doc(hidden)]
    Flags(#[from] BootError),
    /// A file cannot be read or changed.
    #[error("--self-heal: cannot {doing} {}: {source}", path.display())]
    File {
        /// The failed operation.
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The flag is gone in the middle of a healing.
    #[error(
        "a healing of this member is not finished; start it with --self-heal, or replace the member by hand and delete {}",
        .0.display()
    )]
    Unfinished(PathBuf),
    /// The last healing is too recent.
    #[error(
        "this member was healed {} ago, and is damaged again; check its disk. To heal it once more, delete {}",
        duration::format(*ago), path.display()
    )]
    Again {
        /// The time since the last healing began.
        ago: Duration,
        /// Its record.
        path: PathBuf,
    },
    /// The disk has no room beside the old files.
    #[error("healing needs {needed} free bytes in {}, beside the old files; there are {free}. It deletes nothing: make room, or delete an earlier damaged-* folder", path.display())]
    NoRoom {
        /// The data directory.
        path: PathBuf,
        /// Bytes that the new member needs.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// Moving this directory would move a link or a mount point.
    #[error("healing cannot move {} aside, because it is a link or a mount point; replace the member by hand", .0.display())]
    Immovable(PathBuf),
    /// The member that this one would replace is alive.
    #[error("member {0} is running elsewhere, so this one must be a copy; it changes nothing")]
    Alive(MemberId),
    /// The files are not those of the member with this name and these URLs.
    #[error(
        "the cluster knows this name and these URLs as member {0}, but the data directory is another member's; move it away"
    )]
    OtherMember(MemberId),
    /// An operator has replaced this member, but has left its old files.
    #[error(
        "member {0} was added in place of this one; empty the data directory, and start it as that member"
    )]
    Readded(MemberId),
    /// An operator has removed the new member, or replaced it.
    #[error(
        "the member that this healing has added was removed or replaced; delete member.healing, empty the data directory, and add it by hand"
    )]
    Removed,
    /// The flag and the files name different clusters.
    #[error(
        "--self-heal-cluster-id is {given}, but the data directory belongs to cluster {stored}; correct one of them"
    )]
    #[doc(hidden)]
    OtherCluster {
        /// The id in the flag.
        given: ClusterId,
        /// The id in the files.
        stored: ClusterId,
    },
    /// A plan is left over from another cluster or directory.
    #[error("{} is the plan of a healing that does not fit this directory or --self-heal-cluster-id; if they are right, delete it", .0.display())]
    #[doc(hidden)]
    Leftover(PathBuf),
    /// The cluster has removed this id, and no person is known to have done it.
    #[error(
        "member {0} was removed before it got ready. If a healing has replaced it, this is an old volume: move its files away, \
         and start again. If a person has removed it, stop this service"
    )]
    #[doc(hidden)]
    Superseded(MemberId),
}
