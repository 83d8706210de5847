//! What an observer has learnt about a cluster.

use crate::{
    histogram::{Histogram, Tail},
    reading::{Alarm, Kind, Link, Reading},
    text::{NAME_CHARS_MAX, printable},
};

/// Members send link heartbeats every 1.7 s. After this many seconds without a byte, the links are dead.
pub(crate) const SILENCE: f64 = 4.0;

/// A cluster, as an observer has seen it.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// All members of its list.
    pub members: Vec<Member>,
    /// Endpoints that the observer was given, and at which no member of this list answers but another one.
    pub strangers: Vec<String>,
    /// Why the observer has no list. The members are then only those at its endpoints.
    pub unlisted: Option<String>,
}

/// One member, as an observer has seen it. What the observer has not tried is `None`.
#[derive(Clone, Debug, Default)]
pub struct Member {
    /// Its id, hexadecimal.
    pub id: String,
    /// Its name for people; see [`Cluster::new`].
    pub name: String,
    /// Whether it has no vote.
    pub is_learner: bool,
    /// Whether it was added, and has never run.
    pub is_unstarted: bool,
    /// Why it has not answered.
    pub silent: Option<String>,
    /// Why its metrics could not be read.
    pub unread: Option<String>,
    /// Why it has shown only its metrics.
    pub no_status: Option<String>,
    /// A reading from some seconds ago.
    pub before: Option<Reading>,
    /// The latest reading.
    pub now: Option<Reading>,
    /// The ids in its own list of members.
    pub listed: Option<Vec<String>>,
    /// Seconds by which its clock is at least ahead of the observer's, or behind if negative.
    pub clock_ahead: Option<f64>,
    /// Seconds until its certificate for clients ends; infinite without TLS.
    pub certificate_left: Option<f64>,
    /// Whether other machines can use it without a certificate and without a user.
    pub is_open: Option<bool>,
    /// The hash of its data, if the observer was asked for it; the error says why there is none.
    pub hash: Option<Result<Hash, String>>,
}

/// A member's answer to `HashKV`. All members were asked for the same revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hash {
    /// The hash.
    pub value: u32,
    /// Hashes are comparable only if this is equal.
    pub compact_revision: i64,
}

/// Two readings of one process.
#[derive(Clone, Copy, Debug)]
pub struct Window<'a> {
    /// The earlier one.
    pub before: &'a Reading,
    /// The later one.
    pub now: &'a Reading,
}

impl Cluster {
    /// A cluster of these members. Their names become printable, and get the id if they are empty or not unique.
    pub fn new(mut members: Vec<Member>) -> Cluster {
        let names = members
            .iter()
            .map(|member| printable(&member.name, NAME_CHARS_MAX));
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

    /// The name of the member with this id, or the id.
    pub fn name_of<'a>(&'a self, id: &'a str) -> &'a str {
        let member = self.members.iter().find(|member| member.id == id);
        member.map_or(id, |member| &member.name)
    }

    /// The leader. If several members claim to lead, it is the one that has applied most.
    pub fn leader(&self) -> Option<&Member> {
        let leaders = self.members.iter().filter(|member| member.leads());
        let applied = |member: &Member| member.value(|now| now.applied).unwrap_or(0.0);
        leaders.max_by(|a, b| applied(a).total_cmp(&applied(b)))
    }

    /// Entries that a member has applied less than the one that is furthest.
    pub fn lag(&self, member: &Member) -> Option<f64> {
        Some(self.highest(|member| member.now.as_ref())? - member.value(|now| now.applied)?)
    }

    /// The bytes that the leader has left to send, if a snapshot is on its way to this member. Only ours tell that.
    ///
    /// A reading has only the number of snapshots. They are taken to be on the links with the most bytes left.
    pub(crate) fn snapshot_left(&self, member: &Member) -> Option<f64> {
        let leader = self.leader()?.now.as_ref()?;
        let link = leader.links.get(&member.id)?;
        let links = leader.links.values();
        let fuller = links.filter(|other| other.queue_bytes > link.queue_bytes);
        let is_sending = leader.snapshots_in_flight? > fuller.count() as f64 && link.is_active;
        link.queue_bytes.filter(|bytes| is_sending && *bytes > 0.0)
    }

    /// The highest applied index in one reading of each member.
    pub(crate) fn highest(&self, reading: fn(&Member) -> Option<&Reading>) -> Option<f64> {
        let applied = self
            .members
            .iter()
            .filter_map(|member| reading(member)?.applied);
        applied.reduce(f64::max)
    }

    /// The alarms that any member knows.
    pub(crate) fn alarms(&self) -> impl Iterator<Item = &Alarm> {
        let readings = self.members.iter().filter_map(|any| any.now.as_ref());
        readings.flat_map(|now| &now.alarms)
    }

    pub(crate) fn is_corrupt(&self, member: &Member) -> bool {
        // The id is 0 if no majority has agreed on a hash.
        let is_about = |alarm: &Alarm| [&*member.id, "0"].contains(&&*alarm.member);
        self.alarms()
            .any(|alarm| alarm.kind == "CORRUPT" && is_about(alarm))
    }

    pub(crate) fn started(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_unstarted)
    }

