//! Invariants 2, 3 and 5: what is covered can be exported, and the queue never waits.

use std::fs;

use kvstore::{
    Request,
    pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use node_backup::Target;

use crate::rig::{Folder, Member, RULES, export, until};

fn exported(folder: &Folder) -> (u64, String) {
    export(&folder.archive(), &folder.newest(), Target::End).unwrap()
}

#[tokio::test]
async fn nothing_is_covered_without_a_base_and_a_corrupt_member_makes_none() {
    let folder = Folder::new(false);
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
    member.start(&folder);
    member.put("refused");
    until("waiting", || {
        let histories = folder.archive().histories().unwrap();
        let has_segments = histories.iter().any(|history| !history.segments.is_empty());
        member.failures("database") > 1.0 && has_segments
    })
    .await;
    assert_eq!(member.metric("covered_timestamp_seconds"), 0.0);
    member.request("", alarm(AlarmAction::Deactivate));
    member.covered().await;
    assert_eq!(exported(&folder), member.now());
}

#[tokio::test]
async fn the_coverage_stands_still_while_the_bucket_fails() {
    let folder = Folder::new(true);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    let id = folder.newest().id;
    let log = folder.path(format!("{id}/log"));
    let aside = folder.path("aside");
    fs::rename(&log, &aside).unwrap();
    fs::write(&log, "no directory").unwrap();
    member.put("late");
    let is_covered = member.tick();
    until("failing", || member.failures("bucket") > 2.0).await;
    assert!(!is_covered());
    fs::remove_file(&log).unwrap();
    fs::rename(&aside, &log).unwrap();
    until("covered", is_covered).await;
    assert_eq!(exported(&folder), member.now());
}

#[tokio::test]
async fn a_history_goes_on_after_its_folder_was_away() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    let aside = folder.key().with_file_name("aside");
    fs::rename(folder.path(""), &aside).unwrap();
    member.put("late");
    until("failing", || member.failures("bucket") > 2.0).await;
    fs::rename(&aside, folder.path("")).unwrap();
    member.covered().await;
    assert_eq!(folder.archive().histories().unwrap().len(), 1);
    assert_eq!(exported(&folder), member.now());
}

#[tokio::test]
async fn a_new_history_begins_when_the_folder_was_emptied() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    fs::rename(folder.path(folder.newest().id), folder.path("aside")).unwrap();
    member.put("next");
    until("a base", || has_base(&folder)).await;
    member.covered().await;
    assert_eq!(exported(&folder), member.now());
}

/// A member with a base, whose next one is not due by age before a test gives up.
async fn covered_for_long() -> (Folder, Member) {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.speed = 300;
    member.start(&folder);
    member.covered().await;
    (folder, member)
}

fn has_base(folder: &Folder) -> bool {
    let histories = folder.archive().histories().unwrap();
    histories.iter().any(|history| !history.bases.is_empty())
}

#[tokio::test]
async fn an_idle_member_notices_that_the_folder_was_emptied() {
    let (folder, member) = covered_for_long().await;
    fs::rename(folder.path(folder.newest().id), folder.path("aside")).unwrap();
    until("a base", || has_base(&folder)).await;
    assert_eq!(exported(&folder), member.now());
}

#[tokio::test]
async fn a_base_follows_when_a_failed_confirmation_has_hidden_a_loss() {
    let (folder, member) = covered_for_long().await;
    let id = folder.newest().id;
    let aside = folder.key().with_file_name("aside");
    fs::rename(folder.path(""), &aside).unwrap();
    until("failing", || member.failures("bucket") > 0.0).await;
    // This is left if the folder was emptied, and only the response to `info` was lost.
    let bases = aside.join(format!("{id}/base"));
    fs::remove_dir_all(&bases).unwrap();
    fs::create_dir(&bases).unwrap();
    fs::rename(&aside, folder.path("")).unwrap();
    until("a base", || has_base(&folder)).await;
    assert_eq!(exported(&folder), member.now());
}

#[tokio::test]
async fn a_copy_that_was_discarded_in_an_outage_does_not_delay_the_next_base() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    // The pause between two copies is longer than a test waits.
    member.speed = 5;
    member.start(&folder);
    member.covered().await;
    let aside = folder.key().with_file_name("aside");
    fs::rename(folder.path(""), &aside).unwrap();
    member.install(|member| member.put("first snapshot"));
    until("copied", || member.copies() >= 2.0).await;
    member.install(|member| member.put("second snapshot"));
    fs::rename(&aside, folder.path("")).unwrap();
    member.covered().await;
    assert_eq!(exported(&folder), member.now());
}

#[tokio::test]
async fn a_full_queue_is_dropped_and_a_new_history_follows() {
    let folder = Folder::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&folder);
    member.covered().await;
    let first = folder.newest().id;
    // The sender does not run before this task yields.
    for _ in 0..64 {
        member.waste(1 << 20);
        assert!(member.metric("queue_bytes") <= f64::from(64 << 20));
    }
    member.put("after the gap");
    assert_eq!(member.failures("overflow"), 1.0);
    member.covered().await;
    assert_ne!(folder.newest().id, first);
    assert_eq!(exported(&folder), member.now());
    let archive = folder.archive();
    archive.verify(&archive.history(first).unwrap()).unwrap();
}
