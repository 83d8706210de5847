use std::path::Path;

use transport_core::{
    ClusterId,
    raftpb::{HardState, Message, MessageType},
};

use super::*;
use crate::{
    disk::{Disk, fault::FaultDisk},
    driver::harness::{Harness, message_from},
    messages::{ApplyTask, Event, FileTask},
    wal::{Metadata, Prepare, Wal, WalOptions},
};

const LAGGING_MEMBER: MemberId = MemberId(2);
const DIR: &str = "wal";
const TICKS_PER_SECOND: u64 = 10;

/// A leader with a WAL, which takes a snapshot after every entry and keeps none in memory.
struct Leader {
    harness: Harness,
    disk: FaultDisk,
    wal: Wal,
}

#[derive(Debug, PartialEq)]
enum Outgoing {
    EntriesAfter(u64),
    Snapshot,
    Nothing,
}

impl Leader {
    /// Entry 1 is from term 1, and entries 2 to 32 are from term 2. Member 2 has not responded yet.
    fn new(catch_up_entries: Option<u64>, image_bytes: u64) -> Leader {
        let mut harness = Harness::with_config(3, |config| {
            config.catch_up_entries = catch_up_entries.unwrap_or(0);
            config.append_bytes_max = 500;
        })
        .elect();
        let sender = &mut harness.driver.snapshot_sender;
        sender.survives_elections = true;
        sender.catch_up.chooses_by_size = catch_up_entries.is_none();
        sender.catch_up.image_bytes = Arc::new(image_bytes.into());
        let disk = FaultDisk::new(1);
        let metadata = Metadata {
            node_id: MemberId(1),
            cluster_id: ClusterId(1),
        };
        let options = WalOptions {
            segment_bytes: 1024,
            prepare: Prepare::Inline,
            ..WalOptions::default()
        };
        let mut wal =
            Wal::create(Arc::new(disk.clone()), Path::new(DIR), metadata, options).unwrap();
        wal.append(None, &[testkit::raftpb::entry(1, 1, "")])
            .unwrap();
        let mut leader = Leader { harness, disk, wal };
        leader.commit_entries(30);
        // As after an election, the first probe is at the end of the log.
        leader
            .harness
            .driver
            .cx
            .raw_node
            .raft
            .mut_prs()
            .get_mut(2)
            .unwrap()
            .next_idx = 33;
        leader
    }

    /// Commits one entry per tick together with member 3. Returns the resulting WAL retention.
    fn commit_entries(&mut self, ticks: u64) -> Retention {
        let harness = &mut self.harness;
        for id in 0..ticks {
            harness.propose(id);
            let status = harness.driver.status();
            let term = status.term;
            let commit = status.last_index;
            let entries: Vec<_> = harness
                .jobs
                .iter()
                .flat_map(|job| job.entries.clone())
                .collect();
            self.wal
                .append(
                    Some(&HardState {
                        term,
                        vote: 1,
                        commit,
                    }),
                    &entries,
                )
                .unwrap();
            harness.acknowledge(3, commit);
            harness.persist();
            harness.apply();
            let driver = &mut harness.driver;
            driver
                .snapshot_sender
                .catch_up
                .before_snapshot(&mut driver.cx, commit);
            driver.cx.raw_node.mut_store().compact(commit).unwrap();
            harness.tick();
            harness.sent.clear();
        }
        harness.driver.snapshot_sender.catch_up.retention
    }

    /// Makes member 2 reject an append, hinting at the index and term at which its log ends.
    fn reject(&mut self, reject_hint: u64, log_term: u64) -> &mut Self {
        let raft = &self.harness.driver.cx.raw_node.raft;
        let term = raft.term;
        let index = raft.prs().get(2).unwrap().next_idx - 1;
        self.harness.receive(Message {
            reject: true,
            index,
            reject_hint,
            log_term,
            ..message_from(2, MessageType::AppendResponse, term)
        });
        self
    }

    fn heartbeat(&mut self) -> &mut Self {
        let term = self.harness.driver.status().term;
        self.harness
            .receive(message_from(2, MessageType::HeartbeatResponse, term));
        self
    }

    /// Performs the WAL reads, and returns the appends for member 2.
    fn appends(&mut self) -> Vec<Message> {
        while let Some(FileTask::ReadWal(mut read)) = self.harness.files.pop() {
            assert!(self.harness.files.is_empty(), "one read at a time");
            read.result = read
                .reader
                .read(&self.disk, Path::new(DIR), &read.query)
                .transpose();
            self.harness.event(Event::WalRead(read));
        }
        let mut appends = self.harness.take_sent(MessageType::Append);
        appends.retain(|append| append.to == LAGGING_MEMBER.0);
        appends
    }

    fn next_outgoing(&mut self) -> Outgoing {
        let append = self
            .appends()
            .into_iter()
            .find(|append| !append.entries.is_empty());
        if self
            .harness
            .tasks
            .drain(..)
            .any(|task| matches!(task, ApplyTask::Send(_)))
        {
            assert_eq!(append, None);
            return Outgoing::Snapshot;
        }
        append.map_or(Outgoing::Nothing, |append| {
            Outgoing::EntriesAfter(append.index)
        })
    }

