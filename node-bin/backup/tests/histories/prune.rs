//! Invariant 4: nothing is deleted unless a newer, verified backup is retained.

use std::fs;

use kvstore::Request;
use node_backup::{BackupError, HistoryId, Name, Removal, Target};
use testkit::request;
use transport_core::raftpb::{ConfChangeType, EntryType};

use crate::harness::{Member, NOW_MS, RULES, TestBucket, export};

/// The cutoff that a clock set far in the future would produce.
const FUTURE_CUTOFF: u64 = u64::MAX;

fn prune(bucket: &TestBucket, cutoff_ms: u64) -> Vec<Removal> {
    let archive = bucket.archive();
    let removals = archive.plan_removals(cutoff_ms).unwrap();
    for removal in &removals {
        archive.remove(removal).unwrap();
    }
    removals
}

fn history_count(bucket: &TestBucket) -> usize {
    bucket.archive().histories().unwrap().len()
}

/// Uploads two histories. The second one has several bases.
async fn upload_two_histories(bucket: &TestBucket) -> Member {
    let mut member = Member::new(1, RULES, 0);
    member.send_history(bucket, 2).await;
    member.start(bucket);
    member.wait_until_covered().await;
    member.put("before");
    member.force_next_base(bucket).await;
    member.put("after");
    member.stop().await;
    member
}

#[tokio::test]
async fn every_state_since_the_cutoff_is_retained() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    member.put("old");
    member.force_next_base(&bucket).await;
    member.put("at the cutoff");
    member.wait_until_covered().await;
    let cutoff = NOW_MS.get();
    let first_index = member.current_state().0;
    member.put("new");
    member.force_next_base(&bucket).await;
    member.stop().await;
    let unrelated_file = bucket.path(format!("{}/log/notes.txt", bucket.newest_history().id));
    fs::write(&unrelated_file, "not ours").unwrap();

    assert!(prune(&bucket, 0).is_empty());
    assert_eq!(prune(&bucket, cutoff).len(), 1);
    assert!(prune(&bucket, cutoff).is_empty());
    let archive = bucket.archive();
    let history = bucket.newest_history();
    for index in first_index..=member.current_state().0 {
        assert_eq!(
            export(&archive, &history, Target::Before(index + 1)).unwrap(),
            member.state_after(index)
        );
    }
    export(&archive, &history, Target::Before(3)).unwrap_err();
    assert!(unrelated_file.exists());
}

#[tokio::test]
async fn orphaned_segments_are_retained_and_do_not_block_prune() {
    let bucket = TestBucket::new(false);
    upload_two_histories(&bucket).await;
    let newest = bucket.newest_history();
    let segment = newest.segments[0].0;
    let other = HistoryId(1);
    let path = bucket.path(Name::Segment(other, segment));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, "a segment").unwrap();
    assert!(!prune(&bucket, FUTURE_CUTOFF).is_empty());
    assert!(path.exists());
}

#[tokio::test]
async fn the_last_backup_survives_a_wrong_clock_and_a_kill_at_any_point() {
    let bucket = TestBucket::new(true);
    let member = upload_two_histories(&bucket).await;
    let archive = bucket.archive();
    // Each round is a new run that is killed after one deletion.
    while let Some(mut removal) = archive.plan_removals(FUTURE_CUTOFF).unwrap().pop() {
        removal.objects.truncate(1);
        archive.remove(&removal).unwrap();
        assert_eq!(
            export(&archive, &bucket.newest_history(), Target::End).unwrap(),
            member.current_state()
        );
        for history in archive
            .histories()
            .unwrap()
            .iter()
            .filter(|history| !history.bases.is_empty())
        {
            archive.verify(history).unwrap();
        }
    }
    assert_eq!(fs::read_dir(bucket.path("")).unwrap().count(), 1);
    assert_eq!(bucket.newest_history().bases.len(), 1);
}

#[tokio::test]
async fn a_corrupt_base_or_segment_stops_prune_before_any_deletion() {
    let bucket = TestBucket::new(false);
    upload_two_histories(&bucket).await;
    let history = bucket.newest_history();
    let base = Name::Base(history.id, history.bases.last().unwrap().0);
    let segment = Name::Segment(history.id, history.segments.last().unwrap().0);
    for name in [base, segment] {
        let original = fs::read(bucket.path(name)).unwrap();
        fs::write(bucket.path(name), &original[..original.len() / 2]).unwrap();
        let plan = bucket.archive().plan_removals(FUTURE_CUTOFF);
        // A late base may already contain the entries of the last segment, in which case that segment is not needed.
        assert!(
            plan.is_err()
                || (name == segment
                    && history.bases.last().unwrap().0.index == history.end().index)
        );
        fs::write(bucket.path(name), original).unwrap();
    }
}

#[tokio::test]
async fn prune_keeps_the_old_history_after_a_cluster_restarts_empty() {
    let bucket = TestBucket::new(false);
    let mut old_member = Member::new(1, RULES, 0);
    old_member.send_history(&bucket, 5).await;
    Member::new(1, RULES, 0).send_history(&bucket, 2).await;
    assert!(
        prune(&bucket, FUTURE_CUTOFF)
            .iter()
            .all(|removal| !removal.is_entire_history)
    );
    assert_eq!(
        export(&bucket.archive(), &bucket.newest_history(), Target::End).unwrap(),
        old_member.current_state()
    );
}

#[tokio::test]
async fn the_history_of_another_member_is_pruned_only_after_it_is_removed() {
    let bucket = TestBucket::new(false);
    Member::new(2, RULES, 0).send_history(&bucket, 1).await;
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&bucket, 3).await;
    prune(&bucket, FUTURE_CUTOFF);
    assert_eq!(history_count(&bucket), 2, "member 2 may still be sending");
    member.conf_change(ConfChangeType::RemoveNode, 2);
    member.send_history(&bucket, 0).await;
    prune(&bucket, FUTURE_CUTOFF);
    assert_eq!(history_count(&bucket), 1);
}

#[tokio::test]
async fn a_history_is_retained_until_the_next_base_is_older_than_the_cutoff() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&bucket, 1).await;
    NOW_MS.set(NOW_MS.get() + 60_000);
    let cutoff = NOW_MS.get() - 1000;
    member.put("the mistake");
    member.send_history(&bucket, 1).await;
    assert!(
        prune(&bucket, cutoff)
            .iter()
            .all(|removal| !removal.is_entire_history)
    );
}

#[tokio::test]
async fn a_good_base_is_retained_if_the_member_was_corrupted_before_the_next_one() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    let put = |value: &'static str| {
        let put = request::put("k", value);
        Request::Put(put).encode(&Default::default())
    };
    member.apply_and_log(EntryType::Normal, put("wrong"), put("right"));
    member.force_next_base(&bucket).await;
    member.wait_until_covered().await;
    member.stop().await;
    let plan = bucket.archive().plan_removals(FUTURE_CUTOFF);
    assert!(matches!(plan, Err(BackupError::BaseMismatch { .. })));
}
