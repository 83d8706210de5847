//! A state with its own disk: the database of the example.

#[path = "../../examples/sqlite.rs"]
#[expect(dead_code, reason = "the test program `examples` runs its `main`")]
mod sqlite;

use std::fs;

use raft_node_replica::{OnDisk, StartError};
use rusqlite::types::Value;

use self::sqlite::Database;
use crate::{
    addresses::urls,
    support::{builder, once, surely, until},
};

#[tokio::test]
async fn a_database_is_sent_to_a_new_member_and_must_fit_its_log() {
    let (root, members) = (tempfile::tempdir().unwrap(), urls("http", 2));
    let own = |id: u64| root.path().join(format!("database-{id}"));
    let database = |id| OnDisk(Database::open(&own(id)).unwrap());
    let first = || builder(1, root.path()).bootstrap(members[..1].to_vec());
    let second = || {
        builder(2, root.path())
            .listen(&members[1].1)
            .join(&members[0].1)
    };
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
