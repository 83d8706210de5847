//! Additional observations that supplement a [`Cluster`]. They are kept in separate types, because adding fields to the
//! existing public types would be a breaking change.

use std::{collections::BTreeMap, sync::LazyLock};

use kvstore_pb::key_text::escaped;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::{Cluster, LINK_IDLE_TIMEOUT, Member},
    reading::{ENTRIES_MAX, Reading},
    scrape::{Sample, samples, unescape_label},
    text::printable,
};

/// Maximum length of a prefix or flag name, in characters. Longer names are truncated.
const NAME_CHARS_MAX: usize = 100;

/// Seconds between two link heartbeats on a stream.
const LINK_HEARTBEAT_INTERVAL: f64 = 5.0 / 3.0;
/// The rate, in bytes per second, above which a peer stream counts as busy. At this rate, the stream carries more than
/// one Raft heartbeat in each link heartbeat interval.
const BUSY_BYTES_PER_SECOND: f64 = 60.0;

/// Additional observations about a cluster.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// Per-member details, keyed by member ID.
    pub members: BTreeMap<String, Details>,
    /// The observer's own certificates, keyed by command-line option.
    pub certificates: BTreeMap<String, Validity>,
    /// The observer's Unix time.
    pub at: f64,
    /// The revision at each of the cluster's [`strangers`](Cluster::strangers) that reported one.
    pub stranger_revisions: BTreeMap<String, f64>,
}

/// Additional observations about one member.
#[derive(Clone, Debug, Default)]
pub struct Details {
    /// Additional metrics from the same scrape as [`Member::before`].
    pub before: ExtraMetrics,
    /// Additional metrics from the same scrape as [`Member::now`].
    pub now: ExtraMetrics,
    /// The certificates that the member presented in TLS handshakes, keyed by the flag that configures them.
    pub presented_certificates: BTreeMap<String, Validity>,
}

/// The metrics that a [`Reading`] has no field for.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExtraMetrics {
    /// Bytes of Raft messages received, keyed by sender ID. Link heartbeats are counted under ID 0.
    pub(crate) received: BTreeMap<String, f64>,
    pub(crate) certificates: BTreeMap<String, Validity>,
    pub(crate) prefixes: BTreeMap<String, Prefix>,
    /// Whether the member runs with `--self-heal`.
    pub(crate) can_heal: bool,
    pub(crate) heal_step: Option<String>,
    pub(crate) is_heal_denied: bool,
    pub(crate) heals: f64,
    /// Whether the cluster's membership differs from the member's members file. `None` without `--members-file`.
    pub(crate) list_differs: Option<bool>,
    /// What prevents the cluster from matching the members file: the reason, and the name of the member concerned.
    pub(crate) list_blocker: Option<[String; 2]>,
    /// Whether `--auto-defrag` is enabled. `None` for etcd members and for node-bin versions that predate this metric.
    pub(crate) auto_defrag: Option<bool>,
    /// The Unix time up to which the continuous backup covers writes. It is set only with `--backup-url`, and is 0
    /// until the first base snapshot is stored.
    pub(crate) backup_covered: Option<f64>,
    pub(crate) pending_events: Option<f64>,
    pub(crate) watch_requests: Option<f64>,
    /// Requests that admission control has rejected. This and the next two fields are zero for etcd members.
    pub(crate) rejected: f64,
    /// Requests that admission control is holding back now.
    pub(crate) waiting: f64,
    /// Total seconds for which requests were held back.
    pub(crate) waited: f64,
}

/// The validity period of a certificate, in Unix time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Validity {
    /// The certificate's `notBefore` time.
    pub begin: f64,
    /// The certificate's `notAfter` time.
    pub end: f64,
}

/// The usage and limit of one `--quota-prefix` prefix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Prefix {
    pub bytes: f64,
    pub limit: Option<f64>,
    pub refusals: f64,
}

impl ExtraMetrics {
    /// Parses `/metrics` output. The size of the result is bounded for any input.
    pub fn from_metrics(text: &str) -> ExtraMetrics {
        let mut extras = ExtraMetrics::default();
        for sample in samples(text) {
            extras.add(&sample);
        }
        extras.bounded()
    }

