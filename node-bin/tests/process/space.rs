//! Tests of automatic space reclamation and of per-prefix quotas.

use std::time::{Duration, Instant};

use kvstore::pb::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, MemberRemoveRequest, StatusRequest,
    alarm_request::AlarmAction,
};
use testkit::request;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, eventually, get, url},
};

const QUOTA: &str = "--quota-backend-bytes=2097152";
const FAST_MAINTENANCE: &str = "--unsafe-upkeep-speed=50";
const LARGE_REQUESTS: &str = "--max-request-bytes=2000000";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

/// Puts values of 50 kB until the quota rejects one.
fn fill_quota(member: &MemberProcess, key: impl Fn(usize) -> String) {
    let value = "v".repeat(50_000);
    let error = (0..).find_map(|count| member.put(&key(count), &value).err());
    assert_eq!(error.unwrap().message(), NO_SPACE);
    eventually("alarmed", || !alarmed_members(member).is_empty());
}

/// Live data exceeds 90 % with the first put, so no concurrent defragmentation can clear the alarm.
fn fill_with_reports(member: &MemberProcess) {
    let large_value = "v".repeat(1_900_000);
    member.put("/registry/reports/most", &large_value).unwrap();
    fill_quota(member, |count| format!("/registry/reports/{count}"));
}

fn alarmed_members(member: &MemberProcess) -> Vec<u64> {
    let alarms = member.call(AlarmRequest::default()).unwrap().alarms;
    alarms.iter().map(|alarm| alarm.member_id).collect()
}

fn delete(member: &MemberProcess, key: &'static str, end: &'static str) {
    member.call(request::delete(key, end)).unwrap();
}

fn has_revision(member: &MemberProcess, revision: i64) -> bool {
    member.call(request::get_at("key", revision)).is_ok()
}

#[test]
fn live_data_at_the_quota_is_logged_and_keeps_the_alarm_active_until_deleted() {
    let mut member = MemberProcess::start_in_temp_dir(&[QUOTA, FAST_MAINTENANCE, LARGE_REQUESTS]);
    member.put("/registry/pods/a", "small").unwrap();
    fill_with_reports(&member);
    let line = member
        .wait_for_log("live data fills the quota")
        .pop()
        .unwrap();
    assert!(line["hint"].as_str().unwrap().contains("etcdctl du"));
    let largest = line["largest"].as_str().unwrap();
    assert!(largest.starts_with("/registry/reports/ "), "{largest}");
    assert_eq!(member.put("key", "").unwrap_err().message(), NO_SPACE);

    delete(&member, "/registry/reports/", "/registry/reports0");
    let revision = member.revision();
    let physical = false;
    member
        .call(CompactionRequest { revision, physical })
        .unwrap();
    member.wait_for_log("cleared the space alarm");
    member.put("key", "value").unwrap();
    assert!(member.call(StatusRequest {}).unwrap().db_size < 1_800_000);
    assert!(member.metric("node_bin_space_freed_bytes_total") > Some(0.0));
}

#[test]
fn only_kubernetes_history_is_compacted_at_the_quota_by_default() {
    for key in ["other", "compact_rev_key"] {
        let data_dir = tempfile::tempdir().unwrap();
        let mut member = MemberProcess::start_single(
            data_dir.path(),
            &[QUOTA, LARGE_REQUESTS, "--auto-defrag=false"],
        );
        member.put(key, "0").unwrap();
        // This takes the history above 90 %, so no defragmentation can clear the alarm.
        member.put("key", &"v".repeat(1_900_000)).unwrap();
        fill_quota(&member, |_| "key".into());
        member.terminate();
        let mut member =
            MemberProcess::start_single(data_dir.path(), &[QUOTA, "--unsafe-upkeep-speed=300"]);
        if key == "other" {
            let line = "key history fills the quota and is not being compacted; set --auto-compaction-retention";
            // The second message comes after ten minutes, which is longer than the history that Kubernetes retains.
            member.wait_for_log(line);
            member.wait_for_log(line);
            assert!(has_revision(&member, 2) && !alarmed_members(&member).is_empty());
        } else {
            eventually("writable", || member.put("key", "value").is_ok());
            assert!(!has_revision(&member, 2));
        }
    }
}

#[test]
fn kubernetes_history_within_the_retention_is_not_compacted() {
    for retention in [
        [
            "--auto-compaction-mode=periodic",
            "--auto-compaction-retention=24h",
        ],
        [
            "--auto-compaction-mode=revision",
            "--auto-compaction-retention=1000",
        ],
    ] {
        let flags = [[QUOTA, "--unsafe-upkeep-speed=300"], retention].concat();
        let mut member = MemberProcess::start_in_temp_dir(&flags);
        member.put("compact_rev_key", "0").unwrap();
        fill_quota(&member, |_| "key".into());
        // The second message comes after ten minutes, which is longer than the history that Kubernetes retains.
        for _ in 0..2 {
            member.wait_for_log(
                "key history fills the quota, but is too recent to be compacted automatically",
            );
        }
        assert!(has_revision(&member, 2), "{retention:?}");
    }
}

