//! Builds the page's JSON from the responses of all members. `page/types.d.ts` describes the format.
//!
//! Invariant: all strings from members are escaped, and IDs are sent as strings because JavaScript rounds large
//! integers. Viewers who are not allowed to list members get no names or URLs, which `/metrics` does not expose either.

use std::sync::Arc;

use node_checks::{
    Cluster, Finding, Level, Link, Member, Reading, examine, limits, may_restart,
    text::{MAX_NAME_CHARS, list, time},
};
use serde_json::{Map, Value, json};
use transport_http::net::PeerUrl;

use crate::history::{Report, p99};

/// Checks that need a client's view of the cluster. Only `doctor` runs them.
const SKIPPED_CHECKS: [&str; 3] = ["split", "certificate", "open"];
/// How long events are shown, in seconds. This matches the span of the plots.
const EVENT_MAX_AGE_SECS: f64 = 3600.0;
/// Maximum number of events across all members. The oldest events are omitted.
const MAX_EVENTS: usize = 100;
/// Maximum number of links named in a finding. The link matrix on the page shows all of them.
const MAX_NAMED_LINKS: usize = 2;

/// The result of querying all members once.
pub(crate) struct ClusterObservation {
    pub members: Vec<Observation>,
    pub cluster: String,
    /// The ID of the member that queried the others.
    pub observer: String,
    /// The observer's Unix time.
    pub observed_at: f64,
    /// Whether the viewer may list the members.
    pub has_names: bool,
}

/// The result of querying one member.
#[derive(Default)]
pub(crate) struct Observation {
    pub member: kvstore::membership::Member,
    /// The member's last report, and its time on the observer's clock.
    pub last_report: Option<(Arc<Report>, f64)>,
    /// Whether that report was received in this round of queries.
    pub is_fresh: bool,
    /// Whether the report was built from the member's `/metrics`.
    pub is_scraped: bool,
    /// Whether the member appears to be unreachable.
    pub is_unreachable: bool,
    /// Why the request failed.
    pub failure_reason: Option<String>,
    pub clock_ahead: Option<f64>,
}

impl ClusterObservation {
    pub(crate) fn json(&self) -> Value {
        let mut cluster = Cluster::new(
            self.members
                .iter()
                .map(|observation| self.member(observation))
                .collect(),
        );
        cluster.at = self.observed_at;
        let mut report = examine(&cluster, |id| !SKIPPED_CHECKS.contains(&id));
        if report.level() < Some(Level::Warning) {
            report
                .findings
                .splice(..0, degraded_links_finding(&cluster));
        }
        let rows = cluster.members.iter().filter_map(|member| {
            let mut observations = self.members.iter();
            Some((
                member,
                observations.find(|observation| observation.member.id.to_string() == member.id)?,
            ))
        });
        let mut events: Vec<_> = rows
            .clone()
            .flat_map(|(member, observation)| events(&cluster, member, observation))
            .collect();
        events.retain(|(timestamp, _)| *timestamp > self.observed_at - EVENT_MAX_AGE_SECS);
        events.sort_by(|a, b| b.0.total_cmp(&a.0));
        let events = events.into_iter().take(MAX_EVENTS);
        json!({
            "at": self.observed_at,
            "cluster": self.cluster,
            "observer": cluster.name_of(&self.observer),
            "has_names": self.has_names,
            "report": report,
            "members": rows.map(|(member, observation)| self.row(&cluster, member, observation)).collect::<Value>(),
            "events": events.map(|(timestamp, message)| json!({ "at": timestamp, "says": message })).collect::<Value>(),
        })
    }

    fn visible_failure_reason(&self, observation: &Observation) -> Option<String> {
        let hidden_notice =
            "the reason is only shown to viewers with a client certificate or token";
        observation
            .failure_reason
            .as_deref()
            .map(|note| if self.has_names { note } else { hidden_notice }.into())
    }

    fn member(&self, observation: &Observation) -> Member {
        let member = &observation.member;
        let report = observation
            .last_report
            .as_ref()
            .filter(|_| observation.is_fresh)
            .map(|(report, _)| report);
        // A name can be a megabyte long, so copy only its start. Keep one character over the limit, so that the name is
        // later marked as truncated.
        let name = member.name.chars().take(MAX_NAME_CHARS + 1);
        Member {
            id: member.id.to_string(),
            name: name.filter(|_| self.has_names).collect(),
            is_learner: member.is_learner,
            is_unstarted: member.name.is_empty() && member.client_urls.is_empty(),
            unreachable: self
                .visible_failure_reason(observation)
                .filter(|_| observation.is_unreachable),
            scrape_error: self
                .visible_failure_reason(observation)
                .filter(|_| !observation.is_fresh),
            before: report.and_then(|report| report.before.clone()),
            now: report.map(|report| report.now.clone()),
            clock_ahead: observation.clock_ahead,
            ..Member::default()
        }
    }

