//! Checks of the network links between members.

use crate::{
    cluster::{Cluster, Member, SILENCE},
    finding::{
        Level::{self, Problem, Warning},
        Notes,
    },
    histogram::Tail,
    limits,
    reading::{Link, Reading},
    text::{list, time},
};

/// The members that send to `to`, excluding links on which either end is disconnected from the cluster.
fn senders<'a>(cluster: &'a Cluster, to: &'a Member) -> impl Iterator<Item = &'a Member> {
    let others = cluster.others(to);
    others.filter(|from| cluster.is_connected(to) && cluster.is_connected(from))
}

/// The members whose round-trip times to `to` are meaningful. Returns no members if `to` has started only recently.
fn probers<'a>(cluster: &'a Cluster, to: &'a Member) -> impl Iterator<Item = &'a Member> {
    let is_young = to
        .value(Reading::uptime)
        .is_some_and(|uptime| uptime < limits::ROUND_TRIP_AGE);
    senders(cluster, to).filter(move |_| !is_young)
}

pub(super) fn cut_off(cluster: &Cluster, notes: &mut Notes) {
    // If the leader runs upstream etcd, only the bytes it received during the sample show which followers can reach it.
    // It must therefore have been the leader for the whole sample.
    let leader = cluster.leader().filter(|leader| !leader.is_ours());
    if leader
        .and_then(Member::window)
        .is_some_and(|window| window.before.is_leader == Some(false))
    {
        notes.cannot("the leader changed during the sample");
    }
    notes.each(cluster, |notes, member| {
        if cluster.is_cut_off(member)? && !member.is_alone(cluster) {
            let others = list(cluster.others(member).map(|other| &other.name));
            notes
                .blame(Problem, member, "is cut off from the other members")
                .because(format!("It is running but receives nothing from {others}."))
                .step(
                    "Check the network, firewall rules and certificates for the peer URLs.",
                );
        } else if notes.context.is_heard(cluster, member) == Some(false) && member.window().is_some() && !member.is_alone(cluster) {
            notes
                .blame(Problem, member, "is not getting through to the leader")
                .because("It is running, but the leader received no Raft messages from it during the sample, so it \
                 does not count toward the quorum.")
                .step("Check the network and firewall rules in both directions. If they are fine, its disk may be hung.");
        }
        Some(())
    });
}

/// Returns the slow links to `to`, each with its sender and tail round-trip time.
pub(super) fn slow_links<'a>(cluster: &'a Cluster, to: &'a Member) -> Vec<(&'a Member, Tail)> {
    let slow = probers(cluster, to).filter_map(|from| {
        let tail = from.tail(|at| Some(&at.links.get(&to.id)?.round_trip))?;
        (tail.above >= limits::ROUND_TRIP).then_some((from, tail))
    });
    slow.collect()
}

/// The mean round-trip time on the fastest link to `to`. The other links may be slow because of their senders.
pub(super) fn round_trip(cluster: &Cluster, to: &Member) -> Option<f64> {
    let means = probers(cluster, to)
        .filter_map(|from| from.mean(|at| Some(&at.links.get(&to.id)?.round_trip)));
    means.reduce(f64::min)
}

/// The tail round-trip time on the fastest link to `to`.
pub(super) fn round_trip_tail(cluster: &Cluster, to: &Member) -> Option<f64> {
    let tails = probers(cluster, to)
        .filter_map(|from| from.tail(|at| Some(&at.links.get(&to.id)?.round_trip)));
    tails.map(|tail| tail.above).reduce(f64::min)
}

pub(super) fn network(cluster: &Cluster, notes: &mut Notes) {
    // If all of a member's links are slow, blame that member and not the peers at the other end.
    let is_far =
        |member: &Member| slow_links(cluster, member).len() == senders(cluster, member).count();
    notes.each(cluster, |notes, to| {
        if cluster.members.len() > 1 && round_trip_tail(cluster, to).is_none() {
            let past = probers(cluster, to).filter_map(|from| from.value(|now| now.links.get(&to.id)?.round_trip.tail()));
            let fastest = past.min_by(|a, b| a.above.total_cmp(&b.above));
            notes.recall(to, "responded slowly", "round trips to it", fastest, limits::ROUND_TRIP);
            return None;
        }
        let mut slow = slow_links(cluster, to);
        slow.retain(|(from, ..)| is_far(to) || !is_far(from));
        let worst = slow.iter().max_by(|a, b| a.1.above.total_cmp(&b.1.above));
        if let Some((from, Tail { slow: count, count: all, above })) = worst {
            let names = list(slow.iter().map(|(from, ..)| &from.name));
            notes
                .blame(Level::problem_if(*above >= limits::HEARTBEAT), to, &format!("has high network latency to {names}"))
                .because(format!("{count} of {all} round trips from {} took more than {}.", from.name, time(*above)))
                .measured("etcd_network_peer_round_trip_time_seconds", *above, limits::ROUND_TRIP)
                .step("Measure the latency with `ping`. If it is low, one of the two members is short of CPU.")
                .step("If the members are far apart, set `--heartbeat-interval` to the round-trip time and \
                 `--election-timeout` to ten times that.");
        }
        Some(())
    });
}

