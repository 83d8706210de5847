//! Checks of the network links between members.

use crate::{
    cluster::{Cluster, LINK_IDLE_TIMEOUT, Member},
    finding::{
        Collector,
        Level::{self, Problem, Warning},
    },
    histogram::Tail,
    limits,
    reading::{Link, Reading},
    text::{list, time},
};

/// The members that send to `to`, excluding links on which either end is disconnected from the cluster.
fn senders<'a>(cluster: &'a Cluster, to: &'a Member) -> impl Iterator<Item = &'a Member> {
    let others = cluster.responding_peers(to);
    others.filter(|from| cluster.is_connected(to) && cluster.is_connected(from))
}

/// The members whose round-trip times to `to` are meaningful. Returns no members if `to` has started only recently.
fn probers<'a>(cluster: &'a Cluster, to: &'a Member) -> impl Iterator<Item = &'a Member> {
    let started_recently = to
        .value(Reading::uptime)
        .is_some_and(|uptime| uptime < limits::ROUND_TRIP_AGE);
    senders(cluster, to).filter(move |_| !started_recently)
}

pub(super) fn cut_off(cluster: &Cluster, collector: &mut Collector) {
    // If the leader runs upstream etcd, only the bytes it received during the sample show which followers can reach it.
    // It must therefore have been the leader for the whole sample.
    let leader = cluster.leader().filter(|leader| !leader.is_node_bin());
    if leader
        .and_then(Member::window)
        .is_some_and(|window| window.before.is_leader == Some(false))
    {
        collector.mark_incomplete("the leader changed during the sample");
    }
    collector.for_each_member(cluster, |collector, member| {
        if cluster.is_cut_off(member)? && !member.lists_no_peers(cluster) {
            let others = list(cluster.responding_peers(member).map(|other| &other.name));
            collector
                .add_member_finding(Problem, member, "is cut off from the other members")
                .explain(format!("It is running but receives nothing from {others}."))
                .add_step(
                    "Check the network, firewall rules and certificates for the peer URLs.",
                );
        } else if cluster.leader_receives_from(member) == Some(false) && member.window().is_some() && !member.lists_no_peers(cluster) {
            collector
                .add_member_finding(Problem, member, "is not getting through to the leader")
                .explain("It is running, but the leader received no Raft messages from it during the sample, so it \
                 does not count toward the quorum.")
                .add_step("Check the network and firewall rules in both directions. If they are fine, its disk may be hung.");
        }
        Some(())
    });
}

/// Returns the slow links to `to`, each with its sender and tail round-trip time.
pub(super) fn slow_links<'a>(cluster: &'a Cluster, to: &'a Member) -> Vec<(&'a Member, Tail)> {
    let links = probers(cluster, to).filter_map(|from| {
        let tail = from.tail(|reading| Some(&reading.links.get(&to.id)?.round_trip))?;
        (tail.latency >= limits::ROUND_TRIP).then_some((from, tail))
    });
    links.collect()
}

/// The mean round-trip time on the fastest link to `to`. The other links may be slow because of their senders.
pub(super) fn round_trip(cluster: &Cluster, to: &Member) -> Option<f64> {
    let means = probers(cluster, to)
        .filter_map(|from| from.mean(|reading| Some(&reading.links.get(&to.id)?.round_trip)));
    means.reduce(f64::min)
}

/// The tail round-trip time on the fastest link to `to`.
pub(super) fn round_trip_tail(cluster: &Cluster, to: &Member) -> Option<f64> {
    let tails = probers(cluster, to)
        .filter_map(|from| from.tail(|reading| Some(&reading.links.get(&to.id)?.round_trip)));
    tails.map(|tail| tail.latency).reduce(f64::min)
}

pub(super) fn network_latency(cluster: &Cluster, collector: &mut Collector) {
    // If all of a member's links are slow, blame that member and not the peers at the other end.
    let all_links_slow =
        |member: &Member| slow_links(cluster, member).len() == senders(cluster, member).count();
    collector.for_each_member(cluster, |collector, to| {
        if cluster.members.len() > 1 && round_trip_tail(cluster, to).is_none() {
            let past_tails = probers(cluster, to).filter_map(|from| from.value(|now| now.links.get(&to.id)?.round_trip.tail()));
            let fastest = past_tails.min_by(|a, b| a.latency.total_cmp(&b.latency));
            collector.add_historical_hint(to, "responded slowly", "round trips to it", fastest, limits::ROUND_TRIP);
            return None;
        }
        let mut links = slow_links(cluster, to);
        links.retain(|(from, ..)| all_links_slow(to) || !all_links_slow(from));
        let worst = links.iter().max_by(|a, b| a.1.latency.total_cmp(&b.1.latency));
        if let Some((from, Tail { slow_count: count, count: total, latency: above })) = worst {
            let names = list(links.iter().map(|(from, ..)| &from.name));
            collector
                .add_member_finding(Level::problem_if(*above >= limits::HEARTBEAT), to, &format!("has high network latency to {names}"))
                .explain(format!("{count} of {total} round trips from {} took more than {}.", from.name, time(*above)))
                .add_evidence("etcd_network_peer_round_trip_time_seconds", *above, limits::ROUND_TRIP)
                .add_step("Measure the latency with `ping`. If it is low, one of the two members is short of CPU.")
                .add_step("If the members are far apart, set `--heartbeat-interval` to the round-trip time and \
                 `--election-timeout` to ten times that.");
        }
        Some(())
    });
}