    fn row(&self, cluster: &Cluster, member: &Member, observation: &Observation) -> Value {
        let role = match member.value(|now| now.is_leader) {
            _ if member.is_unstarted => "not started",
            _ if observation.is_unreachable => "no answer",
            _ if member.is_learner => "learner",
            Some(true) => "leader",
            Some(false) => "follower",
            None => "unknown",
        };
        let has_page =
            self.has_names && member.id != self.observer && observation.last_report.is_some();
        let urls = observation
            .member
            .client_urls
            .iter()
            .filter_map(|url| PeerUrl::parse(url).ok());
        let mut console_urls = urls.filter(|url| has_page && url.socket().is_none());
        let mut row = json!({
            "id": member.id,
            "name": member.name,
            "role": role,
            "is_learner": member.is_learner,
            "note": self.visible_failure_reason(observation),
            "url": console_urls.next().map(|url| url.as_str().to_owned()),
            "lag": cluster.lag(member),
            "restart": may_restart(cluster, member),
            "links": links(cluster, member),
        });
        if let Some((report, report_time)) = &observation.last_report {
            // Include the last known values even if the member is down, since they may explain why it failed.
            let last_known = Member {
                before: report.before.clone(),
                now: Some(report.now.clone()),
                ..Member::default()
            };
            let now = &report.now;
            row["numbers"] = json!({
                "age": (!observation.is_fresh).then_some(self.observed_at - report_time),
                "kind": now.kind,
                "version": now.version,
                "uptime": now.uptime(),
                "fsync": last_known.mean(|reading| Some(&reading.fsync)),
                "fsync_p99": last_known.window().and_then(|window| p99(window, |reading| &reading.fsync)),
                "commit": last_known.mean(|reading| Some(&reading.commit)),
                "commit_p99": last_known.window().and_then(|window| p99(window, |reading| &reading.commit)),
                "requests": last_known.window().and_then(|window| window.rate(|reading| reading.requests)),
                "size": now.size,
                "size_in_use": now.size_in_use,
                "quota": now.quota,
                "leases": now.leases,
                "watchers": now.watchers,
                "times": report.hour.times.iter().map(|time| (time + report_time - now.at).round()).collect::<Value>(),
                "plots": report.hour.plots,
            });
        }
        row
    }
}

/// Returns a member's events, with times converted to the observer's clock.
fn events(cluster: &Cluster, member: &Member, observation: &Observation) -> Vec<(f64, String)> {
    let Some((report, report_time)) = &observation.last_report else {
        return Vec::new();
    };
    let name = &member.name;
    let shift = report_time - report.now.at;
    let started = report
        .now
        .started
        .map(|started_at| (started_at + shift, format!("{name} started")));
    let events = report.hour.events.iter().map(|event| {
        let peer = event
            .peer
            .as_ref()
            .map(|id| format!(" {}", cluster.name_of(id)));
        (
            event.at + shift,
            format!("{name} {}{}", event.what, peer.unwrap_or_default()),
        )
    });
    started.into_iter().chain(events).collect()
}

/// Returns a finding for the links that the page's link matrix does not show as up. The health checks need more
/// evidence before they report a link, and the page must not call the cluster healthy in the meantime.
fn degraded_links_finding(cluster: &Cluster) -> Option<Finding> {
    let mut degraded = Vec::new();
    let mut is_settling = true;
    for from in &cluster.members {
        let links = links(cluster, from);
        for to in cluster.members.iter().filter(|to| !to.is_unstarted) {
            let state = links.get(&to.id).and_then(|link| link["state"].as_str());
            if let Some(state) = state.filter(|state| *state != "up") {
                degraded.push(format!("from {} to {} ({state})", from.name, to.name));
                is_settling &= links[&to.id]["is_settling"] == true;
            }
        }
    }
    let message = match degraded.len() {
        0 => return None,
        1 => "1 link is slow or broken".into(),
        count => format!("{count} links are slow or broken"),
    };
    if degraded.len() > MAX_NAMED_LINKS {
        degraded.splice(MAX_NAMED_LINKS.., ["more".into()]);
    }
    let (level, caveat) = if is_settling {
        (
            Level::Hint,
            format!(
                "Round-trip times are elevated for up to {} after a member starts.",
                time(limits::ROUND_TRIP_AGE)
            ),
        )
    } else {
        (
            Level::Warning,
            "There are not enough probes yet to determine the cause.".into(),
        )
    };
    Some(Finding {
        id: "links",
        level,
        member: None,
        says: message,
        because: format!("See the link matrix: {}. {caveat}", list(degraded)),
        evidence: Vec::new(),
        steps: vec!["If this persists, run `etcdctl doctor --sample=1m`.".into()],
    })
}

