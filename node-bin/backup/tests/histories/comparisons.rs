//! Histories of one cluster are compared with each other, and a mismatch stops `prune`.

use std::{assert_matches, fs};

use kvstore::{Request, pb::etcdserverpb::AuthUserAddRequest};
use node_backup::{BackupError, ComparisonResult, Name, Target};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::request;
use transport_core::raftpb::EntryType;

use crate::{
    harness::{Member, RULES, TestBucket, collect_warnings, export},
    replay::apply_random_entry,
};

/// A cutoff that is after every history.
const FUTURE_CUTOFF: u64 = u64::MAX;

fn set_balance(member: &mut Member, value: &'static str) {
    member.request("", Request::Put(request::put("balance", value)));
}

/// Creates a member whose entry 3 sets this value.
fn member_with(id: u64, value: &'static str) -> Member {
    let mut member = Member::new(id, RULES, 0);
    set_balance(&mut member, value);
    member
}

fn compact(member: &mut Member) {
    let revision = member.store.reader().revision();
    member.request("", Request::Compaction(request::compaction(revision)));
}

fn comparison_results(bucket: &TestBucket) -> Vec<ComparisonResult> {
    let comparisons = bucket.archive().compare_histories(None).unwrap();
    comparisons
        .into_iter()
        .map(|comparison| comparison.result)
        .collect()
}

/// Asserts that the only comparison finds a mismatch at this entry, whichever history is selected.
fn assert_mismatch(bucket: &TestBucket, entry: u64) {
    let archive = bucket.archive();
    let with_base = archive
        .histories()
        .unwrap()
        .into_iter()
        .filter(|history| !history.bases.is_empty());
    for only_history in with_base.map(|history| Some(history.id)).chain([None]) {
        let comparisons = archive.compare_histories(only_history).unwrap();
        assert_eq!(comparisons.len(), 1, "{comparisons:?}");
        assert_matches!(
            comparisons[0].result, ComparisonResult::Mismatch(BackupError::Mismatch { index, .. }) if index == entry
        );
    }
}

fn assert_prune_stops(bucket: &TestBucket) {
    let plan_result = bucket.archive().plan_removals(FUTURE_CUTOFF);
    assert!(matches!(plan_result, Err(BackupError::Mismatch { .. })));
}

/// Asserts that `prune` would delete an entire history, and returns its warnings.
fn prune_warnings(bucket: &TestBucket) -> String {
    let mut archive = bucket.archive();
    let warnings = collect_warnings(&mut archive);
    let removals = archive.plan_removals(FUTURE_CUTOFF).unwrap();
    assert!(removals.iter().any(|removal| removal.is_entire_history));
    warnings.take()
}

/// Uploads a history that ends with entry 4, and returns the same member after a restart, with `value` on its disk.
async fn restarted_with(bucket: &TestBucket, value: &'static str) -> Member {
    member_with(1, "1000").send_history(bucket, 1).await;
    let mut member = member_with(1, value);
    member.put("k0");
    member
}

#[tokio::test]
async fn a_first_base_is_compared_with_the_final_state_of_the_previous_history() {
    let bucket = TestBucket::new(true);
    restarted_with(&bucket, "1000")
        .await
        .send_history(&bucket, 1)
        .await;
    assert_matches!(&comparison_results(&bucket)[..], [ComparisonResult::SameState(indexes)] if *indexes == [4]);
    assert_eq!(prune_warnings(&bucket), "");

    let bucket = TestBucket::new(true);
    restarted_with(&bucket, "9000")
        .await
        .send_history(&bucket, 1)
        .await;
    assert_mismatch(&bucket, 4);
    assert_prune_stops(&bucket);
}

#[tokio::test]
async fn segments_without_a_base_connect_two_histories() {
    for value in ["1000", "9000"] {
        let bucket = TestBucket::new(false);
        let mut member = restarted_with(&bucket, value).await;
        member.start(&bucket);
        // Because of the compaction, the two histories cannot be compared without these entries.
        compact(&mut member);
        member.wait_until_covered().await;
        member.stop().await;
        let middle_history = bucket.newest_history();
        for (base, _) in &middle_history.bases {
            fs::remove_file(bucket.path(Name::Base(middle_history.id, *base))).unwrap();
        }
        member.send_history(&bucket, 1).await;
        if value == "1000" {
            assert_matches!(
                &comparison_results(&bucket)[..], [ComparisonResult::SameState(indexes)] if *indexes == [5]
            );
        } else {
            assert_mismatch(&bucket, 5);
            assert_prune_stops(&bucket);
        }
    }
}

#[tokio::test]
async fn keys_are_compared_across_missing_entries_and_a_compaction() {
    for (value, is_compacted) in [
        ("1000", false),
        ("9000", false),
        ("1000", true),
        ("9000", true),
    ] {
        let bucket = TestBucket::new(false);
        let mut member = restarted_with(&bucket, value).await;
        member.put("never sent");
        if is_compacted {
            compact(&mut member);
        }
        member.send_history(&bucket, 1).await;
        if value == "1000" && is_compacted {
            assert_matches!(
                comparison_results(&bucket)[..],
                [ComparisonResult::SameUnchangedKeys(2)]
            );
            assert!(prune_warnings(&bucket).contains("only 2 unchanged keys"));
        } else if value == "1000" {
            assert_matches!(
                comparison_results(&bucket)[..],
                [ComparisonResult::SameKeys(3)]
            );
            assert!(prune_warnings(&bucket).contains("only the keys"));
        } else {
            assert_mismatch(&bucket, 4);
            assert_prune_stops(&bucket);
        }
    }
}

