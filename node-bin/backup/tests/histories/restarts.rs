//! Tests with several histories of one member: what can be exported after a restart, by index and by time.

use std::{assert_matches, cell::Cell, fs, rc::Rc};

use kvstore::{Request, pb::etcdserverpb::LeaseGrantRequest, salvage::ApplyRules};
use node_backup::{BackupError, History, Name, Progress, Target, Verdict};
use testkit::request;
use transport_core::raftpb::{ConfChangeType, EntryType};

use crate::harness::{Member, NOW_MS, RULES, TestBucket, export, until};

/// Returns all histories, oldest first.
fn histories<const N: usize>(bucket: &TestBucket) -> [History; N] {
    let histories = bucket.archive().histories().unwrap();
    histories
        .try_into()
        .ok()
        .expect("one history for each start")
}

/// Removes the first `count` bases. This simulates a shutdown before the upload, or a history that has only a later
/// base, as written by the first release.
fn remove_bases(bucket: &TestBucket, history: &History, count: usize) {
    for (base, _) in history.bases.iter().take(count) {
        fs::remove_file(bucket.path(Name::Base(history.id, *base))).unwrap();
    }
}

fn assert_each_logged_state_exports(bucket: &TestBucket, member: &Member) {
    let archive = bucket.archive();
    for history in archive.histories().unwrap() {
        for index in (history.segments.iter()).flat_map(|(name, _)| name.first..=name.last) {
            let exported = export(&archive, &history, Target::Before(index));
            assert_eq!(exported.unwrap(), member.state_after(index - 1));
        }
    }
}

#[tokio::test]
async fn the_first_base_has_the_startup_state_even_if_the_bucket_is_down() {
    let bucket = TestBucket::new(true);
    let mut member = Member::new(1, RULES, 0);
    let moved_dir = bucket.key_path().with_file_name("aside");
    fs::rename(bucket.path(""), &moved_dir).unwrap();
    member.start(&bucket);
    member.put("missed while it was down");
    member.request("", Request::DeleteRange(request::delete("a", "z")));
    until("failing", || member.failures("bucket") > 2.0).await;
    fs::rename(&moved_dir, bucket.path("")).unwrap();
    member.wait_until_covered().await;
    member.stop().await;
    assert_eq!(bucket.newest_history().bases[0].0.index, 2);
    assert_each_logged_state_exports(&bucket, &member);
}

#[tokio::test]
async fn a_history_started_during_a_bucket_outage_can_be_exported_at_every_index() {
    for (has_data, gets_snapshot) in [(false, false), (false, true), (true, true)] {
        let bucket = TestBucket::new(false);
        let mut member = Member::empty(1, RULES, 0);
        let moved_dir = bucket.key_path().with_file_name("aside");
        fs::rename(bucket.path(""), &moved_dir).unwrap();
        if has_data {
            member.conf_change(ConfChangeType::AddNode, 2);
        }
        member.start(&bucket);
        until("failing", || member.failures("bucket") > 0.0).await;
        if gets_snapshot {
            member.install_snapshot(|member| member.conf_change(ConfChangeType::AddNode, 1));
        } else {
            member.conf_change(ConfChangeType::AddNode, 1);
        }
        let start = member.current_state().0;
        let copies = 1.0 + f64::from(u8::from(has_data));
        until("copied", || member.copies() >= copies).await;
        member.put("key");
        member.request("", Request::DeleteRange(request::delete("a", "z")));
        fs::rename(&moved_dir, bucket.path("")).unwrap();
        member.wait_until_covered().await;
        assert_eq!(member.failures("database"), 0.0);
        member.stop().await;
        for index in start..=member.current_state().0 {
            let exported = export(
                &bucket.archive(),
                &bucket.newest_history(),
                Target::Before(index + 1),
            );
            assert_eq!(exported.unwrap(), member.state_after(index));
        }
    }
}

#[tokio::test]
async fn histories_without_an_early_base_are_joined_with_adjacent_histories() {
    let bucket = TestBucket::new(true);
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&bucket, 2).await;
    // The state shows which settings were in effect when each lease was granted.
    for (id, min_lease_ttl_s) in [(1, 7), (2, 5)] {
        member.reconfigure(ApplyRules {
            min_lease_ttl_s,
            ..RULES
        });
        member.start(&bucket);
        member.request("", Request::LeaseGrant(LeaseGrantRequest { id, ttl: 1 }));
        member.put("key");
        member.wait_until_covered().await;
        member.stop().await;
    }
    member.start(&bucket);
    member.put("before the late base");
    member.force_next_base(&bucket).await;
    member.stop().await;
    let [_, second, third, last] = histories(&bucket);
    remove_bases(&bucket, &second, usize::MAX);
    remove_bases(&bucket, &third, usize::MAX);
    remove_bases(&bucket, &last, 1);
    assert_each_logged_state_exports(&bucket, &member);

    let [_, second, _, last] = histories(&bucket);
    let archive = bucket.archive();
    let end = member.state_after(second.end().index);
    assert_eq!(export(&archive, &second, Target::End).unwrap(), end);
    let by_revision = export(&archive, &second, Target::Revision(3));
    assert_eq!(by_revision.unwrap(), member.state_after(end.0 - 1));
    // Without a later base, the join cannot be verified.
    remove_bases(&bucket, &last, usize::MAX);
    let result = export(&archive, &second, Target::End);
    assert_matches!(result, Err(BackupError::NoBase(_)));
}

