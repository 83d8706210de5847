//! Tests of backups to an S3 bucket, with the minimal permissions that the manual lists.

use std::{fs, path::Path};

use kvstore::pb::etcdserverpb::TxnRequest;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use rustix::process::Signal;
use testkit::request;

use super::{
    Backup, COVERED_METRIC, failure_count, key_count, minio::Minio, now, wait_until_backed_up,
};
use crate::member::{MemberProcess, eventually, get};

fn backup_in(minio: &Minio, credentials: &Path) -> Backup {
    let mut backup = Backup::in_temp_dir();
    backup.url = "s3://backups/some path/etcd/".into();
    backup.variables = vec![
        ("AWS_ENDPOINT_URL", minio.endpoint.clone()),
        (
            "AWS_SHARED_CREDENTIALS_FILE",
            credentials.display().to_string(),
        ),
    ];
    backup
}

/// Puts `value`. The log entry also contains `padding`, which does not make the database any larger.
fn put(member: &MemberProcess, key: &str, value: Vec<u8>, padding: Vec<u8>) {
    let txn = TxnRequest {
        failure: vec![request::op(request::put(key, padding))],
        ..request::txn([request::put(key, value)])
    };
    member.call(txn).unwrap();
}

#[test]
#[ignore = "needs minio and curl"]
fn writes_continue_while_the_bucket_hangs_and_a_new_history_follows() {
    let minio = Minio::start(None);
    let credentials = minio.credentials_for(&["s3:GetObject", "s3:ListBucket"]);
    let backup = backup_in(&minio, &credentials);
    let mut member = backup.start_single_member();
    eventually("denied", || failure_count(&member, "denied") > 0.0);
    assert_eq!(member.metric(COVERED_METRIC), Some(0.0));
    // The member rereads the credentials file.
    fs::rename(minio.credentials_for(&["s3:PutObject"]), &credentials).unwrap();
    wait_until_backed_up(&member);
    let error = backup.run("backup list", "").unwrap_err();
    assert!(error.contains("check the credentials"), "{error}");

    minio.signal(Signal::STOP);
    // Random values do not compress, so the next base snapshot has two parts.
    let mut rng = SmallRng::seed_from_u64(1);
    for i in 0..9 {
        let mut value = vec![0; 1 << 20];
        rng.fill_bytes(&mut value);
        put(&member, &format!("random {i}"), value, Vec::new());
    }
    let stopped_at = now();
    while failure_count(&member, "overflow") == 0.0 {
        put(&member, "small", vec![1], vec![0; 1_500_000]);
    }
    assert!(member.metric(COVERED_METRIC) < Some(stopped_at));
    assert_eq!(get(member.ports.metrics, "/health").0, 200);
    minio.signal(Signal::CONT);
    wait_until_backed_up(&member);
    assert!(member.terminate().success());

    let prune_actions = ["s3:GetObject", "s3:ListBucket", "s3:DeleteObject"];
    fs::rename(minio.credentials_for(&prune_actions), &credentials).unwrap();
    assert_eq!(backup.histories().len(), 2);
    backup.run("backup prune", "--keep 0 --yes").unwrap();
    assert_eq!(backup.histories().len(), 1);
    assert_eq!(key_count(&backup.restore_member("--end")), 10);
}

#[test]
#[ignore = "needs minio and curl"]
fn a_bucket_over_tls_needs_a_trusted_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let certificate = dir.path().join("crt");
    let key = dir.path().join("key");
    let self_signed = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
    fs::write(&certificate, self_signed.cert.pem()).unwrap();
    fs::write(&key, self_signed.signing_key.serialize_pem()).unwrap();
    let minio = Minio::start(Some((&certificate, &key)));
    let mut backup = backup_in(&minio, &minio.credentials_for(&["s3:*"]));
    let error = backup.run("backup list", "").unwrap_err();
    assert!(error.contains("certificate"), "{error}");
    let bundle = dir.path().join("comes after the start");
    (backup.variables).push(("AWS_CA_BUNDLE", bundle.display().to_string()));
    let member = backup.start_single_member();
    eventually("reported", || failure_count(&member, "bucket") > 0.0);
    fs::hard_link(&certificate, bundle).unwrap();
    wait_until_backed_up(&member);
    drop(member);
    let member = backup.start_single_member();
    wait_until_backed_up(&member);
    // MinIO rejects a repeated upload of the `info` object with status 412 and then closes the connection. This must
    // not count as a bucket failure.
    assert_eq!(failure_count(&member, "bucket"), 0.0);
    drop(member);
    backup.run("backup verify", &backup.histories()[0]).unwrap();
}

#[test]
#[ignore = "needs minio and curl"]
fn a_new_history_starts_when_the_bucket_comes_back_empty() {
    let minio = Minio::start(None);
    let credentials = minio.credentials_for(&["s3:*"]);
    let backup = backup_in(&minio, &credentials);
    let member = backup.start_single_member();
    wait_until_backed_up(&member);
    // Without credentials the member uploads nothing, so no request is in progress while the bucket is emptied.
    let moved_credentials = credentials.with_extension("aside");
    fs::rename(&credentials, &moved_credentials).unwrap();
    member.put("key", "value").unwrap();
    eventually("failing", || {
        failure_count(&member, "denied") + failure_count(&member, "bucket") > 0.0
    });
    minio.empty_bucket();
    fs::rename(&moved_credentials, &credentials).unwrap();
    wait_until_backed_up(&member);
    assert_eq!(key_count(&backup.restore_member("--end")), 1);
}
