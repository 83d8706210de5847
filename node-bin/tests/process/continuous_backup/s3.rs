//! The backup in a bucket of S3, with the least rights that the manual names.

use std::{fs, path::Path};

use kvstore::pb::etcdserverpb::TxnRequest;
use rand::{RngCore, SeedableRng, rngs::SmallRng};
use rustix::process::Signal;
use testkit::request;

use super::{Backup, COVERED, count, failures, minio::Minio, now, wait_covered};
use crate::member::{MemberProcess, eventually, get};

fn backup_in(minio: &Minio, keys: &Path) -> Backup {
    let mut backup = Backup::in_folder();
    backup.url = "s3://backups/some path/etcd/".into();
    backup.variables = vec![
        ("AWS_ENDPOINT_URL", minio.endpoint.clone()),
        ("AWS_SHARED_CREDENTIALS_FILE", keys.display().to_string()),
    ];
    backup
}

/// Puts `value`. The entry also has `unused`, which makes the database no larger.
fn put(member: &MemberProcess, key: &str, value: Vec<u8>, unused: Vec<u8>) {
    let txn = TxnRequest {
        failure: vec![request::op(request::put(key, unused))],
        ..request::txn([request::put(key, value)])
    };
    member.call(txn).unwrap();
}

#[test]
#[ignore = "needs minio and curl"]
fn writes_go_on_while_the_bucket_hangs_and_a_new_history_follows() {
    let minio = Minio::start(None);
    let keys = minio.keys_for(&["s3:GetObject", "s3:ListBucket"]);
    let backup = backup_in(&minio, &keys);
    let mut member = backup.start_alone();
    eventually("denied", || failures(&member, "denied") > 0.0);
    assert_eq!(member.metric(COVERED), Some(0.0));
    // The member reads the file anew.
    fs::rename(minio.keys_for(&["s3:PutObject"]), &keys).unwrap();
    wait_covered(&member);
    let error = backup.run("backup list", "").unwrap_err();
    assert!(error.contains("check the credentials"), "{error}");

    minio.signal(Signal::STOP);
    // They do not compress, so the next base has two parts.
    let mut rng = SmallRng::seed_from_u64(1);
    for at in 0..9 {
        let mut value = vec![0; 1 << 20];
        rng.fill_bytes(&mut value);
        put(&member, &format!("random {at}"), value, Vec::new());
    }
    let stopped = now();
    while failures(&member, "overflow") == 0.0 {
        put(&member, "small", vec![1], vec![0; 1_500_000]);
    }
    assert!(member.metric(COVERED) < Some(stopped));
    assert_eq!(get(member.ports.metrics, "/health").0, 200);
    minio.signal(Signal::CONT);
    wait_covered(&member);
    assert!(member.terminate().success());

    let pruning = ["s3:GetObject", "s3:ListBucket", "s3:DeleteObject"];
    fs::rename(minio.keys_for(&pruning), &keys).unwrap();
    assert_eq!(backup.histories().len(), 2);
    backup.run("backup prune", "--keep 0 --yes").unwrap();
    assert_eq!(backup.histories().len(), 1);
    assert_eq!(count(&backup.restored("--end")), 10);
}

#[test]
#[ignore = "needs minio and curl"]
fn a_bucket_over_tls_needs_a_trusted_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let certificate = dir.path().join("crt");
    let key = dir.path().join("key");
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap();
    fs::write(&certificate, made.cert.pem()).unwrap();
    fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    let minio = Minio::start(Some((&certificate, &key)));
    let mut backup = backup_in(&minio, &minio.keys_for(&["s3:*"]));
    let error = backup.run("backup list", "").unwrap_err();
    assert!(error.contains("certificate"), "{error}");
    let bundle = dir.path().join("comes after the start");
    (backup.variables).push(("AWS_CA_BUNDLE", bundle.display().to_string()));
    let member = backup.start_alone();
    eventually("reported", || failures(&member, "bucket") > 0.0);
    fs::hard_link(&certificate, bundle).unwrap();
    wait_covered(&member);
    drop(member);
    let member = backup.start_alone();
    wait_covered(&member);
    // MinIO closes each connection on which it refuses `info`.
    assert_eq!(failures(&member, "bucket"), 0.0);
    drop(member);
    backup.run("backup verify", &backup.histories()[0]).unwrap();
}

#[test]
#[ignore = "needs minio and curl"]
fn a_new_history_begins_when_the_bucket_comes_back_empty() {
    let minio = Minio::start(None);
    let keys = minio.keys_for(&["s3:*"]);
    let backup = backup_in(&minio, &keys);
    let member = backup.start_alone();
    wait_covered(&member);
    // Without keys the member sends nothing, so no request meets the loss.
    let aside = keys.with_extension("aside");
    fs::rename(&keys, &aside).unwrap();
    member.put("key", "value").unwrap();
    eventually("failing", || {
        failures(&member, "denied") + failures(&member, "bucket") > 0.0
    });
    minio.empty_bucket();
    fs::rename(&aside, &keys).unwrap();
    wait_covered(&member);
    assert_eq!(count(&backup.restored("--end")), 1);
}
