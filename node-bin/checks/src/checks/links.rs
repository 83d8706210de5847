//! The links between the members.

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
    // Only the messages of a whole sample show whom a leader of Go hears.
    let leader = cluster.leader().filter(|leader| !leader.is_ours());
    if leader
        .and_then(Member::window)
        .is_some_and(|window| window.before.is_leader == Some(false))
    {
        notes.cannot("the leader has changed between the looks");
    }
    notes.each(cluster, |notes, member| {
        if cluster.is_cut_off(member)? && !member.is_alone(cluster) {
            let others = list(cluster.others(member).map(|other| &other.name));
            notes
                .blame(Problem, member, "is cut off from the other members")
                .because(format!("It runs, but hears nothing from {others}."))
                .step(
                    "Check the network, the firewall and the certificates between the peer URLs.",
                );
        } else if notes.context.is_heard(cluster, member) == Some(false) && member.window().is_some() && !member.is_alone(cluster) {
            notes
                .blame(Problem, member, "is not heard by the leader")
                .because("It runs, but the leader has got no raft message from it between the looks. So it counts for no majority.")
                .step("Check the network and the firewall in both directions. If those work, its disk may hang.");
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

/// Whether a member's half of its link is in this state at both looks. One that has just started had no links at the first.
fn stays(from: &Member, to: &Member, state: fn(&Link) -> bool) -> bool {
    let holds =
        |at: &Reading| at.kind.is_some() && state(at.links.get(&to.id).unwrap_or(&Link::default()));
    let window = to.window().and(from.window());
    window.is_some_and(|window| holds(window.before) && holds(window.now))
}

/// Whether it is known that `dialer` cannot dial `member`. Only ours tell the two directions apart.
fn cannot_dial(dialer: &Member, member: &Member) -> bool {
    let is_read_only_there = |link: &Link| !link.is_active && link.is_attached == Some(true);
    stays(member, dialer, |link| link.is_attached == Some(false))
        || stays(dialer, member, is_read_only_there)
}

pub(super) fn one_way(cluster: &Cluster, notes: &mut Notes) {
    let context = notes.context;
    // Two followers of Go keep a silent link for minutes. A shorter sample has too few link heartbeats to be sure.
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
                .blame(Warning, member, &format!("cannot be dialled by {dialers}"))
                .because(format!("Both sides run, but {dialers} read no stream of {} at either look.", member.name))
                .measured("rafthttp_stream_attached", 0.0, 1.0)
                .step("Try its peer URL from the other machine: a firewall, a name or a certificate may work in one direction only.");
        }
        if !lost.is_empty() {
            notes
                .blame(Warning, member, &format!("has no link to {lost}"))
                .because("Both sides run, but the link is inactive or silent. They could not elect a leader together.")
                .step("Try the peer URL of each from the machine of the other.");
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
