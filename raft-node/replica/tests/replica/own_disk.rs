//! A state with its own disk: the database of the example.

#[path = "../../examples/sqlite.rs"]
#[expect(dead_code, reason = "the test program `examples` runs its `main`")]
mod sqlite;

use std::fs;

use raft_node_replica::{OnDisk, Persistent, Replica, StartError};
use rusqlite::types::Value;

use self::sqlite::Database;
use crate::{
    addresses::urls,
    support::{builder, joiner, once, surely, until},
};

#[tokio::test]
async fn an_existing_database_grows_into_a_cluster_and_is_backed_up_recovered_and_adopted() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let path = |name: &str| root.path().join(name);
    let database = |name| OnDisk(Database::open(&path(name)).unwrap());
    let founder = |name| {
        builder(1, &path(name))
            .cluster_name(name)
            .bootstrap(members[..1].to_vec())
    };
    let sum = async |replica: &Replica<OnDisk<Database>>| {
        let rows = surely(async || {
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
    let one = founder("first").start(existing).await.unwrap();
    surely(async || one.add_learner(2, &members[1].1).await).await;
    let two = joiner(root.path(), &members);
    let two = two.start(database("other")).await.unwrap();
    assert_eq!(sum(&two).await, Value::Integer(1));
    surely(async || two.backup(path("backup")).await).await;
    once(&one, "insert into jobs values (2)".into())
        .await
        .unwrap();
    two.stop().await.unwrap();
    one.stop().await.unwrap();

    let over_newer_data = founder("second")
        .restore_from(path("backup"))
        .start(database("own"))
        .await;
    assert!(
        matches!(over_newer_data, Err(StartError::Mismatch(_))),
        "{over_newer_data:?}"
    );
    let restored = || founder("second").restore_from(path("backup"));
    let recovered = || founder("third").recover_from(path("first/1"));
    let adopted = || founder("fourth").adopt_state();
    let ways: [(&dyn Fn() -> _, _, _); 3] = [
        (&restored, "empty", 1),
        (&recovered, "own", 3),
        (&adopted, "own", 3),
    ];
    for (builder, name, expected) in ways {
        for _start in 0..2 {
            let replica = builder().start(database(name)).await.unwrap();
            assert_eq!(sum(&replica).await, Value::Integer(expected));
            replica.stop().await.unwrap();
        }
    }

    // A kill leaves the first bookmark. Without the log, the commands since then would be lost.
    let replica = founder("fifth")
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
    let without_log = founder("fifth")
        .adopt_state()
        .start(database("killed"))
        .await;
    assert!(
        matches!(without_log, Err(StartError::Damaged(_))),
        "{without_log:?}"
    );
}

#[tokio::test]
async fn a_database_is_sent_to_a_new_member_and_must_fit_its_log() {
    let root = tempfile::tempdir().unwrap();
    let members = urls("http", 2);
    let own = |id: u64| root.path().join(format!("database-{id}"));
    let database = |id| OnDisk(Database::open(&own(id)).unwrap());
    let first = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    let second = || joiner(root.path(), &members);
    let one = first().start(database(1)).await.unwrap();
    once(&one, "create table jobs (number)".into())
        .await
        .unwrap();
    for number in 1..=30 {
        assert_eq!(
            once(&one, format!("insert into jobs values ({number})")).await,
            Ok(1)
        );
    }
    until(|| one.status().snapshot_index > 20).await;
    surely(async || one.add_learner(2, &members[1].1).await).await;
    for _start in 0..2 {
        let two = second().start(database(2)).await.unwrap();
        let sum = surely(async || {
            two.read(|database| database.select("select sum(number) from jobs"))
                .await
        });
        assert_eq!(sum.await.unwrap(), [[Value::Integer(465)]]);
        two.stop().await.unwrap();
    }
    one.stop().await.unwrap();

    fs::remove_dir_all(own(1)).unwrap();
    fs::remove_dir_all(root.path().join("2")).unwrap();
    for (builder, id) in [(first(), 1), (second(), 2)] {
        let error = builder.start(database(id)).await.unwrap_err();
        assert!(matches!(error, StartError::Damaged(_)), "{error}");
    }
}
