//! Tests of backups to S3-compatible services, simulating the differences that their documentation and their users
//! report.

mod commands;
mod mock_s3;
mod roles;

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
use rand::{Rng, SeedableRng, rngs::SmallRng};
use testkit::request;

use self::mock_s3::{CREDENTIALS, MockResponse, MockS3, Request, Variables, error_response};
use crate::harness::{Member, RULES, export, until};

const IF_NONE_MATCH: &str = "if-none-match";
const CHECKSUM: &str = "x-amz-checksum-sha256";
const ENCRYPTION: &str = "x-amz-server-side-encryption";

fn start(member: &mut Member, service: &Arc<MockS3>, variables: Variables<'_>) {
    member.start_with(
        service.destination(variables).unwrap(),
        &std::env::temp_dir(),
    );
}

/// Uploads a history, asserts that nothing failed, and exports it with the same settings.
async fn round_trip(mut member: Member, service: &Arc<MockS3>, variables: Variables<'_>) {
    // `info` is written every 3 s.
    member.speedup = 20;
    start(&mut member, service, variables);
    member.put("key");
    member.wait_until_covered().await;
    assert_eq!(member.failures("bucket") + member.failures("denied"), 0.0);
    member.stop().await;
    let archive = service.archive(variables);
    let [history] = &archive.histories().unwrap()[..] else {
        panic!("one start makes one history");
    };
    assert_eq!(
        export(&archive, history, Target::End).unwrap(),
        member.current_state()
    );
}

fn small_member() -> Member {
    Member::new(1, RULES, 0)
}

/// Creates a member whose base needs a multipart upload with two parts.
fn large_member() -> Member {
    let mut member = small_member();
    let mut value = vec![0; 8_500_000];
    SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    member.request("", Change::Put(request::put("large", value)));
    member
}

/// Returns whether the last segment upload had the `If-None-Match` header and the checksum header.
fn last_headers(service: &MockS3) -> [bool; 2] {
    let requests = service.requests.lock();
    let last = (requests.iter())
        .rfind(|request| request.method == Method::PUT && request.path.contains("/log/"));
    [IF_NONE_MATCH, CHECKSUM].map(|header| last.unwrap().has_header(header))
}

fn limit_to_one_write_per_second(
    code: &'static str,
) -> impl FnMut(&Request) -> Option<MockResponse> {
    let mut last_writes = HashMap::<String, Instant>::new();
    move |request| {
        if request.method != Method::PUT || !request.query.is_empty() {
            return None;
        }
        let last = last_writes.get(&request.path);
        if last.is_some_and(|last| last.elapsed() < Duration::from_secs(1)) {
            return Some(error_response(429, code));
        }
        last_writes.insert(request.path.clone(), Instant::now());
        None
    }
}

/// Responds like a bucket with object lock, which requires a checksum.
fn require_checksum(request: &Request) -> Option<MockResponse> {
    (request.method == Method::PUT && !request.has_header(CHECKSUM))
        .then(|| error_response(400, "InvalidRequest"))
}

#[tokio::test]
async fn aws_with_object_lock_write_conflicts_and_an_encryption_policy_round_trips() {
    let service = Arc::<MockS3>::default();
    let mut conflicts = 2;
    service.intercept(move |request| {
        let is_create = request.query.contains_key("uploads") || request.has_header(IF_NONE_MATCH);
        let key = request.header(&format!("{ENCRYPTION}-aws-kms-key-id"));
        if is_create && (request.header(ENCRYPTION), key) != ("aws:kms", "alias/etcd") {
            return Some(error_response(403, "AccessDenied"));
        }
        if is_create && request.path.contains("/log/") && conflicts > 0 {
            conflicts -= 1;
            return Some(error_response(409, "ConditionalRequestConflict"));
        }
        require_checksum(request)
    });
    let kms = [
        ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"),
        ("AWS_SSE_KMS_KEY_ID", "alias/etcd"),
    ];
    round_trip(large_member(), &service, &[CREDENTIALS, &kms].concat()).await;
    assert_eq!(last_headers(&service), [true, true]);
}

#[tokio::test]
async fn a_failing_base_upload_does_not_block_the_database_copy_for_the_next_history() {
    let service = Arc::<MockS3>::default();
    let mut member = small_member();
    service.intercept(|request| {
        (request.path.contains("/base/")).then(|| error_response(403, "AccessDenied"))
    });
    member.speedup = 20;
    start(&mut member, &service, CREDENTIALS);
    until("failing", || member.failures("denied") > 0.0).await;
    member.install_snapshot(|member| member.put("in a snapshot"));
    until("copied", || member.copies() >= 2.0).await;
    member.put("during the outage");
    service.intercept(|_| None);
    member.wait_until_covered().await;
    member.stop().await;
    let archive = service.archive(CREDENTIALS);
    let mut histories = archive.histories().unwrap();
    histories.sort_by_key(|history| history.end().index);
    assert_eq!(histories.len(), 2);
    for (history, index) in histories.iter().zip([2, 3]) {
        let exported = export(&archive, history, Target::Before(index + 1));
        assert_eq!(exported.unwrap(), member.state_after(index));
    }
}

