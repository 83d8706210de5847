//! The state of a cluster as seen by an observer, which is either `doctor` or the member serving the console.

use std::collections::BTreeMap;

use crate::{
    histogram::{Histogram, Tail},
    reading::{Alarm, Kind, Link, Reading, Validity},
    text::{MAX_NAME_CHARS, printable},
};

/// Seconds without any received bytes after which a member's links count as dead. Link heartbeats are sent every 1.7 s.
pub(crate) const LINK_IDLE_TIMEOUT: f64 = 4.0;

/// A cluster as seen by an observer.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All members in the member list.
    pub members: Vec<Member>,
    /// Endpoints given to the observer at which a member responded that is not in `members`, each with its revision if
    /// it reported one.
    pub foreign_endpoints: Vec<(String, Option<f64>)>,
    /// The observer's own certificates, keyed by command-line option.
    pub certificates: BTreeMap<String, Validity>,
    /// The observer's Unix time.
    pub at: f64,
    /// Why the member list could not be fetched. If set, `members` only contains the members at the observer's
    /// endpoints.
    pub unlisted: Option<String>,
}

/// A member as seen by an observer. Fields that the observer did not try to collect are `None`.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// The member ID in hexadecimal.
    pub id: String,
    /// The display name; see [`Cluster::new`].
    pub name: String,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// Whether the member was added but has never started.
    pub is_unstarted: bool,
    /// Why the member did not respond.
    pub unreachable: Option<String>,
    /// Why the member's metrics could not be read.
    pub scrape_error: Option<String>,
    /// Why only the member's metrics are available, and not its status.
    pub no_status: Option<String>,
    /// A reading taken a few seconds earlier.
    pub before: Option<Reading>,
    /// The latest reading.
    pub now: Option<Reading>,
    /// The IDs in this member's own member list.
    pub listed: Option<Vec<String>>,
    /// A lower bound on the member's clock skew relative to the observer, in seconds. Negative if the member's clock is
    /// behind.
    pub clock_ahead: Option<f64>,
    /// The certificates that the member presented in TLS handshakes, keyed by the flag that configures them.
    pub presented_certificates: BTreeMap<String, Validity>,
    /// Whether the observer has collected all the certificates that it can.
    pub has_all_certificates: bool,
    /// Whether other machines can access the member without a certificate or credentials.
    pub is_open: Option<bool>,
    /// The hash of the member's data, or the reason why it is unavailable. `None` if hashes were not requested.
    pub hash: Option<Result<Hash, String>>,
}

/// A member's `HashKV` response. All members are queried at the same revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    /// The hash.
    pub value: u32,
    /// The compaction revision. Two hashes are only comparable if this is equal.
    pub compact_revision: i64,
}

/// Two readings of the same process, from which rates are computed.
#[derive(Clone, Copy, Debug)]
pub struct Window<'a> {
    /// The earlier reading.
    pub before: &'a Reading,
    /// The later reading.
    pub now: &'a Reading,
}

impl Cluster {
    /// Creates a cluster from `members`. Names are escaped for display, and empty or duplicate names get the member ID.
    pub fn new(mut members: Vec<Member>) -> Cluster {
        let names = members
            .iter()
            .map(|member| printable(&member.name, MAX_NAME_CHARS));
        let names: Vec<String> = names.collect();
        for (member, name) in members.iter_mut().zip(&names) {
            member.name = match names.iter().filter(|other| *other == name).count() {
                _ if name.is_empty() => member.id.clone(),
                1 => name.clone(),
                _ => format!("{name} ({})", member.id),
            };
        }
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Cluster {
            members,
            ..Cluster::default()
        }
    }

    /// Returns the name of the member with this ID, or the ID itself if there is no such member.
    pub fn name_of<'a>(&'a self, id: &'a str) -> &'a str {
        let member = self.members.iter().find(|member| member.id == id);
        member.map_or(id, |member| &member.name)
    }

