//! Tests of the safety rules in the manual's page on `--members-file`, in the same order. The local member is `a`.

use super::*;
use crate::{
    data::{Cause, Finding},
    data_dir::Conflicts,
    decision::{self, Peers, admission::AdmissionCheck},
    report::Report,
};

const LOCAL_CLUSTER: ClusterId = ClusterId(7);
const IDS: Metadata = Metadata {
    node_id: MemberId('a' as u64),
    cluster_id: LOCAL_CLUSTER,
};

fn peer_url(name: char) -> String {
    format!("http://{name}:1")
}

fn member(name: char) -> Member {
    Member {
        id: MemberId(name.into()),
        name: name.into(),
        peer_urls: vec![peer_url(name)],
        client_urls: vec![format!("http://{name}:2")],
        is_learner: false,
    }
}

/// Returns the list and the responses of `b`, `c` and so on. `specs` has one word per peer, made of flags joined by
/// `+`.
fn peers(specs: &str) -> (MemberList, PeerResponses) {
    let names = ('a'..).take(1 + specs.split_whitespace().count());
    let entries: String = names
        .map(|name| format!("{name}={},", peer_url(name)))
        .collect();
    let list = MemberList::parse(&entries).unwrap();
    let respond = |(name, spec): (char, &str)| {
        let has_flag = |part| spec.split('+').any(|token| token == part);
        let mut members = ['a', 'b', 'c'].map(member).to_vec();
        if has_flag("added") {
            members[0].id = MemberId(1000);
            members[0].is_learner = true;
        } else if has_flag("removed") {
            members.remove(0);
        }
        let state = match spec {
            "silent" => return (peer_url(name), Response::Unreachable("refused".into())),
            "etcd" => return (peer_url(name), Response::Unsupported(ClusterId(8))),
            "waiting" => State::Waiting,
            "joining" => State::Joining(JoinRequest {
                cluster: LOCAL_CLUSTER.0,
                id: 2000,
                is_healing: false,
            }),
            _ if has_flag("empty") => State::Empty(BootstrapTerms {
                first: "a".into(),
                restores: false,
                has_root_password: has_flag("password"),
            }),
            _ => State::Running(MemberState {
                cluster: if has_flag("foreign") {
                    8
                } else {
                    LOCAL_CLUSTER.0
                },
                is_admitted: !has_flag("starting") && !has_flag("opposed") && !has_flag("yielded"),
                is_unopposed: has_flag("starting"),
                is_confirmed_leader: has_flag("leader"),
                has_removed_asker: has_flag("removed"),
                has_dropped_asker: has_flag("forced"),
                membership_index: if has_flag("newer") { 9 } else { 6 },
                conflicts: has_flag("yielded")
                    .then(|| (peer_url(if has_flag("to-d") { 'd' } else { 'c' }), 9))
                    .into_iter()
                    .collect(),
                members,
                ..MemberState::default()
            }),
        };
        let urls = vec![peer_url(name)];
        let list = (!has_flag("otherlist")).then(|| list.digest());
        (
            peer_url(name),
            Response::Report(Report {
                name: name.into(),
                urls,
                list,
                state,
            }),
        )
    };
    let peer_responses =
        PeerResponses(('b'..).zip(specs.split_whitespace()).map(respond).collect());
    (list, peer_responses)
}