#[tokio::test]
async fn histories_are_not_joined_across_a_gap_a_different_member_or_different_data() {
    for (id, value, missed_entries) in [(1, "same", 1), (2, "same", 0), (1, "other", 0)] {
        let bucket = TestBucket::new(false);
        let mut members = [(1, "same"), (id, value)].map(|(id, value)| {
            let mut member = Member::new(id, RULES, 0);
            let put = Request::Put(request::put("k", value)).encode(&Default::default());
            member.apply(EntryType::Normal, put);
            member
        });
        members[0].send_history(&bucket, 0).await;
        let member = &mut members[1];
        (0..missed_entries).for_each(|_| member.apply(EntryType::Normal, Default::default()));
        member.start(&bucket);
        member.put("logged");
        let logged_index = member.current_state().0;
        member.force_next_base(&bucket).await;
        member.stop().await;
        remove_bases(&bucket, &bucket.newest_history(), 1);
        let mut archive = bucket.archive();
        let gaps = Rc::new(Cell::new(0));
        let histories = archive.histories().unwrap();
        let gap_counter = gaps.clone();
        archive.progress = Box::new(move |progress| {
            let is_gap =
                matches!(progress, Progress::Warning(text) if text.starts_with("entries 4 to 4 "));
            gap_counter.set(gap_counter.get() + usize::from(is_gap));
        });
        archive.warn_about_gaps(&histories, 0).unwrap();
        assert_eq!(gaps.get(), missed_entries);
        let result = export(
            &archive,
            &bucket.newest_history(),
            Target::Before(logged_index),
        );
        match result.unwrap_err() {
            BackupError::UnverifiedJoin { .. } => assert_eq!(value, "other"),
            BackupError::OutOfRange { .. } => assert_eq!(value, "same"),
            error => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn an_export_by_time_includes_only_earlier_entries() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    // The time and the index of each entry. Two share a segment.
    let mut entries = Vec::new();
    for _ in 0..2 {
        member.start(&bucket);
        member.wait_until_covered().await;
        for _ in 0..2 {
            for _ in 0..2 {
                NOW_MS.set(NOW_MS.get() + 10);
                member.put("key");
                entries.push((NOW_MS.get(), member.current_state().0));
            }
            member.wait_until_covered().await;
        }
        member.stop().await;
    }
    let two_histories = histories::<2>(&bucket);
    let archive = bucket.archive();
    let export_at = |history, time_ms| export(&archive, history, Target::At(time_ms));
    for (history, entries) in two_histories.iter().zip(entries.chunks(4)) {
        for &(time_ms, index) in entries {
            assert_eq!(
                export_at(history, time_ms).unwrap(),
                member.state_after(index - 1)
            );
            assert_eq!(
                export_at(history, time_ms + 1).unwrap(),
                member.state_after(index)
            );
        }
    }
    let early_result = export_at(&two_histories[1], entries[3].0);
    assert_matches!(early_result, Err(BackupError::TooEarly(_)));
    let late_error = export_at(&two_histories[0], entries[5].0)
        .unwrap_err()
        .to_string();
    assert!(
        late_error.ends_with(&format!("use history {}", two_histories[1].id)),
        "{late_error}"
    );
    // The entries of a missing segment may have been applied before the target time.
    let first = Name::Segment(two_histories[0].id, two_histories[0].segments[0].0);
    fs::remove_file(bucket.path(first)).unwrap();
    let [history, _] = histories(&bucket);
    assert_matches!(export_at(&history, entries[1].0), Err(BackupError::Gap(3)));
}

#[tokio::test]
async fn exporting_a_time_before_a_base_fails_if_its_segments_are_missing() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    member.put("key");
    let time_ms = NOW_MS.get() + 1;
    member.wait_until_covered().await;
    member.force_next_base(&bucket).await;
    member.stop().await;
    let history = bucket.newest_history();
    for (name, _) in &history.segments {
        fs::remove_file(bucket.path(Name::Segment(history.id, *name))).unwrap();
    }
    let exported = export(
        &bucket.archive(),
        &bucket.newest_history(),
        Target::At(time_ms),
    );
    assert_matches!(exported, Err(BackupError::Gap(3)));
}

#[tokio::test]
async fn a_missing_base_is_tolerated_in_a_recent_history_or_if_a_later_base_exists() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    let is_tolerated = || {
        let archive = bucket.archive();
        let histories = bucket.archive().histories().unwrap();
        match archive.verify_among(&histories[0], &histories) {
            Ok(Verdict::WithoutBase) => true,
            Err(BackupError::NoBase(_)) => false,
            _ => panic!("it has no base"),
        }
    };
    // Keeps the base from getting old enough to trigger another one.
    member.speedup = 100;
    member.start(&bucket);
    for (delay_ms, is_recent) in [(0, true), (3_600_001, false)] {
        NOW_MS.set(NOW_MS.get() + delay_ms);
        member.put("key");
        member.wait_until_covered().await;
        if !is_recent {
            member.stop().await;
        }
        remove_bases(&bucket, &bucket.newest_history(), usize::MAX);
        assert_eq!(is_tolerated(), is_recent);
    }
    member.send_history(&bucket, 1).await;
    assert!(is_tolerated());
}
