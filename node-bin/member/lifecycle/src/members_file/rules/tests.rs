//! Tests of the leader's decisions, for a table of scenarios and exhaustively for all small clusters.

use super::*;
use crate::report::Report;

fn url(name: char) -> String {
    format!("http://{name}:1")
}

fn member_list(names: &str) -> MemberList {
    let entries = names.chars().map(|name| format!("{name}={},", url(name)));
    MemberList::parse(&entries.collect::<String>()).unwrap()
}

/// Returns the decision of the leader `a`, whose ID is its letter. Uppercase letters in `members` are learners.
/// `states` has one letter for each machine starting at `b`: running, verified, unhealthy, old list, etcd, foreign,
/// joining, healing, or `-` for one that does not respond.
fn decide(list: &MemberList, members: &str, states: &str) -> String {
    let member = |letter: char| {
        let name = letter.to_ascii_lowercase();
        Member {
            id: MemberId(name.into()),
            name: name.into(),
            peer_urls: vec![url(name)],
            is_learner: letter.is_uppercase(),
            ..Member::default()
        }
    };
    let respond = |(name, kind): (char, char)| {
        let state = match kind {
            '-' => return (url(name), Response::Unreachable("refused".into())),
            'e' => return (url(name), Response::Unsupported(ClusterId(7))),
            'f' => return (url(name), Response::Unsupported(ClusterId(8))),
            'j' | 'h' => State::Joining(JoinRequest {
                cluster: 7,
                id: 1000,
                is_healing: kind == 'h',
            }),
            _ => State::Running(MemberState {
                cluster: 7,
                id: name.into(),
                leader: Some('a'.into()),
                is_healthy: kind != 'u',
                is_verified: kind == 'v',
                ..MemberState::default()
            }),
        };
        let report = Report {
            name: name.into(),
            urls: vec![url(name)],
            list: (kind != 'o').then(|| list.digest()),
            state,
        };
        (url(name), Response::Report(report))
    };
    let view = View {
        cluster: ClusterId(7),
        local_id: MemberId('a'.into()),
        leader: Some(MemberId('a'.into())),
        is_healthy: true,
        list,
        members: &members.chars().map(member).collect::<Vec<_>>(),
        peer_responses: &PeerResponses(('b'..).zip(states.chars()).map(respond).collect()),
        max_learners: 1,
    };
    let stalled_learners = view
        .learners()
        .filter(|learner| !view.is_live_with_same_list(learner));
    let name = |id: MemberId| id.0 as u8 as char;
    match view.next_change(
        &stalled_learners
            .map(|learner| learner.id)
            .collect::<Vec<_>>(),
    ) {
        Ok(None) => "nothing".into(),
        Ok(Some(Change::AddLearner(_, listed))) => format!("add {}", listed.name),
        Ok(Some(Change::Promote(id))) => format!("promote {}", name(id)),
        Ok(Some(Change::Remove(id, _))) => format!("remove {}", name(id)),
        Ok(Some(Change::TransferLeadership(id))) => format!("transfer {}", name(id)),
        Err(blocker) => format!("{} {}", blocker.reason, blocker.member),
    }
}

#[test]
fn the_leader_takes_one_safe_step_or_names_what_blocks_it() {
    for (list, members, states, expected) in [
        ("abc", "abc", "r-", "nothing"),
        ("abc", "a", "-j", "add c"),
        ("abc", "a", "--", "not_running b"),
        ("abc", "a", "-f", "other_cluster c"),
        ("abc", "aB", "rj", "catching_up b"),
        ("abc", "aB", "vj", "promote b"),
        ("abc", "aB", "-j", "remove b"),
        ("abc", "aB", "--", "not_running b"),
        ("abc", "abc", "rh", "remove c"),
        ("abc", "abc", "uh", "no_majority b"),
        ("ab", "ab", "h", "no_majority b"),
        ("abcd", "abc", "rhj", "remove c"),
        ("abcd", "ab", "rjh", "add d"),
        ("abcd", "abc", "roj", "lists_differ c"),
        ("abcd", "abc", "r-j", "add d"),
        ("ab", "abc", "re", "unsupported c"),
        ("ab", "abc", "ro", "remove c"),
        ("ab", "abc", "-r", "no_majority b"),
        ("abc", "abcde", "rrr-", "remove e"),
        ("bc", "abc", "rr", "transfer b"),
        ("abd", "abc", "rr-", "not_running d"),
        ("abd", "abc", "rrj", "add d"),
        ("abd", "abc", "r-j", "remove c"),
        ("de", "abc", "rrjj", "no_current_member "),
    ] {
        let decision = decide(&member_list(list), members, states);
        assert_eq!(decision, expected, "{list} {members} {states}");
    }
}

#[test]
fn a_changed_url_or_name_in_the_members_file_is_reported_but_not_applied() {
    for (list, expected) in [
        ("a=http://a:1,b=http://b:2", "url_changed b"),
        ("a=http://a:1,b=http://b:1,x=http://c:1", "url_changed x"),
    ] {
        let list = MemberList::parse(list).unwrap();
        assert_eq!(decide(&list, "abc", "rr"), expected);
    }
}

#[test]
fn only_unlisted_or_healing_members_are_removed_and_a_live_majority_remains() {
    const KINDS: [char; 5] = ['r', 'u', 'o', 'h', '-'];
    let mut removals = 0;
    for (subset, voters) in (1..32).flat_map(|set| (1..=5).map(move |n| (set, &"abcde"[..n]))) {
        let names = ('a'..='e')
            .zip(0..)
            .filter(|(_, index)| subset >> index & 1 == 1);
        let names: String = names.map(|(name, _)| name).collect();
        let list = member_list(&names);
        for number in 0..5usize.pow(voters.len() as u32 - 1) {
            let states: String = (0..4)
                .map(|index| KINDS[number / 5usize.pow(index) % 5])
                .collect();
            let decision = decide(&list, voters, &states);
            let Some(removed) = decision.strip_prefix("remove ") else {
                continue;
            };
            let voter_states = voters.chars().zip("r".chars().chain(states.chars()));
            let (removed_voters, rest): (Vec<_>, Vec<_>) =
                voter_states.partition(|(name, _)| removed.contains(*name));
            let live = rest.iter().filter(|(_, kind)| *kind == 'r').count();
            let has_reason = !names.contains(removed) || removed_voters[0].1 == 'h';
            assert!(
                removed != "a" && has_reason && live > rest.len() / 2,
                "{names} {voters} {states}: {decision}"
            );
            removals += 1;
        }
    }
    assert!(removals > 100, "{removals}");
}