fn plan(conditions: &str, responses: &str) -> String {
    let flags = [
        "--name=a",
        "--members-file=f",
        "--initial-advertise-peer-urls=http://a:1",
    ];
    let mut config = Config::from_flags(&flags).unwrap();
    let settings = config.healing.clone().unwrap().members_file.unwrap();
    let (list, peer_responses) = peers(responses);
    let mut observation = Observation::new(settings, Ok(list.into()), MemberId(1000));
    observation.wal_id_responses = peer_responses.clone();
    observation.peer_responses = peer_responses;
    observation.has_listened = true;
    let mut local = LocalState {
        wal_ids: Some(IDS),
        ..LocalState::default()
    };
    for condition in conditions.split(' ') {
        match condition {
            "intact" | "cloned" | "removed" => {
                let stored_member = StoredMember {
                    member_urls: Default::default(),
                    members: Vec::new(),
                    removed: Vec::new(),
                    final_members: Vec::new(),
                    ids: IDS,
                    peer_urls: Some(vec![peer_url(if condition == "cloned" {
                        'z'
                    } else {
                        'a'
                    })]),
                    is_removed: condition == "removed",
                    membership_index: 6,
                };
                local.data = classify(&config, &stored_member).unwrap_or_default();
            }
            "empty" => (local.data, local.wal_ids) = (DataState::Empty, None),
            "damaged" => {
                local.data = DataState::Corrupt(Finding {
                    cause: Cause::Corrupt,
                    reason: String::new(),
                })
            }
            "healed-today" => local.last_healing = Some(Default::default()),
            "existing" => config.initial_cluster_state = ClusterState::Existing,
            "pinned" => config.healing.as_mut().unwrap().cluster_id = Some(LOCAL_CLUSTER),
            "unlisted" => config.name = "z".into(),
            "snapshot" => observation.settings.snapshot_file = Some("s".into()),
            "just-started" => observation.has_listened = false,
            "saw-cluster" => observation.earlier_cluster = Some((peer_url('c'), LOCAL_CLUSTER)),
            "bad-file" => observation.list = Err("bad file".into()),
            "bad-password" => observation.password_error = Some("bad password".into()),
            "updated" => observation.member_lists.push(RemoteCluster {
                id: LOCAL_CLUSTER,
                members: vec![member('a')],
            }),
            "updated-elsewhere" => observation.member_lists.push(RemoteCluster {
                id: ClusterId(8),
                members: vec![member('a')],
            }),
            _ => panic!("unknown condition {condition}"),
        }
    }
    format!(
        "{:?}",
        decision::decide(&config, &local, &Peers::MembersFile(&observation))
    )
}

#[test]
fn members_file_startup_decisions_follow_the_documented_safety_rules() {
    #[rustfmt::skip]
    let rows = [
        // Bootstrapping requires all listed members.
        ("empty", "empty empty", "Bootstrap("),
        ("empty snapshot", "empty empty", "Restore("),
        ("empty", "empty silent", "c does not respond"),
        ("empty", "empty waiting", "c has not agreed"),
        ("empty", "empty empty+otherlist", "c has a different members file"),
        ("empty", "empty empty+password", "all members need or none"),
        ("empty just-started", "empty empty", "listening"),
        ("empty saw-cluster", "empty empty", "has seen cluster 7"),
        ("empty existing snapshot", "empty empty", "does not bootstrap"),
        ("empty pinned", "empty empty", "Wait("),
        ("empty pinned snapshot", "empty empty", "Wait("),
        ("empty bad-password", "empty empty", "bad password"),
        // Data is used only at its own peer URLs.
        ("intact", "silent silent", "Restart"),
        ("cloned", "waiting silent", "belongs to member 61"),
        ("cloned", "leader peer", "belongs to member 61"),
        ("cloned updated", "peer silent", "Restart"),
        ("cloned updated-elsewhere", "foreign silent", "belongs to member 61"),
        ("cloned", "leader+removed peer", "is_healing: false"),
        ("cloned", "", "Exit(OtherUrls"),
        // A second cluster at the listed URLs stays unready.
        ("empty", "leader foreign", "two clusters"),
        ("empty", "foreign+yielded leader", "cluster: 7"),
        ("empty", "leader+yielded silent", "all listed members to respond"),
        ("empty", "leader+yielded waiting", "cluster: 7"),
        ("empty", "leader+yielded foreign+yielded", "two clusters"),
        // A member is replaced only at its own request.
        ("empty", "leader peer", "is_healing: true"),
        ("damaged", "leader peer", "is_healing: true"),
        ("damaged", "peer silent", "waiting for a leader"),
        ("damaged", "silent silent", "waiting for a leader"),
        ("damaged", "", "Exit(NoOtherCopy"),
        ("damaged", "empty waiting", "Exit(NoOtherCopy"),
        ("damaged healed-today", "leader peer", "Exit(Again"),
        ("removed healed-today", "leader+removed peer", "is_healing: false"),
        // A bad file changes nothing.
        ("intact bad-file", "", "Restart"),
        ("damaged bad-file", "leader peer", "bad file"),
        ("empty unlisted", "leader peer", "does not list"),
        // No data is deleted.
        ("damaged", "leader+added peer", "Join("),
        ("removed", "leader+removed+forced peer", "Exit(Dropped"),
    ];
    for (local, responses, expected) in rows {
        let plan = plan(local, responses);
        assert!(plan.contains(expected), "{local} with {responses}: {plan}");
    }
}

