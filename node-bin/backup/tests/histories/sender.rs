//! Tests of the sender (invariants 2, 3 and 5 in the crate's README): every point in time that the coverage metric
//! reports can be exported, and the backup queue never blocks writes.

use std::fs;

use kvstore::{
    Request,
    pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use node_backup::Target;

use crate::harness::{Member, RULES, TestBucket, export, until};

fn export_latest(bucket: &TestBucket) -> (u64, String) {
    export(&bucket.archive(), &bucket.newest_history(), Target::End).unwrap()
}

#[tokio::test]
async fn a_corrupt_member_uploads_no_base_and_reports_no_coverage() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    let alarm = |action: AlarmAction| {
        let action = action as i32;
        let alarm = AlarmType::Corrupt as i32;
        Request::Alarm(AlarmRequest {
            action,
            member_id: 1,
            alarm,
        })
    };
    member.request("", alarm(AlarmAction::Activate));
    member.start(&bucket);
    member.put("refused");
    until("waiting", || {
        let histories = bucket.archive().histories().unwrap();
        let has_segments = histories.iter().any(|history| !history.segments.is_empty());
        member.failures("database") > 1.0 && has_segments
    })
    .await;
    assert_eq!(member.metric("covered_timestamp_seconds"), 0.0);
    member.request("", alarm(AlarmAction::Deactivate));
    member.wait_until_covered().await;
    assert_eq!(export_latest(&bucket), member.current_state());
}

#[tokio::test]
async fn coverage_does_not_advance_while_the_bucket_fails() {
    let bucket = TestBucket::new(true);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    let id = bucket.newest_history().id;
    let log = bucket.path(format!("{id}/log"));
    let moved_dir = bucket.path("aside");
    fs::rename(&log, &moved_dir).unwrap();
    fs::write(&log, "no directory").unwrap();
    member.put("late");
    let is_covered = member.tick();
    until("failing", || member.failures("bucket") > 2.0).await;
    assert!(!is_covered());
    fs::remove_file(&log).unwrap();
    fs::rename(&moved_dir, &log).unwrap();
    until("covered", is_covered).await;
    assert_eq!(export_latest(&bucket), member.current_state());
}

#[tokio::test]
async fn a_history_continues_after_its_directory_was_temporarily_missing() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    let moved_dir = bucket.key_path().with_file_name("aside");
    fs::rename(bucket.path(""), &moved_dir).unwrap();
    member.put("late");
    until("failing", || member.failures("bucket") > 2.0).await;
    fs::rename(&moved_dir, bucket.path("")).unwrap();
    member.wait_until_covered().await;
    assert_eq!(bucket.archive().histories().unwrap().len(), 1);
    assert_eq!(export_latest(&bucket), member.current_state());
}

#[tokio::test]
async fn a_new_history_starts_when_the_directory_is_emptied() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    fs::rename(
        bucket.path(bucket.newest_history().id),
        bucket.path("aside"),
    )
    .unwrap();
    member.put("next");
    until("a base", || has_base(&bucket)).await;
    member.wait_until_covered().await;
    assert_eq!(export_latest(&bucket), member.current_state());
}

/// Creates a member with a base that does not get old enough to trigger another one before a test times out.
async fn member_with_fresh_base() -> (TestBucket, Member) {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.speedup = 300;
    member.start(&bucket);
    member.wait_until_covered().await;
    (bucket, member)
}

fn has_base(bucket: &TestBucket) -> bool {
    let histories = bucket.archive().histories().unwrap();
    histories.iter().any(|history| !history.bases.is_empty())
}

#[tokio::test]
async fn an_idle_member_notices_that_the_directory_was_emptied() {
    let (bucket, member) = member_with_fresh_base().await;
    fs::rename(
        bucket.path(bucket.newest_history().id),
        bucket.path("aside"),
    )
    .unwrap();
    until("a base", || has_base(&bucket)).await;
    assert_eq!(export_latest(&bucket), member.current_state());
}

#[tokio::test]
async fn a_base_lost_during_a_bucket_outage_is_uploaded_again() {
    let (bucket, member) = member_with_fresh_base().await;
    let id = bucket.newest_history().id;
    let moved_dir = bucket.key_path().with_file_name("aside");
    fs::rename(bucket.path(""), &moved_dir).unwrap();
    until("failing", || member.failures("bucket") > 0.0).await;
    // This is what remains if the directory was emptied, and only the response to the `info` upload was lost.
    let bases = moved_dir.join(format!("{id}/base"));
    fs::remove_dir_all(&bases).unwrap();
    fs::create_dir(&bases).unwrap();
    fs::rename(&moved_dir, bucket.path("")).unwrap();
    until("a base", || has_base(&bucket)).await;
    assert_eq!(export_latest(&bucket), member.current_state());
}

#[tokio::test]
async fn a_database_copy_discarded_during_an_outage_does_not_delay_the_next_base() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    // The minimum interval between two copies is longer than the test timeout.
    member.speedup = 5;
    member.start(&bucket);
    member.wait_until_covered().await;
    let moved_dir = bucket.key_path().with_file_name("aside");
    fs::rename(bucket.path(""), &moved_dir).unwrap();
    member.install_snapshot(|member| member.put("first snapshot"));
    until("copied", || member.copies() >= 2.0).await;
    member.install_snapshot(|member| member.put("second snapshot"));
    fs::rename(&moved_dir, bucket.path("")).unwrap();
    member.wait_until_covered().await;
    assert_eq!(export_latest(&bucket), member.current_state());
}

#[tokio::test]
async fn an_upload_queue_overflow_starts_a_new_history() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    let first = bucket.newest_history().id;
    // The sender does not run before this task yields.
    for _ in 0..64 {
        member.apply_padding(1 << 20);
        assert!(member.metric("queue_bytes") <= f64::from(64 << 20));
    }
    member.put("after the gap");
    assert_eq!(member.failures("overflow"), 1.0);
    member.wait_until_covered().await;
    assert_ne!(bucket.newest_history().id, first);
    assert_eq!(export_latest(&bucket), member.current_state());
    let archive = bucket.archive();
    archive.verify(&archive.history(first).unwrap()).unwrap();
}