    /// Creates a leader that is sending a snapshot at index 40, although raft requested index 32.
    fn sending_snapshot(image_bytes: u64) -> Leader {
        let mut leader = Leader::new(Some(0), image_bytes);
        assert_eq!(leader.reject(2, 2).next_outgoing(), Outgoing::Snapshot);
        assert_eq!(leader.commit_entries(8).catching_up, Some(32));
        leader.harness.event(Event::SnapshotImage {
            to: LAGGING_MEMBER,
            index: 40,
        });
        leader
    }

    fn deliver_snapshot(&mut self) {
        self.harness.event(Event::SnapshotReport {
            to: LAGGING_MEMBER,
            ok: true,
        });
    }
}

#[test]
fn a_returning_follower_gets_entries_or_a_snapshot() {
    for (case, limit, image_bytes, (index, term), expected) in [
        (
            "the entries are smaller",
            None,
            5000,
            (5, 2),
            Outgoing::EntriesAfter(5),
        ),
        (
            "the size is unknown",
            None,
            0,
            (5, 2),
            Outgoing::EntriesAfter(5),
        ),
        (
            "the snapshot is smaller",
            None,
            1000,
            (5, 2),
            Outgoing::Snapshot,
        ),
        ("a new member", None, 5000, (0, 0), Outgoing::Snapshot),
        (
            "a new member within the limit",
            Some(99),
            5000,
            (0, 0),
            Outgoing::Snapshot,
        ),
        (
            "within the limit",
            Some(27),
            1,
            (5, 2),
            Outgoing::EntriesAfter(5),
        ),
        (
            "beyond the limit",
            Some(26),
            5000,
            (5, 2),
            Outgoing::Snapshot,
        ),
        (
            "only the bootstrap entries match",
            None,
            5000,
            (25, 1),
            Outgoing::Snapshot,
        ),
        (
            "diverges beyond the limit",
            Some(26),
            5000,
            (25, 1),
            Outgoing::Snapshot,
        ),
    ] {
        let mut leader = Leader::new(limit, image_bytes);
        assert_eq!(
            leader.reject(index, term).next_outgoing(),
            expected,
            "{case}"
        );
    }
}

#[test]
fn each_entry_is_sent_once_and_within_the_window() {
    let mut leader = Leader::new(None, 0);
    leader.commit_entries(300);
    let mut last_index = 5;
    let mut round_trips = 0;
    leader.reject(last_index, 2);
    while last_index < 332 {
        for append in leader.appends() {
            assert_eq!((append.index, append.log_term), (last_index, 2));
            last_index += append.entries.len() as u64;
        }
        leader.harness.acknowledge(3, 332);
        leader.harness.tick();
        assert_eq!(leader.heartbeat().next_outgoing(), Outgoing::Nothing);
        leader.harness.acknowledge(2, last_index);
        round_trips += 1;
        assert!(round_trips < 10, "appends are pipelined");
    }
    assert!(round_trips > 3);
}

#[test]
fn a_follower_gets_a_snapshot_if_the_wal_is_corrupt() {
    let mut leader = Leader::new(None, 0);
    let names = leader.disk.list(Path::new(DIR)).unwrap();
    leader
        .disk
        .set_content(&Path::new(DIR).join(&names[1]), &[7; 64])
        .unwrap();
    assert_eq!(leader.reject(5, 2).next_outgoing(), Outgoing::Snapshot);
}

#[test]
fn a_follower_gets_a_snapshot_if_a_read_hangs() {
    let mut leader = Leader::new(None, 0);
    leader.reject(5, 2).harness.files.clear();
    for expected in [Outgoing::Nothing, Outgoing::Snapshot] {
        assert_eq!(
            leader.commit_entries(31 * TICKS_PER_SECOND).catching_up,
            Some(5)
        );
        assert_eq!(leader.heartbeat().next_outgoing(), expected);
    }
}

#[test]
fn an_absent_follower_causes_no_reads_and_no_extra_retention() {
    for (limit, absent) in [(None, Some(1)), (Some(10), Some(32)), (Some(0), None)] {
        let mut leader = Leader::new(limit, 0);
        let retention = leader.commit_entries(10);
        assert_eq!((retention.absent, retention.catching_up), (absent, None));
        assert!(leader.harness.files.is_empty());
    }
}

#[test]
fn entries_are_retained_as_long_as_the_follower_advances() {
    let mut leader = Leader::sending_snapshot(1);
    let retention = leader.commit_entries(2000);
    assert_eq!(
        (retention.catching_up, retention.bytes_max),
        (Some(40), RETAINED_BYTES)
    );
    leader.deliver_snapshot();
    assert_eq!(
        leader.heartbeat().next_outgoing(),
        Outgoing::EntriesAfter(40)
    );
    for acked_index in (40..2000).step_by(400) {
        leader.harness.acknowledge(2, acked_index);
        assert_eq!(leader.next_outgoing(), Outgoing::EntriesAfter(acked_index));
        assert_eq!(
            leader.commit_entries(50 * TICKS_PER_SECOND).catching_up,
            Some(acked_index)
        );
    }
    assert_eq!(
        leader.commit_entries(12 * TICKS_PER_SECOND).catching_up,
        None
    );
}