/// Returns the verdict after a sequence of peer query rounds and restarts.
fn admission(rounds: &str) -> &'static str {
    let mut check = AdmissionCheck::new(LOCAL_CLUSTER, None, Conflicts::new());
    let mut verdict = "";
    for round in rounds.split(", ") {
        if let "restart" | "pin" = round {
            check = AdmissionCheck::new(
                LOCAL_CLUSTER,
                (round == "pin").then_some(LOCAL_CLUSTER),
                check.conflicts,
            );
            continue;
        }
        let (list, peer_responses) = peers(round.trim_start_matches("unreadable"));
        if !round.starts_with("unreadable") {
            check.dismiss_unlisted(
                &list,
                &['a', 'b', 'c'].map(peer_url).into(),
                &peer_responses,
            );
        }
        check.observe(&list, peer_responses);
        verdict = match (
            check.conflict(&list, true),
            check.newer_membership(&list, 6),
        ) {
            (Some(_), _) => "conflict",
            (None, Some(_)) => "outdated",
            (None, None) => "admitted",
        };
    }
    verdict
}

#[test]
fn the_decision_to_serve_clients_follows_the_documented_safety_rules() {
    #[rustfmt::skip]
    let rows = [
        ("silent silent", "admitted"),
        // A second cluster at the listed URLs stays unready.
        ("peer foreign", "conflict"),
        ("peer foreign, restart, peer silent", "conflict"),
        ("peer etcd, restart, peer silent", "conflict"),
        ("peer foreign, peer foreign+opposed", "conflict"),
        ("peer foreign, peer waiting", "conflict"),
        ("peer foreign, starting", "conflict"),
        ("peer foreign, peer", "admitted"),
        ("peer foreign, peer peer", "admitted"),
        ("peer foreign, yielded joining", "admitted"),
        ("peer foreign, pin, yielded silent", "admitted"),
        ("peer foreign, pin, peer foreign, peer silent", "conflict"),
        ("yielded silent, silent silent", "conflict"),
        ("foreign+yielded foreign+opposed", "admitted"),
        // Unlisting clears a conflict at a URL that no member has, here that of `d`.
        ("opposed opposed etcd, restart, opposed opposed silent", "conflict"),
        ("opposed opposed etcd, restart, opposed opposed", "admitted"),
        ("opposed opposed etcd, restart, unreadable peer peer", "conflict"),
        ("yielded+to-d opposed silent, silent opposed", "admitted"),
        ("opposed opposed etcd, yielded+to-d opposed", "conflict"),
        ("yielded+to-d opposed, silent opposed", "conflict"),
        // If both clusters are starting, the larger one goes first.
        ("opposed foreign+opposed", "admitted"),
        ("opposed foreign+starting", "conflict"),
        ("silent foreign+opposed, silent silent", "conflict"),
        ("silent foreign+opposed, silent waiting", "admitted"),
        // An outdated member serves no clients.
        ("peer newer", "outdated"),
        ("newer newer, silent silent", "outdated"),
        ("peer newer, peer silent", "admitted"),
        ("peer foreign+yielded+newer", "admitted"),
    ];
    for (rounds, expected) in rows {
        assert_eq!(admission(rounds), expected, "{rounds}");
    }
}