    /// Returns the leader. If several members claim leadership, the one with the highest applied index wins.
    pub fn leader(&self) -> Option<&Member> {
        let leaders = self.members.iter().filter(|member| member.is_leader());
        let applied_index = |member: &Member| member.value(|now| now.applied).unwrap_or(0.0);
        leaders.max_by(|a, b| applied_index(a).total_cmp(&applied_index(b)))
    }

    /// Returns how many entries `member` is behind the highest applied index in the cluster.
    pub fn lag(&self, member: &Member) -> Option<f64> {
        Some(
            self.max_applied_index(|member| member.now.as_ref())?
                - member.value(|now| now.applied)?,
        )
    }

    /// Returns the bytes the leader has left to send, if it is sending a snapshot to `member`. Only node-bin reports
    /// this.
    ///
    /// The leader reports only the total number of snapshots in flight, not their recipients. This method assumes that
    /// they are being sent over the links with the most queued bytes.
    pub(crate) fn snapshot_bytes_remaining(&self, member: &Member) -> Option<f64> {
        let leader = self.leader()?.now.as_ref()?;
        let link = leader.links.get(&member.id)?;
        let links = leader.links.values();
        let busier_links = links.filter(|other| other.queue_bytes > link.queue_bytes);
        let is_sending =
            leader.snapshots_in_flight? > busier_links.count() as f64 && link.is_active;
        link.queue_bytes.filter(|bytes| is_sending && *bytes > 0.0)
    }

    /// The highest applied index across all members, in the reading that `reading` selects.
    pub(crate) fn max_applied_index(
        &self,
        reading: fn(&Member) -> Option<&Reading>,
    ) -> Option<f64> {
        let applied_indexes = self
            .members
            .iter()
            .filter_map(|member| reading(member)?.applied);
        applied_indexes.reduce(f64::max)
    }

    /// The alarms reported by any member.
    pub(crate) fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        let readings = self.members.iter().filter_map(|member| member.now.as_ref());
        readings.flat_map(|now| &now.alarms)
    }

    pub(crate) fn is_corrupt(&self, member: &Member) -> bool {
        // If no majority agreed on a hash, the alarm has member ID 0 and applies to every member.
        let applies_to_member = |alarm: &Alarm| [&*member.id, "0"].contains(&&*alarm.member);
        self.alarms()
            .any(|alarm| alarm.kind == "CORRUPT" && applies_to_member(alarm))
    }

    pub(crate) fn started(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_unstarted)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Whether any voter has a leader. Learners are ignored, because they never forget their last leader.
    pub(crate) fn has_leader(&self) -> bool {
        let knows_leader = |voter: &Member| voter.value(|now| now.has_leader) == Some(true);
        self.voters()
            .any(|voter| self.is_connected(voter) && knows_leader(voter))
    }

    pub(crate) fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The other members that respond.
    pub(crate) fn responding_peers<'a>(
        &'a self,
        member: &'a Member,
    ) -> impl Iterator<Item = &'a Member> {
        let members = self.members.iter();
        members.filter(|other| other.id != member.id && other.responds())
    }

    /// Whether `member` responds to the observer but has no contact with the other responding members.
    pub fn is_cut_off(&self, member: &Member) -> Option<bool> {
        let now = member.now.as_ref().filter(|now| now.kind.is_some())?;
        let is_active =
            |other: &Member| now.links.get(&other.id).is_some_and(|link| link.is_active);
        // etcd takes minutes to detect a dead link, so also check whether the member received any bytes.
        let window = member
            .window()
            .filter(|window| window.seconds() >= LINK_IDLE_TIMEOUT);
        let received_nothing =
            window.and_then(|window| window.growth(|reading| reading.received_bytes)) == Some(0.0);
        // The only voter of a cluster does not depend on any other member.
        let has_other_voters = self.responding_peers(member).any(|other| !other.is_learner);
        Some(
            has_other_voters && (received_nothing || !self.responding_peers(member).any(is_active)),
        )
    }

    /// Whether the member is connected to the cluster. A disconnected member gets a single finding, and its links are
    /// not checked individually.
    pub(crate) fn is_connected(&self, member: &Member) -> bool {
        member.responds() && self.is_cut_off(member) != Some(true) && !member.lists_no_peers(self)
    }
}