    /// Bounds the size of a value received from another process, and makes its strings [printable].
    pub fn bounded(mut self) -> ExtraMetrics {
        fn bound<T>(map: &mut BTreeMap<String, T>) {
            let entries = std::mem::take(map).into_iter().take(ENTRIES_MAX);
            // Avoid escaping twice: the sending member has already escaped its strings.
            let sanitize = |key: String| printable(key, NAME_CHARS_MAX).replace(r"\\", r"\");
            map.extend(entries.map(|(key, value)| (sanitize(key), value)));
        }
        bound(&mut self.received);
        bound(&mut self.certificates);
        bound(&mut self.prefixes);
        self.list_blocker =
            (self.list_blocker).map(|texts| texts.map(|text| printable(text, NAME_CHARS_MAX)));
        self.heal_step = self.heal_step.map(|step| printable(step, NAME_CHARS_MAX));
        self
    }

    /// Whether the member exports certificate metrics.
    pub fn has_certificates(&self) -> bool {
        !self.certificates.is_empty()
    }

    fn add(&mut self, sample: &Sample) -> Option<()> {
        fn entry<'a, T: Default>(
            map: &'a mut BTreeMap<String, T>,
            key: Option<&str>,
        ) -> Option<&'a mut T> {
            let key = key.filter(|key| map.len() < ENTRIES_MAX || map.contains_key(*key))?;
            Some(map.entry(key.into()).or_default())
        }
        let value = sample.value;
        let label = |name| sample.label(name);
        let prefix = || label("prefix").map(|text| escaped(unescape_label(text)));
        match sample.name {
            "etcd_network_peer_received_bytes_total" => {
                *entry(&mut self.received, label("From"))? += value
            }
            "node_bin_certificate_not_before_timestamp_seconds" => {
                entry(&mut self.certificates, label("flag"))?.begin = value
            }
            "node_bin_certificate_not_after_timestamp_seconds" => {
                entry(&mut self.certificates, label("flag"))?.end = value
            }
            "node_bin_prefix_bytes" => {
                entry(&mut self.prefixes, prefix().as_deref())?.bytes = value
            }
            "node_bin_prefix_limit_bytes" => {
                entry(&mut self.prefixes, prefix().as_deref())?.limit = Some(value)
            }
            "node_bin_prefix_refusals_total" => {
                entry(&mut self.prefixes, prefix().as_deref())?.refusals = value
            }
            "node_bin_heal_step" => {
                self.can_heal = true;
                self.heal_step = Some(label("step").filter(|_| value > 0.0)?.into());
            }
            "node_bin_members_file_differs" => self.list_differs = Some(value > 0.0),
            "node_bin_members_file_blocked" if value > 0.0 => {
                self.list_blocker =
                    Some([label("reason")?, label("member").unwrap_or_default()].map(Into::into));
            }
            "node_bin_in_flight_refused_total" => self.rejected += value,
            "node_bin_in_flight_waiting" => self.waiting += value,
            "node_bin_in_flight_wait_duration_seconds_sum" => self.waited += value,
            "node_bin_heal_denied" => self.is_heal_denied = value > 0.0,
            "node_bin_heals_total" => self.heals += value,
            "node_bin_backup_covered_timestamp_seconds" => self.backup_covered = Some(value),
            "node_bin_auto_defrag" => self.auto_defrag = Some(value > 0.0),
            "etcd_debugging_mvcc_pending_events_total" => self.pending_events = Some(value),
            "grpc_server_msg_received_total" if label("grpc_method")? == "Watch" => {
                self.watch_requests = Some(value)
            }
            _ => {}
        }
        Some(())
    }
}

impl Details {
    /// Bytes of Raft messages received from `from` between the two readings. A missing series counts as zero, because
    /// etcd only creates it on the first byte.
    pub(crate) fn received_bytes_from(&self, from: &str) -> Option<f64> {
        let bytes_in = |metrics: &ExtraMetrics| metrics.received.get(from).copied().unwrap_or(0.0);
        (!self.before.received.is_empty()).then(|| bytes_in(&self.now) - bytes_in(&self.before))
    }
}