#[test]
fn the_log_is_retained_longer_for_a_follower_installing_a_large_snapshot() {
    const IMAGE_BYTES: u64 = 200 * INSTALL_BYTES_PER_SECOND;
    for catches_up_first in [false, true] {
        let mut leader = Leader::sending_snapshot(IMAGE_BYTES);
        leader.deliver_snapshot();
        if catches_up_first {
            for _ in 0..3 * TICKS_PER_SECOND {
                leader.harness.acknowledge(2, 40);
                leader.harness.tick();
            }
            assert!(
                !leader
                    .harness
                    .driver
                    .snapshot_sender
                    .catch_up
                    .contains(LAGGING_MEMBER)
            );
            for _ in 0..3 * TICKS_PER_SECOND {
                leader.heartbeat().commit_entries(1);
            }
        }
        leader.appends();
        let retention = leader.commit_entries(250 * TICKS_PER_SECOND);
        assert_eq!(
            (retention.catching_up, retention.bytes_max),
            (Some(40), IMAGE_BYTES)
        );
        assert_eq!(
            leader.commit_entries(12 * TICKS_PER_SECOND).catching_up,
            None
        );
    }
}

#[test]
fn a_follower_that_exits_during_an_installation_gets_time_to_open_its_database() {
    let mut leader = Leader::sending_snapshot(100 * OPEN_BYTES_PER_SECOND);
    leader.deliver_snapshot();
    leader.appends();
    assert_eq!(
        leader.commit_entries(70 * TICKS_PER_SECOND).catching_up,
        Some(40)
    );
    for _ in 0..3 {
        leader
            .harness
            .event(Event::ConnectionRefused(LAGGING_MEMBER));
        assert_eq!(
            leader.commit_entries(50 * TICKS_PER_SECOND).catching_up,
            Some(40)
        );
    }
    assert_eq!(
        leader.commit_entries(12 * TICKS_PER_SECOND).catching_up,
        None
    );
}

#[test]
fn an_empty_member_that_loses_its_snapshot_gets_another() {
    let mut leader = Leader::new(None, 0);
    assert_eq!(leader.reject(25, 1).next_outgoing(), Outgoing::Snapshot);
    leader.deliver_snapshot();
    leader.commit_entries(5 * TICKS_PER_SECOND);
    leader.heartbeat().appends();
    assert_eq!(leader.reject(25, 1).next_outgoing(), Outgoing::Snapshot);
}

#[test]
fn a_leader_that_is_elected_again_continues_its_snapshot_if_the_transport_can() {
    for (can_continue, expected, retained_index) in [
        (true, Outgoing::Nothing, 40),
        (false, Outgoing::Snapshot, 50),
    ] {
        let mut leader = Leader::sending_snapshot(1);
        leader.harness.driver.snapshot_sender.survives_elections = can_continue;
        leader.commit_entries(10);
        while leader.harness.driver.is_leader() {
            leader.harness.tick();
        }
        leader.harness = leader.harness.elect();
        assert_eq!(leader.reject(2, 2).next_outgoing(), expected);
        assert_eq!(leader.commit_entries(30).catching_up, Some(retained_index));
    }
}

#[test]
fn the_wal_catch_up_limit_scales_with_the_snapshot_size() {
    const SNAPSHOT_BYTES: u64 = 3 * MIN_CATCH_UP_BYTES;
    for (image_bytes, while_advancing, after_snapshot) in [
        (SNAPSHOT_BYTES, SNAPSHOT_BYTES, 4 * SNAPSHOT_BYTES),
        (1, MIN_CATCH_UP_BYTES, MIN_CATCH_UP_BYTES),
        (0, u64::MAX, u64::MAX),
    ] {
        let mut leader = Leader::new(None, image_bytes);
        let driver = &mut leader.harness.driver;
        let catch_up = &mut driver.snapshot_sender.catch_up;
        catch_up.on_snapshot_sent(LAGGING_MEMBER, 9);
        catch_up.on_snapshot_delivered(Duration::ZERO, LAGGING_MEMBER);
        assert_eq!(
            catch_up.wal_bytes_max(&driver.cx, LAGGING_MEMBER, 9),
            Some(after_snapshot)
        );
        catch_up.installs.clear();
        assert_eq!(
            catch_up.wal_bytes_max(&driver.cx, LAGGING_MEMBER, 9),
            Some(while_advancing)
        );
    }
}

#[test]
fn an_entry_is_appended_after_a_delivered_snapshot_unless_one_follows_already() {
    for later_entries in [0, 1] {
        let mut leader = Leader::sending_snapshot(1);
        leader.commit_entries(later_entries);
        leader.deliver_snapshot();
        assert_eq!(leader.harness.driver.status().last_index, 41);
    }
}
