//! Tests of a state that persists itself, using the database from the SQLite example.

#[path = "../../examples/sqlite.rs"]
#[expect(dead_code, reason = "the test program `examples` runs its `main`")]
mod sqlite;

use std::fs;

use raft_node_replica::{OnDisk, Persistent, Replica, StartError};
use rusqlite::types::Value;

use self::sqlite::Database;
use crate::{
    addresses::urls,
    support::{apply_once, builder, joining_member, retry_transient, until},
};

#[tokio::test]
async fn an_existing_database_grows_into_a_cluster_and_is_backed_up_recovered_and_adopted() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let path = |name: &str| root.path().join(name);
    let database = |name| OnDisk(Database::open(&path(name)).unwrap());
    let initial_member = |name| {
        builder(1, &path(name))
            .cluster_name(name)
            .bootstrap(members[..1].to_vec())
    };
    let sum = async |replica: &Replica<OnDisk<Database>>| {
        let rows = retry_transient(async || {
            replica
                .read(|database| database.select("select sum(number) from jobs"))
                .await
        });
        rows.await.unwrap().remove(0).remove(0)
    };
    let mut existing = database("own");
    for statement in ["create table jobs (number)", "insert into jobs values (1)"] {
        existing.0.apply(statement.into()).unwrap().unwrap();
    }
    let one = initial_member("first").start(existing).await.unwrap();
    retry_transient(async || one.add_learner(2, &members[1].1).await).await;
    let two = joining_member(root.path(), &members);
    let two = two.start(database("other")).await.unwrap();
    assert_eq!(sum(&two).await, Value::Integer(1));
    retry_transient(async || two.backup(path("backup")).await).await;
    apply_once(&one, "insert into jobs values (2)".into())
        .await
        .unwrap();
    two.stop().await.unwrap();
    one.stop().await.unwrap();

    let over_newer_data = initial_member("second")
        .restore_from(path("backup"))
        .start(database("own"))
        .await;
    assert!(
        matches!(over_newer_data, Err(StartError::Mismatch(_))),
        "{over_newer_data:?}"
    );
    let restored = || initial_member("second").restore_from(path("backup"));
    let recovered = || initial_member("third").recover_from(path("first/1"));
    let adopted = || initial_member("fourth").adopt_state();
    let cases: [(&dyn Fn() -> _, _, _); 3] = [
        (&restored, "empty", 1),
        (&recovered, "own", 3),
        (&adopted, "own", 3),
    ];
    for (builder, name, expected) in cases {
        for _start in 0..2 {
            let replica = builder().start(database(name)).await.unwrap();
            assert_eq!(sum(&replica).await, Value::Integer(expected));
            replica.stop().await.unwrap();
        }
    }

    // After a kill, the database still has its first bookmark. Without the log, the later commands would be lost.
    let replica = initial_member("fifth")
        .adopt_state()
        .start(database("own"))
        .await
        .unwrap();
    fs::create_dir(path("killed")).unwrap();
    for file in fs::read_dir(path("own")).unwrap().flatten() {
        let _ = fs::copy(file.path(), path("killed").join(file.file_name()));
    }
    replica.stop().await.unwrap();
    fs::remove_dir_all(path("fifth")).unwrap();
    let without_log = initial_member("fifth")
        .adopt_state()
        .start(database("killed"))
        .await;
    assert!(
        matches!(without_log, Err(StartError::Damaged(_))),
        "{without_log:?}"
    );
}

#[tokio::test]
async fn a_database_is_sent_to_a_new_member_and_must_match_its_log() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let database_dir = |id: u64| root.path().join(format!("database-{id}"));
    let database = |id| OnDisk(Database::open(&database_dir(id)).unwrap());
    let first = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    let second = || joining_member(root.path(), &members);
    let one = first().start(database(1)).await.unwrap();
    apply_once(&one, "create table jobs (number)".into())
        .await
        .unwrap();
    for number in 1..=30 {
        assert_eq!(
            apply_once(&one, format!("insert into jobs values ({number})")).await,
            Ok(1)
        );
    }
    until(|| one.status().snapshot_index > 20).await;
    retry_transient(async || one.add_learner(2, &members[1].1).await).await;
    for _start in 0..2 {
        let two = second().start(database(2)).await.unwrap();
        let sum = retry_transient(async || {
            two.read(|database| database.select("select sum(number) from jobs"))
                .await
        });
        assert_eq!(sum.await.unwrap(), [[Value::Integer(465)]]);
        two.stop().await.unwrap();
    }
    one.stop().await.unwrap();

    fs::remove_dir_all(database_dir(1)).unwrap();
    fs::remove_dir_all(root.path().join("2")).unwrap();
    for (builder, id) in [(first(), 1), (second(), 2)] {
        let error = builder.start(database(id)).await.unwrap_err();
        assert!(matches!(error, StartError::Damaged(_)), "{error}");
    }
}
