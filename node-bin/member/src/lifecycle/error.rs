//! Errors that abort self-healing.

use std::{io, path::PathBuf, time::Duration};

use node_go::duration;
use transport_core::{ClusterId, MemberId};
use transport_http::tls::TlsError;

use crate::bootstrap::{boot::BootError, lost_data::LostData};

/// Why self-healing was aborted. The member exits with this error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HealError {
    /// A certificate file is invalid.
    #[error("--self-heal: {0}")]
    Tls(#[from] TlsError),
    /// The members cannot be determined from the flags.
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
    /// The member was started without `--self-heal` while self-healing was unfinished.
    #[error(
        "a healing of this member is not finished; start it with --self-heal, or replace the member by hand and delete {}",
        .0.display()
    )]
    Unfinished(PathBuf),
    /// The member was healed too recently.
    #[error(
        "this member was healed {} ago, and is damaged again; check its disk. To heal it once more, delete {}",
        duration::format(*ago), path.display()
    )]
    Again {
        /// The time since the last self-healing started.
        ago: Duration,
        /// The file that records the last self-healing.
        path: PathBuf,
    },
    /// There is not enough disk space for a new copy in addition to the old files.
    #[error("healing needs {needed} free bytes in {}, beside the old files; there are {free}. It deletes nothing: make room, or delete an earlier damaged-* folder", path.display())]
    NoRoom {
        /// The data directory.
        path: PathBuf,
        /// Bytes that the new member needs.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The directory cannot be moved aside, because it is a symlink or a mount point.
    #[error("healing cannot move {} aside, because it is a link or a mount point; replace the member by hand", .0.display())]
    Immovable(PathBuf),
    /// The member that this one would replace is alive.
    #[error("member {0} is running elsewhere, so this one must be a copy; it changes nothing")]
    Alive(MemberId),
    /// The data files do not belong to the member with this name and these URLs.
    #[error(
        "the cluster knows this name and these URLs as member {0}, but the data directory is another member's; move it away"
    )]
    OtherMember(MemberId),
    /// An operator has replaced this member, but left its old files in place.
    #[error(
        "member {0} was added in place of this one; empty the data directory, and start it as that member"
    )]
    Readded(MemberId),
    /// An operator has removed the new member, or replaced it.
    #[error(
        "the member that this healing has added was removed or replaced; delete member.healing, empty the data directory, and add it by hand"
    )]
    Removed,
    /// `--self-heal-cluster-id` and the data files name different clusters.
    #[error(
        "--self-heal-cluster-id is {given}, but the data directory belongs to cluster {stored}; correct one of them"
    )]
    #[doc(hidden)]
    OtherCluster {
        /// The cluster ID in the flag.
        given: ClusterId,
        /// The cluster ID in the data files.
        stored: ClusterId,
    },
    /// The self-healing plan file was left behind by another cluster or data directory.
    #[error("{} is the plan of a healing that does not fit this directory or --self-heal-cluster-id; if they are right, delete it", .0.display())]
    #[doc(hidden)]
    Leftover(PathBuf),
    /// This member ID was removed from the cluster, possibly by self-healing rather than by an operator.
    #[error(
        "member {0} was removed before it got ready. If a healing has replaced it, this is an old volume: move its files away, \
         and start again. If a person has removed it, stop this service"
    )]
    #[doc(hidden)]
    Superseded(MemberId),
    /// Another member has removed this one without a quorum.
    #[error(
        "member {0} has removed this member with --force-new-cluster, and may be missing writes that this member has. \
         To keep that member's data, move this member's directories aside and start it again. To keep the old cluster, \
         stop that member and move its directories aside"
    )]
    #[doc(hidden)]
    Dropped(MemberId),
    /// `--force-new-cluster` was set while another listed member was running.
    #[error(
        "--force-new-cluster would split the cluster, because the listed member at {0} is running. Stop all other \
         members first, and set the flag on only one"
    )]
    #[doc(hidden)]
    OthersRunning(String),
    /// The stored peer URLs differ from the advertised ones, and no other member is listed that could confirm them.
    #[error("{0}")]
    #[doc(hidden)]
    OtherUrls(String),
    /// The data is damaged, and there is no member to heal from.
    #[error(
        "this member's data is damaged ({0}), and no other listed member can supply a copy. Run `etcdutl repair \
         --data-dir {dir}` to see what can be saved; it changes no files",
        dir = .1.display()
    )]
    #[doc(hidden)]
    NoOtherCopy(String, PathBuf),
    /// The member's log contradicts the cluster's.
    #[error(transparent)]
    #[doc(hidden)]
    LostData(LostData),
}