#[tokio::test]
async fn a_deferred_first_base_is_stored_even_if_no_later_base_can_be_taken() {
    let service = Arc::<MockS3>::default();
    let mut member = small_member();
    service.intercept(|request| {
        (request.path.contains("/base/")).then(|| error_response(403, "AccessDenied"))
    });
    member.speedup = 20;
    start(&mut member, &service, CREDENTIALS);
    until("failing", || member.failures("denied") > 0.0).await;
    let alarm = AlarmRequest {
        action: AlarmAction::Activate as i32,
        member_id: 1,
        alarm: AlarmType::Corrupt as i32,
    };
    member.install_snapshot(|member| {
        member.request("", Change::Alarm(alarm));
    });
    until("waiting", || member.failures("database") > 0.0).await;
    service.intercept(|_| None);
    until("stored", || has_base(&service)).await;
    member.stop().await;
}

fn has_base(service: &Arc<MockS3>) -> bool {
    let histories = service.archive(CREDENTIALS).histories().unwrap();
    histories.iter().any(|history| !history.bases.is_empty())
}

#[tokio::test]
async fn gcs_or_ceph_ignoring_if_none_match_with_a_rate_limit_round_trips() {
    let service = Arc::<MockS3>::default();
    let mut limit = limit_to_one_write_per_second("SlowDown");
    service.intercept(move |request| {
        request.headers.remove(IF_NONE_MATCH);
        limit(request)
    });
    round_trip(small_member(), &service, CREDENTIALS).await;
}

#[tokio::test]
async fn r2_with_a_rate_limit_and_rejected_part_checksums_round_trips() {
    let service = Arc::<MockS3>::default();
    let mut limit = limit_to_one_write_per_second("TooManyRequests");
    service.intercept(move |request| {
        if request.query.contains_key("partNumber") {
            request
                .has_header(CHECKSUM)
                .then(|| error_response(501, "NotImplemented"))
        } else {
            limit(request)
        }
    });
    round_trip(large_member(), &service, CREDENTIALS).await;
    assert!(last_headers(&service)[0]);
}

#[tokio::test]
async fn b2_rejects_if_none_match_and_either_requires_or_rejects_the_checksum() {
    for has_lock in [true, false] {
        let service = Arc::<MockS3>::default();
        service.intercept(move |request| {
            if request.has_header(IF_NONE_MATCH) {
                Some(error_response(501, "NotImplemented"))
            } else if has_lock {
                require_checksum(request)
            } else {
                request
                    .has_header(CHECKSUM)
                    .then(|| error_response(400, "InvalidArgument"))
            }
        });
        round_trip(small_member(), &service, CREDENTIALS).await;
        assert_eq!(last_headers(&service), [false, has_lock]);
    }
}

#[tokio::test]
async fn a_transient_error_does_not_disable_an_optional_header() {
    let service = Arc::<MockS3>::default();
    let mut member = small_member();
    let mut errors = vec![
        (400, "RequestTimeout"),
        (400, "ExpiredToken"),
        (500, "InternalError"),
    ];
    errors.extend([(501, "NotImplemented"); 4]);
    service.intercept(move |_| {
        errors
            .pop()
            .map(|(status, code)| error_response(status, code))
    });
    start(&mut member, &service, CREDENTIALS);
    member.put("key");
    member.wait_until_covered().await;
    assert_eq!(last_headers(&service), [true, true]);
    assert_eq!(member.failures("bucket"), 3.0);
    assert_eq!(member.failures("denied"), 1.0, "the expired token");
}

#[tokio::test]
async fn foreign_objects_with_unusual_names_are_skipped() {
    let service = Arc::<MockS3>::default();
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
    round_trip(small_member(), &service, CREDENTIALS).await;
}

#[tokio::test]
async fn a_bucket_named_in_the_hostname_is_read_with_the_settings_that_wrote_it() {
    for (has_virtual_hosts, host, setting, root) in [
        (true, "backups.s3.test", "true", "etcd/"),
        (true, "s3.test", "true", "etcd/"),
        (true, "backups.s3.test", "", "backups/etcd/"),
        (false, "backups.s3.test", "", "etcd/"),
        (false, "backups.s3.test", "false", "etcd/"),
    ] {
        let service = MockS3::with_virtual_hosts(has_virtual_hosts);
        let endpoint = format!("http://{host}");
        let style = [
            ("AWS_ENDPOINT_URL", &endpoint[..]),
            ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", setting),
        ];
        round_trip(small_member(), &service, &[CREDENTIALS, &style].concat()).await;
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
                .dialed_addresses
                .lock()
                .iter()
                .all(|address| address == "backups.s3.test:80")
        );
    }
}

#[tokio::test]
async fn a_missing_credentials_file_is_reported_until_it_appears() {
    let dir = tempfile::tempdir().unwrap();
    let service = Arc::<MockS3>::default();
    let mut member = small_member();
    let file = dir.path().join("late").display().to_string();
    start(
        &mut member,
        &service,
        &[("AWS_SHARED_CREDENTIALS_FILE", &file)],
    );
    until("reported", || member.failures("denied") > 0.0).await;
    assert!(service.dialed_addresses.lock().is_empty());
    std::fs::write(
        &file,
        "[default]\naws_access_key_id=a\naws_secret_access_key=b\n",
    )
    .unwrap();
    member.wait_until_covered().await;
}