/// Whether the link from `from` to `to` satisfies `state` in both readings. Requires both members to have run for the
/// whole sample, since a member that has just started has no links in the first reading.
fn link_stays(from: &Member, to: &Member, state: fn(&Link) -> bool) -> bool {
    let holds = |reading: &Reading| {
        reading.kind.is_some() && state(reading.links.get(&to.id).unwrap_or(&Link::default()))
    };
    let window = to.window().and(from.window());
    window.is_some_and(|window| holds(window.before) && holds(window.now))
}

/// Whether `dialer` is known to be unable to dial `member`. Only node-bin reports the two directions separately.
fn cannot_dial(dialer: &Member, member: &Member) -> bool {
    let is_inbound_only = |link: &Link| !link.is_active && link.is_attached == Some(true);
    link_stays(member, dialer, |link| link.is_attached == Some(false))
        || link_stays(dialer, member, is_inbound_only)
}

pub(super) fn one_way_links(cluster: &Cluster, collector: &mut Collector) {
    // Between two etcd followers, a dead link is reported as active for minutes, so count link heartbeats instead. Skip
    // short samples, which contain too few heartbeats to be conclusive.
    let misses_heartbeats = |member: &Member| {
        let is_long = member
            .window()
            .is_some_and(|window| window.seconds() >= 2.0 * LINK_IDLE_TIMEOUT);
        is_long
            && !member.is_node_bin()
            && !member.is_leader()
            && cluster.receives_all_heartbeats(member) == Some(false)
    };
    collector.for_each_member(cluster, |collector, member| {
        let window = member.window()?;
        window.now.kind.and(window.before.kind)?;
        let (dialers, rest): (Vec<_>, Vec<_>) = senders(cluster, member).partition(|other| cannot_dial(other, member));
        let is_lost = |other: &&Member| {
            let is_silent = misses_heartbeats(member) && misses_heartbeats(other);
            !cannot_dial(member, other) && (is_silent || link_stays(member, other, |link| !link.is_active))
        };
        let unlinked_peers = list(rest.into_iter().filter(is_lost).map(|other| &other.name));
        let dialers = list(dialers.iter().map(|other| &other.name));
        if !dialers.is_empty() {
            collector
                .add_member_finding(Warning, member, &format!("does not receive connections from {dialers}"))
                .explain(format!("Both sides are running, but {dialers} had no Raft stream open from {} at both the \
                 start and the end of the sample.", member.name))
                .add_evidence("rafthttp_stream_attached", 0.0, 1.0)
                .add_step("Test its peer URL from the other machine. A firewall, DNS or certificate problem can affect \
                 just one direction.");
        }
        if !unlinked_peers.is_empty() {
            collector
                .add_member_finding(Warning, member, &format!("has no link to {unlinked_peers}"))
                .explain("Both sides are running, but the link is inactive or carries no traffic. They would be \
                 unable to elect a leader together.")
                .add_step("Test each member's peer URL from the other member's machine.");
        }
        Some(())
    });
}

pub(super) fn dropped_messages(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, to| {
        to.window()?;
        let mut rates = Vec::new();
        for from in senders(cluster, to) {
            let rate = from.window().and_then(|window| window.link_rate(&to.id, |link| link.send_failures));
            match rate {
                Some(rate) => rates.push((from, rate)),
                None => collector.mark_missing_data(from),
            }
        }
        let worst = rates.into_iter().max_by(|a, b| a.1.total_cmp(&b.1));
        if let Some((from, rate)) = worst.filter(|(_, rate)| *rate > limits::DROP_RATE) {
            collector
                .add_member_finding(Warning, to, "is losing messages")
                .explain(format!("{rate:.1} sends per second from {} to this member fail. Raft retries them.", from.name))
                .add_evidence("etcd_network_peer_sent_failures_total", rate, limits::DROP_RATE)
                .add_step("Check whether it is short of CPU or bandwidth, and whether its connections are being dropped.");
        }
        Some(())
    });
}