    pub(crate) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Whether a voter knows a leader. A learner never forgets its last one.
    pub(crate) fn has_leader(&self) -> bool {
        let knows = |voter: &Member| voter.value(|now| now.has_leader) == Some(true);
        self.voters()
            .any(|voter| self.is_connected(voter) && knows(voter))
    }

    pub(crate) fn majority(&self) -> usize {
        self.voters().count() / 2 + 1
    }

    /// The other members that answer.
    pub(crate) fn others<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = &'a Member> {
        let members = self.members.iter();
        members.filter(|other| other.id != member.id && other.answers())
    }

    /// Whether a member answers the observer, but has no contact with the others that do.
    pub fn is_cut_off(&self, member: &Member) -> Option<bool> {
        let now = member.now.as_ref().filter(|now| now.kind.is_some())?;
        let is_active =
            |other: &Member| now.links.get(&other.id).is_some_and(|link| link.is_active);
        // Go's members take minutes to notice a silent link.
        let window = member.window().filter(|window| window.seconds() >= SILENCE);
        let hears_nothing =
            window.and_then(|window| window.growth(|at| at.received_bytes)) == Some(0.0);
        // A sole voter needs nobody.
        let has_others = self.others(member).any(|other| !other.is_learner);
        Some(has_others && (hears_nothing || !self.others(member).any(is_active)))
    }

    /// Whether a member's links are worth a look. Otherwise one finding explains all of them.
    pub(crate) fn is_connected(&self, member: &Member) -> bool {
        member.answers() && self.is_cut_off(member) != Some(true) && !member.is_alone(self)
    }
}

impl Member {
    /// Whether it runs and has answered.
    pub fn answers(&self) -> bool {
        !self.is_unstarted && self.silent.is_none()
    }

    /// Its two readings, unless it was restarted between them.
    pub fn window(&self) -> Option<Window<'_>> {
        Window::new(self.before.as_ref()?, self.now.as_ref()?)
    }

    /// A value of its latest reading.
    pub fn value<T>(&self, value: impl FnOnce(&Reading) -> Option<T>) -> Option<T> {
        value(self.now.as_ref()?)
    }

    pub(crate) fn is_ours(&self) -> bool {
        self.value(|now| now.kind) == Some(Kind::Ours)
    }

    pub(crate) fn leads(&self) -> bool {
        self.value(|now| now.is_leader) == Some(true)
    }

    /// Whether its own list has none of the other members.
    pub(crate) fn is_alone(&self, cluster: &Cluster) -> bool {
        let knows_none = |listed: &Vec<String>| {
            let mut others = cluster.members.iter().filter(|other| other.id != self.id);
            !others.any(|other| listed.contains(&other.id))
        };
        cluster.members.len() > 1 && self.listed.as_ref().is_some_and(knows_none)
    }

    /// The slow events of a histogram between the two readings; `None` with too few events.
    pub(crate) fn tail(&self, histogram: impl Fn(&Reading) -> Option<&Histogram>) -> Option<Tail> {
        self.window()?.events(histogram)?.tail()
    }

    /// The mean of a histogram between the two readings.
    pub fn mean(&self, histogram: impl Fn(&Reading) -> Option<&Histogram>) -> Option<f64> {
        self.window()?.events(histogram)?.mean()
    }
}

impl<'a> Window<'a> {
    /// `None` unless both readings are of the same process, and in this order.
    pub fn new(before: &'a Reading, now: &'a Reading) -> Option<Window<'a>> {
        // The system's time of boot, on which a start time is based, can move by a second.
        let is_restarted = before
            .started
            .zip(now.started)
            .is_some_and(|(a, b)| (a - b).abs() > 1.5);
        (now.at > before.at && !is_restarted).then_some(Window { before, now })
    }

    /// Its length.
    pub fn seconds(self) -> f64 {
        self.now.at - self.before.at
    }

    /// By how much a counter has grown.
    pub fn growth(self, counter: impl Fn(&Reading) -> Option<f64>) -> Option<f64> {
        Some(counter(self.now)? - counter(self.before)?).filter(|growth| *growth >= 0.0)
    }

    /// The growth of a counter in a second.
    pub fn rate(self, counter: impl Fn(&Reading) -> Option<f64>) -> Option<f64> {
        Some(self.growth(counter)? / self.seconds())
    }

    /// The growth of a counter of the link to `peer` in a second. Go's series begin with their first event.
    pub fn link_rate(self, peer: &str, counter: impl Fn(&Link) -> f64) -> Option<f64> {
        self.rate(|at| at.kind.map(|_| at.links.get(peer).map_or(0.0, &counter)))
    }

    /// The events that a histogram has got.
    pub fn events(self, histogram: impl Fn(&Reading) -> Option<&Histogram>) -> Option<Histogram> {
        histogram(self.now)?.since(histogram(self.before)?)
    }
}
