//! A guard against split brain: a member that has bootstrapped a cluster alone watches for connections from an older
//! cluster with the same ID.
//!
//! kubeadm and similar tools configure the first member with an `--initial-cluster` that lists only itself. That member
//! therefore bootstraps a new cluster whenever its data is wiped. The rule is in [`bootstrap_guard`], which `Replica` uses too.

use std::{net::IpAddr, time::Duration};

use node_config::Url;
use node_member_core::server::RunningMember;
use raft_node_runtime::bootstrap_guard::{self, Probation};
use transport_core::MemberId;

/// Interval between checks while the member is serving.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The revision of the keys, and that of the users and roles, in a store that no client has written to.
const FIRST_REVISION: u8 = 1;

/// If the store has never been written, waits briefly to see whether a member of an older cluster connects. If one does,
/// this function does not return, and [`watch`] causes this member to exit.
pub async fn listen(member: &RunningMember) {
    let config = &member.config;
    let is_on_loopback = config.advertise_peer_urls.iter().all(is_on_this_machine);
    // Self-healing has listened before it decided to bootstrap.
    let period = if is_on_loopback || config.healing.is_some() {
        bootstrap_guard::LISTEN_PERIOD
    } else {
        bootstrap_guard::REMOTE_LISTEN_PERIOD
    };
    bootstrap_guard::listen(period, || !is_written(member), || find_unknown_peer(member)).await;
}

/// Resolves when a member of an older cluster with the same ID connects before the store has been written, or in the
/// first seconds of a run that `has_bootstrapped` the cluster. A store that `has_unapplied_requests` in the WAL at
/// startup only looks unwritten.
pub async fn watch(
    member: &RunningMember,
    has_bootstrapped: bool,
    has_unapplied_requests: bool,
) -> MemberId {
    let probation = Probation::start(has_bootstrapped);
    let is_alone = || member.reader.members().len() <= 1 && member.transport.peers().is_empty();
    let is_on_probation = || probation.is_active(has_unapplied_requests || is_written(member));
    bootstrap_guard::watch(POLL_INTERVAL, is_alone, is_on_probation, || {
        find_unknown_peer(member)
    })
    .await
}

fn is_on_this_machine(url: &Url) -> bool {
    let is_loopback =
        |host: &str| host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    url.is_unix() || url.host_port().is_some_and(|(host, _)| is_loopback(host))
}

fn is_written(member: &RunningMember) -> bool {
    member.reader.revision() > FIRST_REVISION.into()
        || member.reader.auth().revision() > FIRST_REVISION.into()
        || member.reader.leases().read().iter().next().is_some()
}

/// Finds a peer that connected with this cluster's ID, but was never added to this member's cluster.
fn find_unknown_peer(member: &RunningMember) -> Option<MemberId> {
    let mut remotes = member.transport.remotes().into_iter();
    let membership = member.reader.membership();
    remotes.find(|id| membership.member(*id).is_none() && !membership.is_removed(*id))
}
