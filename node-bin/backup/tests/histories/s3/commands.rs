//! Tests of the backup commands on a bucket that has high latency, fails, or is being pruned.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use http::Method;
use node_backup::{Archive, History, Target};

use super::{
    mock_s3::{CREDENTIALS, MockS3, error_response},
    small_member, start,
};
use crate::harness::{Member, export, until};

/// Uploads a history with a base, 40 segments, a second base, and one more segment.
async fn upload_history() -> (Arc<MockS3>, Member, Archive, History) {
    let service = Arc::<MockS3>::default();
    let mut member = small_member();
    // Keeps the base from getting old enough to trigger another one.
    member.speedup = 300;
    start(&mut member, &service, CREDENTIALS);
    for _ in 0..40 {
        member.put("key");
        member.wait_until_covered().await;
    }
    member.apply_padding(member.store.reader().size() as usize + 1);
    let bases = || {
        (service
            .objects
            .lock()
            .keys()
            .filter(|name| name.contains("/base/")))
        .count()
    };
    until("a base", || bases() > 1).await;
    member.put("last");
    member.stop().await;
    let archive = service.archive(CREDENTIALS);
    let history = archive.histories().unwrap().remove(0);
    (service, member, archive, history)
}

fn logged_indexes(archive: &Archive, history: &History) -> Vec<u64> {
    let mut indexes = Vec::new();
    let read = archive.log(history, 0, &mut |record| {
        indexes.push(record.entry.index);
        ControlFlow::Continue(())
    });
    read.map(|()| indexes).unwrap()
}

#[tokio::test]
async fn sixteen_segments_are_read_or_deleted_at_a_time() {
    let (service, member, archive, history) = upload_history().await;
    let removal = archive.plan_removals(u64::MAX).unwrap().remove(0);
    service.required_in_flight.store(16, SeqCst);
    let commands: [&dyn Fn(); 4] = [
        &|| {
            assert_eq!(
                export(&archive, &history, Target::Before(40)).unwrap(),
                member.state_after(39)
            )
        },
        &|| {
            assert_eq!(
                logged_indexes(&archive, &history),
                Vec::from_iter(3..=member.current_state().0)
            )
        },
        &|| drop(archive.verify(&history).unwrap()),
        &|| archive.remove(&removal).unwrap(),
    ];
    for command in commands {
        service.max_in_flight.store(0, SeqCst);
        command();
        assert_eq!(service.max_in_flight.load(SeqCst), 16);
    }
}

#[tokio::test]
async fn bucket_errors_are_retried_and_never_suggest_exporting_an_older_state() {
    let (service, member, mut archive, history) = upload_history().await;
    let middle_segment_path = format!("/log/{:020}", history.segments[20].0.first);
    let mut errors = vec![
        (400, "ExpiredToken"),
        (403, "InvalidAccessKeyId"),
        (404, ""),
    ];
    errors.extend([(503, "SlowDown"); 5]);
    let failing_path = middle_segment_path.clone();
    service.intercept(move |request| {
        let error = errors.pop_if(|_| request.path.contains(&failing_path));
        error.map(|(status, code)| error_response(status, code))
    });
    let export_before_base = |archive: &Archive| export(archive, &history, Target::Before(40));
    assert_eq!(
        export_before_base(&archive).unwrap(),
        member.state_after(39)
    );

    archive.retry_deadline = Duration::from_millis(10);
    service.intercept(move |request| {
        (request.path.contains(&middle_segment_path)).then(|| error_response(500, "InternalError"))
    });
    let error = export_before_base(&archive).unwrap_err().to_string();
    assert!(error.ends_with("returned 500 InternalError: no"), "{error}");
}

#[test]
fn configuration_errors_are_not_retried() {
    for (status, code) in [
        (404, "NoSuchBucket"),
        (403, "AccessDenied"),
        (400, "AuthorizationHeaderMalformed"),
        (301, ""),
    ] {
        let service = Arc::<MockS3>::default();
        service.intercept(move |_| Some(error_response(status, code)));
        let error = service
            .archive(CREDENTIALS)
            .histories()
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains(code), "{error}");
        assert_eq!(service.requests.lock().len(), 1, "{error}");
    }
}

#[tokio::test]
async fn commands_tolerate_a_concurrent_prune_at_any_stage() {
    let (service, member, archive, history) = upload_history().await;
    let all_objects = service.objects.lock().clone();
    let anchor = history.bases[1].0.index;
    let planned_removals = archive.plan_removals(u64::MAX).unwrap();
    for deleted_objects in [1, 2, 20, planned_removals[0].objects.len()] {
        *service.objects.lock() = all_objects.clone();
        let mut removal = archive.plan_removals(u64::MAX).unwrap().remove(0);
        removal.objects.truncate(deleted_objects);
        archive.remove(&removal).unwrap();
        // `history` is the stale listing from before the deletion.
        assert_eq!(archive.verify(&history).unwrap().bases, 1);
        let indexes = logged_indexes(&archive, &history);
        assert!(indexes.is_sorted_by(|a, b| a < b));
        assert!(indexes.ends_with(&Vec::from_iter(anchor + 1..=member.current_state().0)));
        let error = export(&archive, &history, Target::Before(40))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("from --before {}", anchor + 1)),
            "{error}"
        );
    }
    // A 404 means that an object is gone only if it comes from the storage service itself.
    service.intercept(|_| Some(error_response(404, "")));
    service
        .archive(CREDENTIALS)
        .remove(&planned_removals[0])
        .unwrap_err();
    // GCS responds like this if another `prune` has already deleted the object.
    service.intercept(|request| {
        (request.method == Method::DELETE).then(|| error_response(404, "NoSuchKey"))
    });
    archive.remove(&planned_removals[0]).unwrap();
}