#[tokio::test]
async fn prune_keeps_the_final_state_of_a_history_not_verifiable_against_the_next() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.send_history(&bucket, 1).await;
    member.start(&bucket);
    member.wait_until_covered().await;
    member.force_next_base(&bucket).await;
    member.put("k0");
    member.stop().await;
    let uncompared = bucket.newest_history().id;
    let state = member.current_state();
    // No key survives the gap unchanged.
    member.put("k0");
    compact(&mut member);
    for _ in 0..2 {
        member.send_history(&bucket, 1).await;
    }
    let warnings = prune_warnings(&bucket);
    assert!(
        warnings.contains(&format!("keeping the final state of history {uncompared}")),
        "{warnings}"
    );
    assert!(
        warnings.ends_with(&format!("/{uncompared}/ manually")),
        "{warnings}"
    );
    let archive = bucket.archive();
    for _ in 0..2 {
        for removal in archive.plan_removals(FUTURE_CUTOFF).unwrap() {
            archive.remove(&removal).unwrap();
        }
        assert_eq!(archive.histories().unwrap().len(), 2);
        let retained = archive.history(uncompared).unwrap();
        assert_eq!(retained.bases.len(), 1);
        assert_eq!(export(&archive, &retained, Target::End).unwrap(), state);
    }
}

#[tokio::test]
async fn histories_of_two_members_are_compared_at_the_start_and_end_of_their_overlap() {
    for (first, last, mismatch_index) in
        [("a", "b", None), ("x", "b", Some(3)), ("a", "x", Some(5))]
    {
        let bucket = TestBucket::new(false);
        for (id, first, last) in [(1, "a", "b"), (2, first, last)] {
            let mut member = member_with(id, first);
            member.start(&bucket);
            set_balance(&mut member, last);
            // This erases the first value.
            compact(&mut member);
            member.wait_until_covered().await;
            member.stop().await;
        }
        match mismatch_index {
            Some(entry) => assert_mismatch(&bucket, entry),
            None => assert!(
                matches!(&comparison_results(&bucket)[..], [ComparisonResult::SameState(indexes)] if *indexes == [3, 5])
            ),
        }
    }
}

#[tokio::test]
async fn only_different_members_may_have_different_password_hashes() {
    for second_id in [1, 2] {
        let bucket = TestBucket::new(false);
        for (id, hash) in [(1, "c2FsdCAx"), (second_id, "c2FsdCAy")] {
            let mut member = Member::new(id, RULES, 0);
            let user = AuthUserAddRequest {
                name: "ann".to_owned().into(),
                hashed_password: hash.to_owned().into(),
                ..Default::default()
            };
            member.request("", Request::AuthUserAdd(user));
            member.send_history(&bucket, 0).await;
        }
        if second_id == 1 {
            assert_mismatch(&bucket, 3);
        } else {
            assert_matches!(
                comparison_results(&bucket)[..],
                [ComparisonResult::SameState(_)]
            );
        }
    }
}

#[tokio::test]
async fn a_corrupt_history_does_not_hide_a_mismatch_between_two_others() {
    let bucket = TestBucket::new(false);
    Member::new(2, RULES, 0).send_history(&bucket, 5).await;
    let corrupt = bucket.newest_history();
    for (base, _) in &corrupt.bases {
        fs::write(bucket.path(Name::Base(corrupt.id, *base)), "damaged").unwrap();
    }
    restarted_with(&bucket, "9000")
        .await
        .send_history(&bucket, 1)
        .await;
    let results = comparison_results(&bucket);
    assert_matches!(
        results[..],
        [
            ComparisonResult::Unknown(_),
            ComparisonResult::Unknown(_),
            ComparisonResult::Mismatch(_)
        ]
    );
}

#[tokio::test]
async fn a_good_base_is_retained_if_the_next_history_inherits_corruption() {
    let bucket = TestBucket::new(false);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    let put =
        |value: &'static str| Request::Put(request::put("k", value)).encode(&Default::default());
    member.apply_and_log(EntryType::Normal, put("wrong"), put("right"));
    member.force_next_base(&bucket).await;
    member.stop().await;
    member.send_history(&bucket, 1).await;
    let plan_result = bucket.archive().plan_removals(FUTURE_CUTOFF);
    assert!(matches!(plan_result, Err(BackupError::BaseMismatch { .. })));
}

#[tokio::test]
async fn histories_of_a_healthy_member_never_mismatch() {
    let mut state_matches = 0;
    let mut key_matches = 0;
    for seed in 0..4 {
        let bucket = TestBucket::new(false);
        let mut random = SmallRng::seed_from_u64(seed);
        let mut member = Member::new(1, RULES, 0);
        for _ in 0..6 {
            member.start(&bucket);
            (0..40).for_each(|_| apply_random_entry(&mut member, &mut random));
            member.wait_until_covered().await;
            member.stop().await;
            // A kill loses the last entries.
            let lost_entries = random.random_range(0..3) * 4;
            (0..lost_entries).for_each(|_| apply_random_entry(&mut member, &mut random));
        }
        for result in comparison_results(&bucket) {
            match result {
                ComparisonResult::SameState(_) => state_matches += 1,
                ComparisonResult::SameKeys(_) | ComparisonResult::SameUnchangedKeys(_) => {
                    key_matches += 1
                }
                ComparisonResult::Unknown(reason) => {
                    assert!(reason.contains("compacted"), "{reason}")
                }
                ComparisonResult::Mismatch(error) => panic!("seed {seed}: {error}"),
            }
        }
    }
    assert!(
        state_matches > 0 && key_matches > 0,
        "{state_matches}, {key_matches}"
    );
}
