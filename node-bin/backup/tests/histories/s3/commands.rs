//! The commands on a bucket that is far away, fails, or is being pruned.

use std::{
    ops::ControlFlow,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use http::Method;
use node_backup::{Archive, History, Target};

use super::{
    small,
    stand_in::{KEYS, StandIn, refusal},
    start,
};
use crate::rig::{Member, export, until};

/// A history with a base, 40 segments, a second base, and one more segment.
async fn sent() -> (Arc<StandIn>, Member, Archive, History) {
    let service = Arc::<StandIn>::default();
    let mut member = small();
    // No base comes by age.
    member.speed = 300;
    start(&mut member, &service, KEYS);
    for _ in 0..40 {
        member.put("key");
        member.covered().await;
    }
    member.waste(member.store.reader().size() as usize + 1);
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
    let archive = service.archive(KEYS);
    let history = archive.histories().unwrap().remove(0);
    (service, member, archive, history)
}

fn logged(archive: &Archive, history: &History) -> Vec<u64> {
    let mut indexes = Vec::new();
    let read = archive.log(history, 0, &mut |record| {
        indexes.push(record.entry.index);
        ControlFlow::Continue(())
    });
    read.map(|()| indexes).unwrap()
}

#[tokio::test]
async fn sixteen_segments_are_read_or_deleted_at_a_time() {
    let (service, member, archive, history) = sent().await;
    let removal = archive.plan_removals(u64::MAX).unwrap().remove(0);
    service.awaited.store(16, SeqCst);
    let commands: [&dyn Fn(); 4] = [
        &|| {
            assert_eq!(
                export(&archive, &history, Target::Before(40)).unwrap(),
                member.after(39)
            )
        },
        &|| {
            assert_eq!(
                logged(&archive, &history),
                Vec::from_iter(3..=member.now().0)
            )
        },
        &|| drop(archive.verify(&history).unwrap()),
        &|| archive.remove(&removal).unwrap(),
    ];
    for command in commands {
        service.most_in_flight.store(0, SeqCst);
        command();
        assert_eq!(service.most_in_flight.load(SeqCst), 16);
    }
}

#[tokio::test]
async fn errors_are_outlasted_and_never_lead_to_the_advice_of_an_older_state() {
    let (service, member, mut archive, history) = sent().await;
    let middle = format!("/log/{:020}", history.segments[20].0.first);
    let mut errors = vec![
        (400, "ExpiredToken"),
        (403, "InvalidAccessKeyId"),
        (404, ""),
    ];
    errors.extend([(503, "SlowDown"); 5]);
    let own = middle.clone();
    service.behave(move |request| {
        let error = errors.pop_if(|_| request.path.contains(&own));
        error.map(|(status, code)| refusal(status, code))
    });
    let before_the_base = |archive: &Archive| export(archive, &history, Target::Before(40));
    assert_eq!(before_the_base(&archive).unwrap(), member.after(39));

    archive.retry_deadline = Duration::from_millis(10);
    service.behave(move |request| {
        (request.path.contains(&middle)).then(|| refusal(500, "InternalError"))
    });
    let error = before_the_base(&archive).unwrap_err().to_string();
    assert!(error.ends_with("returned 500 InternalError: no"), "{error}");
}

#[test]
fn wrong_settings_are_not_tried_again() {
    for (status, code) in [
        (404, "NoSuchBucket"),
        (403, "AccessDenied"),
        (400, "AuthorizationHeaderMalformed"),
        (301, ""),
    ] {
        let service = Arc::<StandIn>::default();
        service.behave(move |_| Some(refusal(status, code)));
        let error = service.archive(KEYS).histories().err().unwrap().to_string();
        assert!(error.contains(code), "{error}");
        assert_eq!(service.requests.lock().len(), 1, "{error}");
    }
}

#[tokio::test]
async fn commands_outlast_a_prune_that_has_got_anywhere() {
    let (service, member, archive, history) = sent().await;
    let whole = service.objects.lock().clone();
    let anchor = history.bases[1].0.index;
    let planned = archive.plan_removals(u64::MAX).unwrap();
    for deleted in [1, 2, 20, planned[0].objects.len()] {
        *service.objects.lock() = whole.clone();
        let mut removal = archive.plan_removals(u64::MAX).unwrap().remove(0);
        removal.objects.truncate(deleted);
        archive.remove(&removal).unwrap();
        // `history` is the listing from before.
        assert_eq!(archive.verify(&history).unwrap().bases, 1);
        let indexes = logged(&archive, &history);
        assert!(indexes.is_sorted_by(|a, b| a < b));
        assert!(indexes.ends_with(&Vec::from_iter(anchor + 1..=member.now().0)));
        let pruned = export(&archive, &history, Target::Before(40))
            .unwrap_err()
            .to_string();
        assert!(
            pruned.contains(&format!("from --before {}", anchor + 1)),
            "{pruned}"
        );
    }
    // Only the service itself can say that an object is gone.
    service.behave(|_| Some(refusal(404, "")));
    service.archive(KEYS).remove(&planned[0]).unwrap_err();
    // GCS answers so if another `prune` was faster.
    service.behave(|request| (request.method == Method::DELETE).then(|| refusal(404, "NoSuchKey")));
    archive.remove(&planned[0]).unwrap();
}
