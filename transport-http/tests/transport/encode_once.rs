//! Each entry is encoded only once, regardless of the number of followers, their channels and their log positions.

use crate::common::Member;
use testkit::raftpb;
use transport_core::raftpb::{Entry, Message, MessageType};

const ENCODES: &str = "rafthttp_entry_encodes_total";

/// A follower, and the length of its log.
struct Follower {
    member: Member,
    position: usize,
}

impl Follower {
    /// The next appends for this follower, with at most `max_entries` entries each.
    fn appends(&self, log: &[Entry], max_entries: usize) -> Vec<Message> {
        let mut index = self.position;
        let append = |entries: &[Entry]| {
            let message = raftpb::append(1, self.member.id.0, index as u64, 1, entries.to_vec());
            index += entries.len();
            message
        };
        log[self.position..]
            .chunks(max_entries)
            .map(append)
            .collect()
    }

    /// Receives messages until it has the whole log.
    async fn receive(&mut self, log: &[Entry]) {
        while self.position < log.len() {
            let message = self.member.next_message().await;
            assert_eq!(message.index, self.position as u64);
            let end = self.position + message.entries.len();
            assert!(message.entries == log[self.position..end]);
            self.position = end;
        }
    }
}

fn attached_metric(follower: &Follower) -> String {
    let id = follower.member.id;
    format!("rafthttp_stream_attached{{Remote={id},stream=streamMsgAppV2}}")
}

fn propose(log: &mut Vec<Entry>, round: usize) {
    for n in 0..1 + round % 7 {
        let size = [0, 17, 64, 256, 1024, 4095, 4096, 20_000][(round + 3 * n) % 8];
        let index = log.len() as u64 + 1;
        log.push(raftpb::entry(index, 1, vec![index as u8; size]));
    }
}

#[tokio::test]
async fn every_entry_is_encoded_once_for_all_followers() {
    let leader = Member::start(1).await;
    let mut followers = Vec::new();
    for id in 2..=6 {
        let member = Member::start(id).await;
        leader.add_peer(&member);
        // The last follower requests no stream, so it receives all messages through the pipeline.
        if id < 6 {
            member.add_peer(&leader);
            member.wait_for_streams(1).await;
        }
        let position = 0;
        followers.push(Follower { member, position });
    }
    let mut log = Vec::new();
    for round in 0..60 {
        propose(&mut log, round);
        let mut batch = Vec::new();
        for (follower_index, follower) in followers.iter().enumerate() {
            match follower_index {
                // One follower is slow, and one gets small messages.
                2 if round % 5 != 4 => {}
                3 => batch.extend(follower.appends(&log, 2)),
                _ => batch.extend(follower.appends(&log, usize::MAX)),
            }
        }
        leader.transport.send(batch);
        for (follower_index, follower) in followers.iter_mut().enumerate() {
            if follower_index != 2 || round % 5 == 4 {
                follower.receive(&log).await;
            }
        }
        if round == 30 {
            // Break a stream. Raft then resumes from an earlier entry, which is sent in the full message encoding.
            let broken = &mut followers[1];
            broken.member.transport.remove_peer(leader.id);
            let attached_series = attached_metric(broken);
            leader.wait_for_metric(&attached_series, 0.0).await;
            broken.member.add_peer(&leader);
            leader.wait_for_metric(&attached_series, 1.0).await;
            broken.position -= 20;
        }
    }
    for follower in &followers {
        assert_eq!(follower.position, log.len());
    }
    assert_eq!(leader.recorder.value(ENCODES), log.len() as f64);
    leader.stop().await;
    for follower in followers {
        follower.member.stop().await;
    }
}

#[tokio::test]
async fn entries_for_a_single_follower_are_encoded_once() {
    let leader = Member::start(1).await;
    let member = Member::start(2).await;
    leader.add_peer(&member);
    member.add_peer(&leader);
    member.wait_for_streams(1).await;
    let position = 0;
    let mut follower = Follower { member, position };
    let mut log = Vec::new();
    (0..20).for_each(|round| propose(&mut log, round));
    leader.transport.send(follower.appends(&log, 3));
    follower.receive(&log).await;
    // A read's context is sent as an entry, but is not part of the log.
    leader.transport.send(vec![Message {
        msg_type: MessageType::ReadIndexResponse as i32,
        from: 1,
        to: 2,
        entries: vec![Entry::default()],
        ..Message::default()
    }]);
    follower.member.next_message().await;
    assert_eq!(leader.recorder.value(ENCODES), log.len() as f64);
    leader.stop().await;
    follower.member.stop().await;
}