#[test]
fn a_member_at_its_quota_remembers_revision_ages_across_restarts() {
    let data_dir = tempfile::tempdir().unwrap();
    let ages_file = data_dir.path().join("member/space.ages");
    let mut member = MemberProcess::start_single(
        data_dir.path(),
        &[QUOTA, FAST_MAINTENANCE, "--auto-compaction-at-quota=1m"],
    );
    fill_quota(&member, |_| "key".into());
    eventually("noted", || ages_file.exists());
    member.terminate();
    // No single run lasts as long as the retention period.
    let flags = [QUOTA, FAST_MAINTENANCE, "--auto-compaction-at-quota=3s"];
    let has_compacted = (0..60).any(|_| {
        let mut member = MemberProcess::start_single(data_dir.path(), &flags);
        let started = Instant::now();
        eventually("the probe gives up", || {
            started.elapsed() > Duration::from_millis(700)
        });
        let has_compacted = !has_revision(&member, 2);
        member.terminate();
        has_compacted
    });
    assert!(has_compacted);
    let mut member = MemberProcess::start_single(data_dir.path(), &flags);
    eventually("writable", || member.put("key", "value").is_ok());
    member.terminate();
    let _member_below_quota = MemberProcess::start_single(data_dir.path(), &flags[1..]);
    eventually("the note is gone", || !ages_file.exists());
}

#[test]
fn a_cluster_accepts_several_times_its_quota_without_manual_maintenance() {
    let cluster = Cluster::new(
        3,
        &[
            QUOTA,
            "--unsafe-upkeep-speed=200",
            "--auto-compaction-at-quota=100ms",
        ],
    );
    let members = cluster.start();
    let value = "v".repeat(50_000);
    for count in 0..130 {
        eventually("written", || members[count % 3].put("key", &value).is_ok());
    }
    assert!(!has_revision(&members[0], 2));
}

#[test]
fn a_full_database_alarm_clears_after_a_restart_with_a_larger_quota() {
    let data_dir = tempfile::tempdir().unwrap();
    let mut member =
        MemberProcess::start_single(data_dir.path(), &[QUOTA, FAST_MAINTENANCE, LARGE_REQUESTS]);
    fill_with_reports(&member);
    let marker_file = data_dir.path().join("member/space.full");
    eventually("marked", || marker_file.exists());
    member.terminate();
    let member = MemberProcess::start_single(data_dir.path(), &[FAST_MAINTENANCE]);
    eventually("writable", || member.put("key", "value").is_ok());
    eventually("unmarked", || !marker_file.exists());
}

#[test]
fn an_alarm_from_one_large_put_clears_unless_a_corrupt_alarm_is_active() {
    let mut member = MemberProcess::start_in_temp_dir(&[QUOTA, "--unsafe-upkeep-speed=100"]);
    let large = "v".repeat(1_300_000);
    member.put("key", &large).unwrap();
    eventually("written", || {
        member.call(StatusRequest {}).unwrap().db_size > 1_000_000
    });
    assert_eq!(member.put("key", &large).unwrap_err().message(), NO_SPACE);
    member.wait_for_log("cleared the space alarm");

    let member_id = member
        .call(StatusRequest {})
        .unwrap()
        .header
        .unwrap()
        .member_id;
    for alarm in [AlarmType::Corrupt, AlarmType::Nospace] {
        let activate_request = request::alarm(AlarmAction::Activate, member_id, alarm);
        member.call(activate_request).unwrap();
    }
    member.wait_for_log("not clearing the NOSPACE alarm while a CORRUPT alarm is active");
    assert_eq!(alarmed_members(&member).len(), 2);
}

#[test]
fn a_manually_raised_alarm_stays_unless_its_member_is_removed() {
    let mut member = MemberProcess::start_in_temp_dir(&["--unsafe-upkeep-speed=100"]);
    let learner = request::add_learner(url(Ports::free().peer));
    let add_response = member.call(learner).unwrap();
    let local_id = add_response.header.unwrap().member_id;
    let id = add_response.member.unwrap().id;
    for member_id in [local_id, id] {
        let activate_request = request::alarm(AlarmAction::Activate, member_id, AlarmType::Nospace);
        member.call(activate_request).unwrap();
    }
    // This message comes long after the member would have cleared an alarm that it raised itself.
    member.wait_for_log(
        "another member's NOSPACE alarm is still active; if that member runs upstream etcd, run `etcdctl defrag` on it, then `etcdctl alarm disarm`",
    );
    assert_eq!(alarmed_members(&member).len(), 2);
    member.call(MemberRemoveRequest { id }).unwrap();
    member.wait_for_log("cleared the space alarm of a removed member");
    assert_eq!(alarmed_members(&member), [local_id]);
}

#[test]
fn a_prefix_over_its_quota_rejects_only_new_keys_under_that_prefix() {
    let flags = ["--quota-prefix=/wild/=400kB", "--quota-prefix=/a=b/=1GiB"];
    let member = MemberProcess::start_in_temp_dir(&flags);
    let value = "v".repeat(10_000);
    let keys = (0..100).take_while(|count| member.put(&format!("/wild/{count}"), &value).is_ok());
    assert!((39..=44).contains(&keys.count()));
    // A measurement may miss an in-flight put, so fill the prefix far enough that every measurement finds it full.
    member.put("/wild/0", &value.repeat(5)).unwrap();
    let put = request::put("/wild/new", "");
    let metric = "node_bin_prefix_bytes{prefix=\"/wild/\"}";
    eventually("measured", || member.metric(metric) >= Some(400_000.0));
    let txn = request::txn([put.clone()]);
    assert_eq!(member.call(put.clone()).unwrap_err().message(), NO_SPACE);
    assert_eq!(member.call(txn).unwrap_err().message(), NO_SPACE);
    member.put("/wild/1", &value).unwrap();
    member.put("/a=b/key", &value).unwrap();
    member.put("/wild0", &value).unwrap();
    assert!(alarmed_members(&member).is_empty());
    let metrics = get(member.ports.metrics, "/metrics").1;
    assert!(metrics.contains("node_bin_prefix_refusals_total{prefix=\"/wild/\"} 3"));
    delete(&member, "/wild/1", "/wild/3");
    eventually("free", || member.call(put.clone()).is_ok());
}
