//! The backup in services that differ as their documentation and their users say.

mod commands;
mod roles;
mod stand_in;

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::Method;
use kvstore::{
    Request as Change,
    pb::etcdserverpb::{AlarmRequest, AlarmType, alarm_request::AlarmAction},
};
use node_backup::Target;
use rand::{RngCore, SeedableRng, rngs::SmallRng};
use testkit::request;

use self::stand_in::{Answer, KEYS, Request, StandIn, Variables, refusal};
use crate::rig::{Member, RULES, export, until};

const CONDITION: &str = "if-none-match";
const CHECKSUM: &str = "x-amz-checksum-sha256";
const ENCRYPTION: &str = "x-amz-server-side-encryption";

fn start(member: &mut Member, service: &Arc<StandIn>, variables: Variables<'_>) {
    member.start_with(
        service.destination(variables).unwrap(),
        &std::env::temp_dir(),
    );
}

/// Sends a history without a failure, and exports it with the same settings.
async fn round_trip(mut member: Member, service: &Arc<StandIn>, variables: Variables<'_>) {
    // `info` is written every 3 s.
    member.speed = 20;
    start(&mut member, service, variables);
    member.put("key");
    member.covered().await;
    assert_eq!(member.failures("bucket") + member.failures("denied"), 0.0);
    member.stop().await;
    let archive = service.archive(variables);
    let [history] = &archive.histories().unwrap()[..] else {
        panic!("one start makes one history");
    };
    assert_eq!(
        export(&archive, history, Target::End).unwrap(),
        member.now()
    );
}

fn small() -> Member {
    Member::new(1, RULES, 0)
}

/// Its base has two parts.
fn large() -> Member {
    let mut member = small();
    let mut value = vec![0; 8_500_000];
    SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    member.request("", Change::Put(request::put("large", value)));
    member
}

/// The headers of the last upload of a segment.
fn last_headers(service: &StandIn) -> [bool; 2] {
    let requests = service.requests.lock();
    let last =
        (requests.iter()).rfind(|own| own.method == Method::PUT && own.path.contains("/log/"));
    [CONDITION, CHECKSUM].map(|header| last.unwrap().has(header))
}

fn one_write_a_second(code: &'static str) -> impl FnMut(&Request) -> Option<Answer> {
    let mut written = HashMap::<String, Instant>::new();
    move |request| {
        if request.method != Method::PUT || !request.query.is_empty() {
            return None;
        }
        let last = written.get(&request.path);
        if last.is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
            return Some(refusal(429, code));
        }
        written.insert(request.path.clone(), Instant::now());
        None
    }
}

/// The answer of a bucket with object lock.
fn needs_checksum(request: &Request) -> Option<Answer> {
    (request.method == Method::PUT && !request.has(CHECKSUM))
        .then(|| refusal(400, "InvalidRequest"))
}

#[tokio::test]
async fn aws_has_object_lock_conflicts_and_a_policy_for_encryption() {
    let service = Arc::<StandIn>::default();
    let mut conflicts = 2;
    service.behave(move |request| {
        let creates = request.query.contains_key("uploads") || request.has(CONDITION);
        let key = request.header(&format!("{ENCRYPTION}-aws-kms-key-id"));
        if creates && (request.header(ENCRYPTION), key) != ("aws:kms", "alias/etcd") {
            return Some(refusal(403, "AccessDenied"));
        }
        if creates && request.path.contains("/log/") && conflicts > 0 {
            conflicts -= 1;
            return Some(refusal(409, "ConditionalRequestConflict"));
        }
        needs_checksum(request)
    });
    let kms = [
        ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"),
        ("AWS_SSE_KMS_KEY_ID", "alias/etcd"),
    ];
    round_trip(large(), &service, &[KEYS, &kms].concat()).await;
    assert_eq!(last_headers(&service), [true, true]);
}

#[tokio::test]
async fn a_failing_first_base_does_not_hold_up_the_copy_for_the_next_history() {
    let service = Arc::<StandIn>::default();
    let mut member = small();
    service
        .behave(|request| (request.path.contains("/base/")).then(|| refusal(403, "AccessDenied")));
    member.speed = 20;
    start(&mut member, &service, KEYS);
    until("failing", || member.failures("denied") > 0.0).await;
    member.install(|member| member.put("in a snapshot"));
    until("copied", || member.copies() >= 2.0).await;
    member.put("during the outage");
    service.behave(|_| None);
    member.covered().await;
    member.stop().await;
    let archive = service.archive(KEYS);
    let mut histories = archive.histories().unwrap();
    histories.sort_by_key(|history| history.end().index);
    assert_eq!(histories.len(), 2);
    for (history, index) in histories.iter().zip([2, 3]) {
        let exported = export(&archive, history, Target::Before(index + 1));
        assert_eq!(exported.unwrap(), member.after(index));
    }
}

