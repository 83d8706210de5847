//! Errors that abort self-healing.

use std::{io, path::PathBuf, time::Duration};

use node_go::duration;
use node_member_core::bootstrap::{boot::BootError, dropped_members, lost_data::LostData};
use transport_core::{ClusterId, MemberId};
use transport_http::tls::TlsError;

/// Why self-healing was aborted. The member exits with this error.
#[derive(Debug, thiserror::Error)]
pub enum HealError {
    /// A certificate file is invalid.
    #[error("cannot load the TLS files for contacting the other members: {0}")]
    Tls(#[from] TlsError),
    /// The members cannot be determined from the flags.
    #[error(transparent)]
    Flags(#[from] BootError),
    /// A file cannot be read or changed.
    #[error("cannot {action} {} while preparing this member: {source}", path.display())]
    File {
        /// The failed operation.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The member was started without `--self-heal` while self-healing was unfinished.
    #[error(
        "self-healing of this member is not finished, according to {}; start the member with --self-heal or \
         --members-file again to complete it",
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
    #[error("not enough disk space in {} for a new copy of the data: {needed} bytes are needed, and {free} are free. \
        Old files are never deleted automatically; free up space and start again", path.display())]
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
    #[error(
        "cannot replace member {0}, because it is still running elsewhere; check that this process has the right \
        --name and peer URLs"
    )]
    Alive(MemberId),
    /// The data files do not belong to the member with this name and these URLs.
    #[error(
        "this name and these peer URLs belong to member {0}, but the data directory belongs to another member; \
         check that --data-dir is on the right volume"
    )]
    OtherMember(MemberId),
    /// An operator has replaced this member, but left its old files in place.
    #[error(
        "this member has been replaced by member {0}, but its old files are still here; move the data directory \
         aside and start again"
    )]
    Readded(MemberId),
    /// An operator has removed the new member, or replaced it.
    #[error(
        "the learner that self-healing added has been removed from the cluster; to add it again, follow \
         \"Replace a member\" in the manual"
    )]
    Removed,
    /// `--self-heal-cluster-id` and the data files name different clusters.
    #[error(
        "--self-heal-cluster-id is {configured}, but the data directory belongs to cluster {stored}; correct one of them"
    )]
    OtherCluster {
        /// The cluster ID in the flag.
        configured: ClusterId,
        /// The cluster ID in the data files.
        stored: ClusterId,
    },
    /// The self-healing record was left behind by another cluster or data directory.
    #[error("{} is the plan of an earlier self-healing, and does not match this data directory or \
        --self-heal-cluster-id; check both, and then delete that file", .0.display())]
    StaleRecord(PathBuf),
    /// This member ID was removed from the cluster, possibly by self-healing rather than by an operator.
    #[error(
        "member {0} was removed from the cluster, possibly because self-healing replaced it and this is an \
         old volume; check with `etcdctl member list`, and see \"Replace a member\" in the manual"
    )]
    Superseded(MemberId),
    /// Another member has removed this one without a quorum.
    #[error(
        "{}. To rejoin without those writes, move its data and WAL directories aside and start again; see \"Quorum \
         loss\" in the manual",
        dropped_members::reason(*.0)
    )]
    Dropped(MemberId),
    /// The stored peer URLs differ from the advertised ones, and no other member is listed that could confirm them.
    #[error("{0}")]
    OtherUrls(String),
    /// The data is corrupt, and there is no member to heal from.
    #[error(
        "this member's data is damaged ({0}), and no other listed member can supply a copy. Run `etcdutl repair \
         --data-dir {dir}` to see what can be saved; it changes no files",
        dir = .1.display()
    )]
    NoOtherCopy(String, PathBuf),
    /// The member's log contradicts the cluster's.
    #[error(transparent)]
    LostData(LostData),
}