impl Context {
    pub(crate) fn details(&self, member: &Member) -> &Details {
        static NONE: LazyLock<Details> = LazyLock::new(Details::default);
        self.members.get(&member.id).unwrap_or(&NONE)
    }

    /// Whether the leader received Raft messages from `member` between its two readings. A follower can receive entries
    /// while its responses are lost, and etcd reports such a link as active for minutes.
    pub(crate) fn leader_receives_from(&self, cluster: &Cluster, member: &Member) -> Option<bool> {
        let leader = cluster.leader()?;
        leader
            .window()
            .filter(|window| window.before.is_leader == Some(true))?;
        let receives_from =
            |peer: &Member| Some(self.details(leader).received_bytes_from(&peer.id)? > 0.0);
        // If the leader receives nothing from any member, suspect the leader and not the follower. The exception is a
        // leader that forms a quorum by itself.
        let is_leader_healthy = cluster.majority() == 1
            || cluster
                .responding_peers(leader)
                .any(|peer| receives_from(peer) == Some(true));
        match leader.id == member.id {
            true => Some(true),
            false => receives_from(member).filter(|_| is_leader_healthy),
        }
    }

    /// Whether the member participates in the cluster, as far as we can tell.
    pub(crate) fn is_participating(&self, cluster: &Cluster, member: &Member) -> bool {
        cluster.is_connected(member)
            && member.value(|now| Some(now.is_behind)) != Some(true)
            && self.leader_receives_from(cluster, member) != Some(false)
    }

    /// Whether an etcd follower received link heartbeats on all its active links.
    ///
    /// etcd counts the link heartbeats that it receives without recording the sender, so this compares the total with
    /// the expected number. A follower sends only link heartbeats to other followers, so its lowest send rate to any
    /// peer gives the expected rate for one link.
    pub(crate) fn receives_all_heartbeats(
        &self,
        cluster: &Cluster,
        member: &Member,
    ) -> Option<bool> {
        let window = member
            .window()
            .filter(|window| window.seconds() >= LINK_IDLE_TIMEOUT)?;
        // Give up if the leader changed during the window. This member may have been the leader, and would then have
        // sent more than just link heartbeats.
        window
            .growth(|reading| reading.leader_changes)
            .filter(|changes| *changes == 0.0)?;
        let leader = cluster.leader()?;
        let details = self.details(member);
        let active_links = window.now.links.iter().filter(|(_, link)| link.is_active);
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
        let (min_expected, max_with_dead_link) = match leader.is_node_bin() {
            false => (links, links - 1.0),
            true if details.received_bytes_from(&leader.id)?
                >= BUSY_BYTES_PER_SECOND * window.seconds() =>
            {
                (links - 1.0, links - 1.5)
            }
            true => (links - 1.0, links - 1.0),
        };
        let measured_links = details.received_bytes_from("0")? / (rate_per_link * window.seconds());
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
    pub fn classify_unreachable(&self, cluster: &mut Cluster) {
        let members = cluster.members.iter();
        let down_flags: Vec<bool> = members.map(|peer| self.seems_down(cluster, peer)).collect();
        for (member, is_down) in cluster.members.iter_mut().zip(down_flags) {
            if !is_down && !member.is_unstarted && member.silent.is_some() {
                member.unread = member.silent.take();
            }
        }
    }

    fn seems_down(&self, cluster: &Cluster, member: &Member) -> bool {
        if cluster.snapshot_bytes_remaining(member).is_some() {
            return true;
        }
        let mut has_link = false;
        let mut has_inactive_link = false;
        let mut has_traffic = false;
        let mut is_silent_to_leader = false;
        for observer in cluster.responding_peers(member) {
            let Some(now) = observer.now.as_ref().filter(|now| now.kind.is_some()) else {
                continue;
            };
            let is_active = now.links.get(&member.id).is_some_and(|link| link.is_active);
            let bytes = observer
                .window()
                .and(self.details(observer).received_bytes_from(&member.id));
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
        let mut voters = cluster.voters();
        let is_leaderless = !voters.any(|voter| voter.value(|now| now.has_leader) == Some(true));
        !has_traffic && (is_silent_to_leader || is_leaderless || (has_inactive_link && !has_link))
    }
}