#[tokio::test]
async fn a_first_base_that_was_set_aside_is_stored_even_if_no_later_base_can_be_taken() {
    let service = Arc::<StandIn>::default();
    let mut member = small();
    service
        .behave(|request| (request.path.contains("/base/")).then(|| refusal(403, "AccessDenied")));
    member.speed = 20;
    start(&mut member, &service, KEYS);
    until("failing", || member.failures("denied") > 0.0).await;
    let alarm = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: 1,
        alarm: AlarmType::Corrupt as i32,
    };
    member.install(|member| {
        member.request("", Change::Alarm(alarm));
    });
    until("waiting", || member.failures("database") > 0.0).await;
    service.behave(|_| None);
    until("stored", || has_base(&service)).await;
    member.stop().await;
}

fn has_base(service: &Arc<StandIn>) -> bool {
    let histories = service.archive(KEYS).histories().unwrap();
    histories.iter().any(|history| !history.bases.is_empty())
}

#[tokio::test]
async fn gcs_and_some_versions_of_ceph_ignore_the_condition_and_gcs_limits_the_rate() {
    let service = Arc::<StandIn>::default();
    let mut limit = one_write_a_second("SlowDown");
    service.behave(move |request| {
        request.headers.remove(CONDITION);
        limit(request)
    });
    round_trip(small(), &service, KEYS).await;
}

#[tokio::test]
async fn r2_limits_the_rate_and_refuses_the_checksum_of_a_part() {
    let service = Arc::<StandIn>::default();
    let mut limit = one_write_a_second("TooManyRequests");
    service.behave(
        move |request| match request.query.contains_key("partNumber") {
            true => request
                .has(CHECKSUM)
                .then(|| refusal(501, "NotImplemented")),
            false => limit(request),
        },
    );
    round_trip(large(), &service, KEYS).await;
    assert!(last_headers(&service)[0]);
}

#[tokio::test]
async fn b2_refuses_the_condition_and_either_needs_the_checksum_or_refuses_it() {
    for has_lock in [true, false] {
        let service = Arc::<StandIn>::default();
        service.behave(move |request| match has_lock {
            _ if request.has(CONDITION) => Some(refusal(501, "NotImplemented")),
            true => needs_checksum(request),
            false => request
                .has(CHECKSUM)
                .then(|| refusal(400, "InvalidArgument")),
        });
        round_trip(small(), &service, KEYS).await;
        assert_eq!(last_headers(&service), [false, has_lock]);
    }
}

#[tokio::test]
async fn an_error_that_passes_takes_no_header_away() {
    let service = Arc::<StandIn>::default();
    let mut member = small();
    let mut errors = vec![
        (400, "RequestTimeout"),
        (400, "ExpiredToken"),
        (500, "InternalError"),
    ];
    errors.extend([(501, "NotImplemented"); 4]);
    service.behave(move |_| errors.pop().map(|(status, code)| refusal(status, code)));
    start(&mut member, &service, KEYS);
    member.put("key");
    member.covered().await;
    assert_eq!(last_headers(&service), [true, true]);
    assert_eq!(member.failures("bucket"), 3.0);
    assert_eq!(member.failures("denied"), 1.0, "the expired token");
}

#[tokio::test]
async fn foreign_objects_with_unusual_names_are_skipped() {
    let service = Arc::<StandIn>::default();
    for name in [
        "",
        "/dump.db",
        "./dump.db",
        "a/../b",
        "a\tb",
        "a&#13;b",
        "00000000000000ab/info/",
    ] {
        service
            .objects
            .lock()
            .insert(format!("etcd/{name}"), "foreign".into());
    }
    round_trip(small(), &service, KEYS).await;
}

#[tokio::test]
async fn a_bucket_in_the_name_of_the_host_is_read_with_the_settings_that_wrote_it() {
    for (has_virtual_hosts, host, setting, root) in [
        (true, "backups.s3.test", "true", "etcd/"),
        (true, "s3.test", "true", "etcd/"),
        (true, "backups.s3.test", "", "backups/etcd/"),
        (false, "backups.s3.test", "", "etcd/"),
        (false, "backups.s3.test", "false", "etcd/"),
    ] {
        let service = StandIn::with_virtual_hosts(has_virtual_hosts);
        let endpoint = format!("http://{host}");
        let style = [
            ("AWS_ENDPOINT_URL", &endpoint[..]),
            ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", setting),
        ];
        round_trip(small(), &service, &[KEYS, &style].concat()).await;
        assert!(
            service
                .objects
                .lock()
                .keys()
                .all(|name| name.starts_with(root)),
            "{style:?}"
        );
        assert!(
            service
                .dialled
                .lock()
                .iter()
                .all(|own| own == "backups.s3.test:80")
        );
    }
}

#[tokio::test]
async fn a_missing_file_of_keys_is_reported_until_it_comes() {
    let dir = tempfile::tempdir().unwrap();
    let service = Arc::<StandIn>::default();
    let mut member = small();
    let file = dir.path().join("late").display().to_string();
    start(
        &mut member,
        &service,
        &[("AWS_SHARED_CREDENTIALS_FILE", &file)],
    );
    until("reported", || member.failures("denied") > 0.0).await;
    assert!(service.dialled.lock().is_empty());
    std::fs::write(
        &file,
        "[default]\naws_access_key_id=a\naws_secret_access_key=b\n",
    )
    .unwrap();
    member.covered().await;
}