impl Member {
    /// Whether the member is running and responded to the observer.
    pub fn responds(&self) -> bool {
        !self.is_unstarted && self.unreachable.is_none()
    }

    /// Returns the member's two readings, unless it restarted between them.
    pub fn window(&self) -> Option<Window<'_>> {
        Window::new(self.before.as_ref()?, self.now.as_ref()?)
    }

    /// Extracts a value from the latest reading.
    pub fn value<T>(&self, value: impl FnOnce(&Reading) -> Option<T>) -> Option<T> {
        value(self.now.as_ref()?)
    }

    /// The member's certificates by flag. A presented certificate takes precedence over the metrics.
    pub(crate) fn certificates(&self) -> BTreeMap<&String, &Validity> {
        let reported = self.now.iter().flat_map(|now| &now.certificates);
        reported.chain(&self.presented_certificates).collect()
    }

    /// Whether the member runs with `--self-heal`.
    pub(crate) fn can_heal(&self) -> bool {
        self.now.as_ref().is_some_and(|now| now.can_heal)
    }

    pub(crate) fn is_node_bin(&self) -> bool {
        self.value(|now| now.kind) == Some(Kind::NodeBin)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.value(|now| now.is_leader) == Some(true)
    }

    /// Whether this member's own member list contains none of the other members.
    pub(crate) fn lists_no_peers(&self, cluster: &Cluster) -> bool {
        let has_no_peers = |known_member_ids: &Vec<String>| {
            let mut others = cluster.members.iter().filter(|other| other.id != self.id);
            !others.any(|other| known_member_ids.contains(&other.id))
        };
        cluster.members.len() > 1 && self.listed.as_ref().is_some_and(has_no_peers)
    }

    /// The tail latency of a histogram between the two readings, or `None` if there are too few observations.
    pub(crate) fn tail(&self, histogram: impl Fn(&Reading) -> Option<&Histogram>) -> Option<Tail> {
        self.window()?.events(histogram)?.tail()
    }

    /// The mean of a histogram between the two readings.
    pub fn mean(&self, histogram: impl Fn(&Reading) -> Option<&Histogram>) -> Option<f64> {
        self.window()?.events(histogram)?.mean()
    }
}

impl<'a> Window<'a> {
    /// Returns `None` unless both readings come from the same process and are in chronological order.
    pub fn new(before: &'a Reading, now: &'a Reading) -> Option<Window<'a>> {
        // The process start time is derived from the system boot time, which can shift by a second.
        let is_restarted = before
            .started
            .zip(now.started)
            .is_some_and(|(a, b)| (a - b).abs() > 1.5);
        (now.at > before.at && !is_restarted).then_some(Window { before, now })
    }

    /// The length of the window.
    pub fn seconds(self) -> f64 {
        self.now.at - self.before.at
    }

    /// The increase of a counter over the window.
    pub fn growth(self, counter: impl Fn(&Reading) -> Option<f64>) -> Option<f64> {
        Some(counter(self.now)? - counter(self.before)?).filter(|increase| *increase >= 0.0)
    }

    /// The per-second rate of a counter.
    pub fn rate(self, counter: impl Fn(&Reading) -> Option<f64>) -> Option<f64> {
        Some(self.growth(counter)? / self.seconds())
    }

    /// The per-second rate of a counter on the link to `peer`. A missing series counts as zero, because etcd only
    /// creates it on the first event.
    pub fn link_rate(self, peer: &str, counter: impl Fn(&Link) -> f64) -> Option<f64> {
        self.rate(|reading| {
            reading
                .kind
                .map(|_| reading.links.get(peer).map_or(0.0, &counter))
        })
    }

    /// The observations added to a histogram during the window.
    pub fn events(self, histogram: impl Fn(&Reading) -> Option<&Histogram>) -> Option<Histogram> {
        histogram(self.now)?.since(histogram(self.before)?)
    }
}
