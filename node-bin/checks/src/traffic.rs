//! What the Raft traffic between the members shows about them, where the state of a link cannot be trusted.

use crate::{
    cluster::{Cluster, LINK_IDLE_TIMEOUT, Member},
    reading::Reading,
};

/// Seconds between two link heartbeats on a stream.
const LINK_HEARTBEAT_INTERVAL: f64 = 5.0 / 3.0;
/// The rate, in bytes per second, above which a peer stream counts as busy. At this rate, the stream carries more than
/// one Raft heartbeat in each link heartbeat interval.
const BUSY_BYTES_PER_SECOND: f64 = 60.0;

impl Member {
    /// Bytes of Raft messages received from `from` between the two readings. A missing series counts as zero, because
    /// etcd only creates it on the first byte.
    fn received_bytes_from(&self, from: &str) -> Option<f64> {
        let bytes_in = |reading: &Reading| reading.received_from.get(from).copied().unwrap_or(0.0);
        let before = self
            .before
            .as_ref()
            .filter(|before| !before.received_from.is_empty())?;
        Some(bytes_in(self.now.as_ref()?) - bytes_in(before))
    }
}

impl Cluster {
    /// Whether the leader received Raft messages from `member` between its two readings. A follower can receive entries
    /// while its responses are lost, and etcd reports such a link as active for minutes.
    pub(crate) fn leader_receives_from(&self, member: &Member) -> Option<bool> {
        let leader = self.leader()?;
        leader
            .window()
            .filter(|window| window.before.is_leader == Some(true))?;
        let receives_from = |peer: &Member| Some(leader.received_bytes_from(&peer.id)? > 0.0);
        // If the leader receives nothing from any member, suspect the leader and not the follower. The exception is a
        // leader that forms a quorum by itself.
        let is_leader_healthy = self.majority() == 1
            || self
                .responding_peers(leader)
                .any(|peer| receives_from(peer) == Some(true));
        if leader.id == member.id {
            Some(true)
        } else {
            receives_from(member).filter(|_| is_leader_healthy)
        }
    }

    /// Whether the member participates in the cluster, as far as we can tell.
    pub(crate) fn is_participating(&self, member: &Member) -> bool {
        self.is_connected(member)
            && member.value(|now| Some(now.is_behind)) != Some(true)
            && self.leader_receives_from(member) != Some(false)
    }

    /// Whether an etcd follower received link heartbeats on all its active links.
    ///
    /// etcd counts the link heartbeats that it receives without recording the sender, so this compares the total with
    /// the expected number. A follower sends only link heartbeats to other followers, so its lowest send rate to any
    /// peer gives the expected rate for one link.
    pub(crate) fn receives_all_heartbeats(&self, member: &Member) -> Option<bool> {
        let window = member
            .window()
            .filter(|window| window.seconds() >= LINK_IDLE_TIMEOUT)?;
        // Give up if the leader changed during the window. This member may have been the leader, and would then have
        // sent more than just link heartbeats.
        window
            .growth(|reading| reading.leader_changes)
            .filter(|changes| *changes == 0.0)?;
        let leader = self.leader()?;
        // etcd goes on reporting its link to a removed member as active.
        let is_member = |id: &str| self.members.iter().any(|member| member.id == id);
        let active_links =
            (window.now.links.iter()).filter(|(id, link)| link.is_active && is_member(id));
        let send_rates =
            active_links.filter_map(|(id, _)| window.link_rate(id, |link| link.sent_bytes));
        let send_rates: Vec<f64> = send_rates.collect();
        let rate_per_link = send_rates
            .iter()
            .copied()
            .filter(|rate| *rate > 0.0)
            .reduce(f64::min)?;
        let links = send_rates.len() as f64;
        // node-bin sends link heartbeats only on idle streams, and each link has two streams. If a node-bin leader
        // keeps one of them busy, it sends at most half the usual number of link heartbeats.
        let (min_expected, max_with_dead_link) = if !leader.is_node_bin() {
            (links, links - 1.0)
        } else if member.received_bytes_from(&leader.id)?
            >= BUSY_BYTES_PER_SECOND * window.seconds()
        {
            (links - 1.0, links - 1.5)
        } else {
            (links - 1.0, links - 1.0)
        };
        let measured_links = member.received_bytes_from("0")? / (rate_per_link * window.seconds());
        // Depending on timing, the sample may contain one extra heartbeat per stream. The measured value can equal this
        // bound exactly, so the comparison below allows for rounding errors.
        let jitter = 1.0 + 1.0 / (window.seconds() / LINK_HEARTBEAT_INTERVAL).floor();
        match measured_links {
            _ if measured_links < (min_expected + max_with_dead_link) / 2.0 => Some(false),
            _ => (measured_links > max_with_dead_link * jitter + 0.01).then_some(true),
        }
    }

    /// Decides which unreachable members are really down. A member only counts as down if the other members' metrics
    /// confirm it. Otherwise it is marked as having unreadable metrics, since the observer may be behind a firewall or
    /// a forwarded port.
    pub fn classify_unreachable(&mut self) {
        let members = self.members.iter();
        let down_flags: Vec<bool> = members.map(|peer| self.seems_down(peer)).collect();
        for (member, is_down) in self.members.iter_mut().zip(down_flags) {
            if !is_down && !member.is_unstarted && member.unreachable.is_some() {
                member.scrape_error = member.unreachable.take();
            }
        }
    }

    fn seems_down(&self, member: &Member) -> bool {
        if self.snapshot_bytes_remaining(member).is_some() {
            return true;
        }
        let mut has_link = false;
        let mut has_inactive_link = false;
        let mut has_traffic = false;
        let mut is_silent_to_leader = false;
        for observer in self.responding_peers(member) {
            let Some(now) = observer.now.as_ref().filter(|now| now.kind.is_some()) else {
                continue;
            };
            let is_active = now.links.get(&member.id).is_some_and(|link| link.is_active);
            let bytes = observer
                .window()
                .and(observer.received_bytes_from(&member.id));
            let is_leader = |reading: &Reading| reading.is_leader == Some(true);
            let was_leader_throughout =
                observer.before.as_ref().is_some_and(is_leader) && is_leader(now);
            has_link |= is_active;
            has_inactive_link |= !is_active;
            has_traffic |= is_active && bytes > Some(0.0);
            // etcd reports a dead link as active for minutes, but a live follower always responds to the leader's
            // heartbeats.
            is_silent_to_leader |= was_leader_throughout && bytes == Some(0.0);
        }
        let mut voters = self.voters();
        let is_leaderless = !voters.any(|voter| voter.value(|now| now.has_leader) == Some(true));
        !has_traffic && (is_silent_to_leader || is_leaderless || (has_inactive_link && !has_link))
    }
}