/// Whether the link from `from` to `to` satisfies `state` in both readings. Requires both members to have run for the
/// whole sample, since a member that has just started has no links in the first reading.
fn stays(from: &Member, to: &Member, state: fn(&Link) -> bool) -> bool {
    let holds =
        |at: &Reading| at.kind.is_some() && state(at.links.get(&to.id).unwrap_or(&Link::default()));
    let window = to.window().and(from.window());
    window.is_some_and(|window| holds(window.before) && holds(window.now))
}

/// Whether `dialer` is known to be unable to dial `member`. Only node-bin reports the two directions separately.
fn cannot_dial(dialer: &Member, member: &Member) -> bool {
    let is_read_only_there = |link: &Link| !link.is_active && link.is_attached == Some(true);
    stays(member, dialer, |link| link.is_attached == Some(false))
        || stays(dialer, member, is_read_only_there)
}

pub(super) fn one_way(cluster: &Cluster, notes: &mut Notes) {
    let context = notes.context;
    // Between two etcd followers, a dead link is reported as active for minutes, so count link heartbeats instead. Skip
    // short samples, which contain too few heartbeats to be conclusive.
    let misses = |member: &Member| {
        let is_long = member
            .window()
            .is_some_and(|window| window.seconds() >= 2.0 * SILENCE);
        is_long
            && !member.is_ours()
            && !member.leads()
            && context.hears_all(cluster, member) == Some(false)
    };
    notes.each(cluster, |notes, member| {
        let window = member.window()?;
        window.now.kind.and(window.before.kind)?;
        let (dialers, rest): (Vec<_>, Vec<_>) = senders(cluster, member).partition(|other| cannot_dial(other, member));
        let is_lost = |other: &&Member| {
            let is_silent = misses(member) && misses(other);
            !cannot_dial(member, other) && (is_silent || stays(member, other, |link| !link.is_active))
        };
        let lost = list(rest.into_iter().filter(is_lost).map(|other| &other.name));
        let dialers = list(dialers.iter().map(|other| &other.name));
        if !dialers.is_empty() {
            notes
                .blame(Warning, member, &format!("does not receive connections from {dialers}"))
                .because(format!("Both sides are running, but {dialers} had no Raft stream open from {} at both the \
                 start and the end of the sample.", member.name))
                .measured("rafthttp_stream_attached", 0.0, 1.0)
                .step("Test its peer URL from the other machine. A firewall, DNS or certificate problem can affect \
                 just one direction.");
        }
        if !lost.is_empty() {
            notes
                .blame(Warning, member, &format!("has no link to {lost}"))
                .because("Both sides are running, but the link is inactive or carries no traffic. They would be \
                 unable to elect a leader together.")
                .step("Test each member's peer URL from the other member's machine.");
        }
        Some(())
    });
}

pub(super) fn drops(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, to| {
        to.window()?;
        let mut rates = Vec::new();
        for from in senders(cluster, to) {
            let rate = from.window().and_then(|window| window.link_rate(&to.id, |link| link.send_failures));
            match rate {
                Some(rate) => rates.push((from, rate)),
                None => notes.lacks(from),
            }
        }
        let worst = rates.into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
        if let Some((from, rate)) = worst.filter(|(_, rate)| *rate > limits::DROP_RATE) {
            notes
                .blame(Warning, to, "is losing messages")
                .because(format!("{rate:.1} sends per second from {} to this member fail. Raft retries them.", from.name))
                .measured("etcd_network_peer_sent_failures_total", rate, limits::DROP_RATE)
                .step("Check whether it is short of CPU or bandwidth, and whether its connections are being dropped.");
        }
        Some(())
    });
}
