//! The links between the members.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Level::{self, Problem, Warning},
        Notes,
    },
    histogram::Tail,
    limits,
    reading::Reading,
    text::{list, time},
};

/// The members that send to this one, as far as their links are worth a look.
fn senders<'a>(cluster: &'a Cluster, to: &'a Member) -> impl Iterator<Item = &'a Member> {
    let others = cluster.others(to);
    others.filter(|from| cluster.is_connected(to) && cluster.is_connected(from))
}

/// The senders whose round trips to this member mean something.
fn probers<'a>(cluster: &'a Cluster, to: &'a Member) -> impl Iterator<Item = &'a Member> {
    let is_young = to
        .value(Reading::uptime)
        .is_some_and(|uptime| uptime < limits::ROUND_TRIP_AGE);
    senders(cluster, to).filter(move |_| !is_young)
}

pub(super) fn cut_off(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        if cluster.is_cut_off(member)? && !member.is_alone(cluster) {
            let others = list(cluster.others(member).map(|other| &other.name));
            notes
                .blame(Problem, member, "is cut off from the other members")
                .because(format!("It runs, but hears nothing from {others}."))
                .step(
                    "Check the network, the firewall and the certificates between the peer URLs.",
                );
        }
        Some(())
    });
}

/// The round trips of the links to a member, if they are slow.
pub(super) fn slow_links<'a>(cluster: &'a Cluster, to: &'a Member) -> Vec<(&'a Member, Tail)> {
    let slow = probers(cluster, to).filter_map(|from| {
        let tail = from.tail(|at| Some(&at.links.get(&to.id)?.round_trip))?;
        (tail.above >= limits::ROUND_TRIP).then_some((from, tail))
    });
    slow.collect()
}

/// The mean round trip on the fastest link to a member. Its other links may be slow because of their senders.
pub(super) fn round_trip(cluster: &Cluster, to: &Member) -> Option<f64> {
    let means = probers(cluster, to)
        .filter_map(|from| from.mean(|at| Some(&at.links.get(&to.id)?.round_trip)));
    means.reduce(f64::min)
}

/// The time that the slow round trips exceed on the fastest link to a member.
pub(super) fn round_trip_tail(cluster: &Cluster, to: &Member) -> Option<f64> {
    let tails = probers(cluster, to)
        .filter_map(|from| from.tail(|at| Some(&at.links.get(&to.id)?.round_trip)));
    tails.map(|tail| tail.above).reduce(f64::min)
}

pub(super) fn network(cluster: &Cluster, notes: &mut Notes) {
    // A member whose links are all slow explains those of the others to it.
    let is_far =
        |member: &Member| slow_links(cluster, member).len() == senders(cluster, member).count();
    notes.each(cluster, |notes, to| {
        if cluster.members.len() > 1 && round_trip_tail(cluster, to).is_none() {
            let past = probers(cluster, to).filter_map(|from| from.value(|now| now.links.get(&to.id)?.round_trip.tail()));
            let fastest = past.min_by(|a, b| a.above.total_cmp(&b.above));
            notes.recall(to, "answered slowly", "round trips to it", fastest, limits::ROUND_TRIP);
            return None;
        }
        let mut slow = slow_links(cluster, to);
        slow.retain(|(from, ..)| is_far(to) || !is_far(from));
        let worst = slow.iter().max_by(|a, b| a.1.above.total_cmp(&b.1.above));
        if let Some((from, Tail { slow: count, count: all, above })) = worst {
            let names = list(slow.iter().map(|(from, ..)| &from.name));
            notes
                .blame(Level::problem_if(*above >= limits::HEARTBEAT), to, &format!("has a slow network to {names}"))
                .because(format!("{count} of {all} round trips from {} took more than {}.", from.name, time(*above)))
                .measured("etcd_network_peer_round_trip_time_seconds", *above, limits::ROUND_TRIP)
                .step("Measure the way with `ping`. If that is fast, one of the two members lacks CPU time.")
                .step("For distant members, set `--heartbeat-interval` to one round trip and `--election-timeout` to ten.");
        }
        Some(())
    });
}

pub(super) fn one_way(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, from| {
        let window = from.window()?;
        window.now.kind.and(window.before.kind)?;
        let is_unread = |to: &&Member| {
            let is_down = |at: &Reading| {
                let link = at.links.get(&to.id);
                link.is_none_or(|link| !link.is_active || link.is_attached == Some(false))
            };
            // A member that has just started had no links at the first look.
            to.window().is_some() && is_down(window.before) && is_down(window.now)
        };
        let readers = list(senders(cluster, from).filter(is_unread).map(|to| &to.name));
        if !readers.is_empty() {
            notes
                .blame(Warning, from, &format!("cannot be dialled by {readers}"))
                .because(format!("Both sides run, but {readers} read no stream of {} at either look.", from.name))
                .measured("rafthttp_stream_attached", 0.0, 1.0)
                .step("Try its peer URL from the other machine: a firewall, a name or a certificate may work in one direction only.");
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
                .blame(Warning, to, "misses messages")
                .because(format!("{rate:.1} sends a second from {} to it fail. Raft repeats them.", from.name))
                .measured("etcd_network_peer_sent_failures_total", rate, limits::DROP_RATE)
                .step("Check whether it lacks CPU time or bandwidth, and whether its connections break.");
        }
        Some(())
    });
}