/// Returns a member's view of each of its links, keyed by receiver ID. Empty if the member's metrics are missing.
fn links(cluster: &Cluster, from: &Member) -> Map<String, Value> {
    let Some(now) = &from.now else {
        return Map::new();
    };
    let window = from.window();
    let default_link = Link::default();
    let receivers = cluster.members.iter().filter(|to| to.id != from.id);
    let cells = receivers.map(|to| {
        let link = now.links.get(&to.id).unwrap_or(&default_link);
        let rate = |counter: fn(&Link) -> f64| window?.link_rate(&to.id, counter);
        let round_trip = from.mean(|reading| Some(&reading.links.get(&to.id)?.round_trip));
        let failures = rate(|link| link.send_failures);
        // etcd takes minutes to detect a dead link, so also check whether the member at either end is cut off.
        let is_cut_off = [from, to]
            .iter()
            .any(|end| cluster.is_cut_off(end) == Some(true));
        let state = match link.is_attached {
            _ if !link.is_active || is_cut_off || !to.responds() => "down",
            Some(false) => "no stream",
            _ if failures > Some(limits::DROP_RATE) => "drops",
            _ if round_trip > Some(limits::ROUND_TRIP) => "slow",
            _ => "up",
        };
        let uptime = to.value(Reading::uptime);
        let cell = json!({
            "state": state,
            "is_settling": state == "slow" && uptime.is_some_and(|uptime| uptime < limits::ROUND_TRIP_AGE),
            "round_trip": round_trip.or(link.round_trip.mean()).filter(|_| state != "down"),
            "is_since_start": round_trip.is_none() && link.round_trip.count > 0.0,
            "sent": rate(|link| link.sent_bytes),
            "failures": failures,
            "queue": link.queue_bytes,
            "snapshots": link.snapshots,
            "drops": link.drops,
            "reconnects": link.reconnects,
            "dial_failures": link.dial_failures,
        });
        (to.id.clone(), cell)
    });
    cells.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_link_is_reported_even_with_too_few_probes_for_a_check() {
        let level = |timestamp: f64, round_trip: f64| {
            let member = |[id, peer]: [&str; 2]| {
                // One probe in the window is too few for the check `network`.
                let reading = |timestamp: f64, probes: f64| {
                    let sum = probes * round_trip;
                    let metrics = format!(
                        "etcd_server_has_leader 1\nprocess_start_time_seconds 0\n\
                         etcd_network_active_peers{{Remote=\"{peer}\"}} 1\n\
                         etcd_network_peer_round_trip_time_seconds_count{{To=\"{peer}\"}} {probes}\n\
                         etcd_network_peer_round_trip_time_seconds_sum{{To=\"{peer}\"}} {sum}\n"
                    );
                    Reading::from_metrics(&metrics, timestamp)
                };
                Member {
                    id: id.into(),
                    before: reading(timestamp - 5.0, 1.0),
                    now: reading(timestamp, 2.0),
                    ..Member::default()
                }
            };
            let cluster = Cluster::new([["a", "b"], ["b", "a"]].map(member).into());
            degraded_links_finding(&cluster).map(|finding| finding.level)
        };
        assert_eq!(level(500.0, 0.001), None);
        assert_eq!(level(500.0, 0.2), Some(Level::Warning));
        assert_eq!(level(20.0, 0.2), Some(Level::Hint));
    }

    #[test]
    fn link_state_reflects_only_current_data() {
        let metrics = "etcd_server_has_leader 1\netcd_network_active_peers{Remote=\"b\"} 1\n\
            etcd_network_peer_round_trip_time_seconds_count{To=\"b\"} 2\n\
            etcd_network_peer_round_trip_time_seconds_sum{To=\"b\"} 4\n";
        let mut members = ["a", "b"].map(|id| Member {
            id: id.into(),
            ..Member::default()
        });
        members[0].now = Reading::from_metrics(metrics, 0.0);
        let mut cluster = Cluster::new(members.into());
        let link = &links(&cluster, &cluster.members[0])["b"];
        assert!(
            link["state"] == "up" && link["round_trip"] == 2.0 && link["is_since_start"] == true
        );

        cluster.members[1].unreachable = Some("paused".into());
        assert_eq!(links(&cluster, &cluster.members[0])["b"]["state"], "down");
    }
}
