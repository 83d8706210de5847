//! Tests of a state that persists itself, using the database from the SQLite example.

#[path = "../../examples/sqlite.rs"]
#[expect(dead_code, reason = "the test program `examples` runs its `main`")]
mod sqlite;

use std::{assert_matches, fs};

use raft_node_replica::{OnDisk, Persistent, Replica, StartError};
use rusqlite::types::Value;

use self::sqlite::Database;
use crate::{
    addresses::urls,
    support::{apply_once, builder, joining_member, retry_transient, until},
};

#[tokio::test]
async fn an_existing_database_can_seed_a_cluster_and_be_backed_up_and_recovered() {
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
    let mut existing_database = database("own");
    for statement in ["create table jobs (number)", "insert into jobs values (1)"] {
        existing_database
            .0
            .apply(statement.into())
            .unwrap()
            .unwrap();
    }
    let replica1 = initial_member("first")
        .start(existing_database)
        .await
        .unwrap();
    retry_transient(async || replica1.add_learner(2, &members[1].1).await).await;
    let replica2 = joining_member(root.path(), &members);
    let replica2 = replica2.start(database("other")).await.unwrap();
    assert_eq!(sum(&replica2).await, Value::Integer(1));
    retry_transient(async || replica2.backup(path("backup")).await).await;
    apply_once(&replica1, "insert into jobs values (2)".into())
        .await
        .unwrap();
    replica2.stop().await.unwrap();
    replica1.stop().await.unwrap();

    let restore_result = initial_member("second")
        .restore_from(path("backup"))
        .start(database("own"))
        .await;
    assert_matches!(restore_result, Err(StartError::Mismatch(_)));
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
    let start_result = initial_member("fifth")
        .adopt_state()
        .start(database("killed"))
        .await;
    assert_matches!(start_result, Err(StartError::Damaged(_)));
}

#[tokio::test]
async fn a_database_is_sent_to_a_new_member_and_must_match_its_log() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let database_dir = |id: u64| root.path().join(format!("database-{id}"));
    let database = |id| OnDisk(Database::open(&database_dir(id)).unwrap());
    let first_builder = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    let second_builder = || joining_member(root.path(), &members);
    let replica1 = first_builder().start(database(1)).await.unwrap();
    apply_once(&replica1, "create table jobs (number)".into())
        .await
        .unwrap();
    for number in 1..=30 {
        assert_eq!(
            apply_once(&replica1, format!("insert into jobs values ({number})")).await,
            Ok(1)
        );
    }
    until(|| replica1.status().snapshot_index > 20).await;
    retry_transient(async || replica1.add_learner(2, &members[1].1).await).await;
    for _start in 0..2 {
        let replica2 = second_builder().start(database(2)).await.unwrap();
        let sum = retry_transient(async || {
            replica2
                .read(|database| database.select("select sum(number) from jobs"))
                .await
        });
        assert_eq!(sum.await.unwrap(), [[Value::Integer(465)]]);
        replica2.stop().await.unwrap();
    }
    replica1.stop().await.unwrap();

    fs::remove_dir_all(database_dir(1)).unwrap();
    fs::remove_dir_all(root.path().join("2")).unwrap();
    for (builder, id) in [(first_builder(), 1), (second_builder(), 2)] {
        let error = builder.start(database(id)).await.unwrap_err();
        assert_matches!(error, StartError::Damaged(_), "{error}");
    }
}
