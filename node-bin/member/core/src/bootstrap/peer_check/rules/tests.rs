use std::assert_matches;

use super::*;

const IDS: Metadata = Metadata {
    node_id: MemberId(0),
    cluster_id: ClusterId(7),
};

fn url(id: usize) -> String {
    format!("http://n{id}")
}

/// `states` has a character for each member ID: started, unstarted, learner, or `-` for none.
fn members(states: &str) -> Vec<Member> {
    let states = states.chars().enumerate();
    let member = |(id, state)| Member {
        id: MemberId(id as u64),
        peer_urls: vec![url(id)],
        client_urls: Vec::from_iter((state != 'u').then(|| "http://client".into())),
        is_learner: state == 'l',
        ..Member::default()
    };
    states
        .filter(|(_, state)| *state != '-')
        .map(member)
        .collect()
}

/// Each word is the answer of a member, starting with this one: `.` for none, the kind of a start, or a list of
/// members, which `*` places in another cluster.
fn replies(words: &str) -> Replies {
    let reply = |(id, word): (usize, &str)| {
        let reply = match Announcement::parse(&format!("{word} 7 {id}")) {
            Some(announcement) => Reply::Starting(announcement),
            None if word == "." => Reply::Unreachable("refused".into()),
            None => Reply::Running(RemoteCluster {
                id: ClusterId(if word.starts_with('*') { 8 } else { 7 }),
                members: members(word.trim_start_matches('*')),
            }),
        };
        (url(id), reply)
    };
    words.split(' ').enumerate().map(reply).collect()
}

fn first_start(words: &str, is_overdue: bool) -> Result<FirstStart, Objection> {
    let kind = StartKind::Empty;
    let initial = members(&"u".repeat(words.split(' ').count()));
    let announcement = Announcement { kind, ids: IDS };
    judge_first_start(announcement, &initial, &replies(words), is_overdue)
}

fn takeover(stored: &str, words: &str) -> Result<Takeover, Objection> {
    judge_takeover(IDS, &members(stored), &replies(words))
}

#[test]
fn a_first_start_needs_a_majority_and_gives_the_others_time_to_object() {
    for (words, is_overdue, proceeds) in [
        (". . .", true, false),
        (". empty .", false, false),
        (". empty .", true, true),
        (". empty restored", false, true),
        (". uss .", true, true),
        (". .", true, false),
        (". empty . .", true, false),
        (". empty uuuuu . .", true, true),
        (". *-s empty", true, true),
        (". *-s .", true, false),
        (". forced empty", true, false),
        (". empty replaying", true, false),
    ] {
        let verdict = first_start(words, is_overdue).unwrap();
        assert_eq!(verdict == FirstStart::Proceed, proceeds, "{words}");
    }
}

#[test]
fn one_objection_outweighs_a_majority_of_empty_members() {
    let verdict = |words| first_start(words, true);
    assert_eq!(verdict(". empty sss"), Err(Objection::Started(MemberId(0))));
    assert_eq!(verdict(". empty --s"), Err(Objection::Removed(url(2))));
    assert_matches!(
        verdict(". empty *sss"),
        Ok(FirstStart::Wait(Wait::OtherCluster(..)))
    );
    // A peer that is catching up has not added all initial members yet.
    assert_eq!(verdict(". empty -u-"), Ok(FirstStart::Proceed));
}

#[test]
fn a_takeover_yields_to_a_quorum_and_is_refused_next_to_any_other_peer_with_data() {
    let refused = |id| Err(Objection::PeerRunning(url(id)));
    for (stored, words, expected) in [
        ("sss", "forced . .", Ok(Takeover::Proceed)),
        ("sss", "forced empty uuu", Ok(Takeover::Proceed)),
        ("sss", "forced *sss *sss", Ok(Takeover::Proceed)),
        ("sss", "forced sss .", Ok(Takeover::QuorumExists)),
        ("lss", "forced lss lss", Ok(Takeover::QuorumExists)),
        ("lss", "forced lss .", refused(1)),
        ("sl", "forced sl", refused(1)),
        ("sl", "forced .", Ok(Takeover::Proceed)),
        ("sssss", "forced sssss . . .", refused(1)),
        ("sss", "forced -s- .", refused(1)),
        (
            "sss",
            "forced uss uss",
            Err(Objection::PeerRecreated(url(1))),
        ),
        ("sss", "sss sss sss", refused(0)),
        ("-ss", ". -ss -ss", refused(1)),
        ("sss", "forced replaying .", refused(1)),
        ("sss", "forced replaying sss", Ok(Takeover::QuorumExists)),
        ("s", "forced sss", refused(1)),
        ("sss", "forced . forced", Err(Objection::PeerForced(url(2)))),
    ] {
        assert_eq!(takeover(stored, words), expected, "{stored}: {words}");
    }
}
