//! Tests of data directories written by earlier releases. Each belongs to a sole member 1, which applied commands
//! whose amounts and tokens count up from 0.

use std::{
    fs,
    io::{self, Read, Write},
    path::Path,
};

use raft_node_replica::{Codec, Replicated, Token};

use crate::{
    addresses::urls,
    support::{apply_once, builder, joining_member, retry_transient, until},
};

/// In the log of `ce58276`, the commands also have a `note` field.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Pay {
    amount: u64,
}

#[derive(Default)]
struct Payments(Vec<u64>);

impl Replicated for Payments {
    type Command = Pay;
    type Output = usize;

    fn apply(&mut self, pay: Pay) -> usize {
        self.0.push(pay.amount);
        self.0.len()
    }

    fn snapshot(&self, writer: &mut dyn Write) -> io::Result<()> {
        self.0.encode(writer)
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Self> {
        Vec::decode(reader).map(Payments)
    }
}

#[tokio::test]
async fn a_data_dir_from_an_earlier_release_opens_intact_and_accepts_a_new_member() {
    for (name, count) in [
        ("ce58276/log", 5),
        ("ce58276/snapshot", 30),
        ("415b9fce/log", 5),
        ("415b9fce/snapshot", 30),
    ] {
        let root = tempfile::tempdir().unwrap();
        let members = urls("http", 2);
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/fixtures")
            .join(name);
        for subdir in ["wal", "snap"] {
            let target_dir = root.path().join("1").join(subdir);
            fs::create_dir_all(&target_dir).unwrap();
            for file in fs::read_dir(fixture.join(subdir))
                .into_iter()
                .flatten()
                .flatten()
            {
                fs::copy(file.path(), target_dir.join(file.file_name())).unwrap();
            }
        }
        let first = || builder(1, root.path()).addresses(members[..1].to_vec());
        let one = first().start(Payments::default()).await.unwrap();
        assert_eq!(
            retry_transient(async || one.propose_once(Token::from(2), Pay { amount: 2 }).await)
                .await,
            3
        );
        apply_once(&one, Pay { amount: count }).await;

        until(|| one.members()[0].url == members[0].1).await;
        // Take a snapshot, as the README advises, so that new members receive the state instead of the log.
        let index = one.snapshot().await.unwrap();
        one.stop().await.unwrap();
        let one = first().start(Payments::default()).await.unwrap();
        retry_transient(async || one.add_learner(2, &members[1].1).await).await;
        let two = joining_member(root.path(), &members);
        let two = two.start(Payments::default()).await.unwrap();
        let payments =
            retry_transient(async || two.read(|payments| payments.0.clone()).await).await;
        assert_eq!(payments, Vec::from_iter(0..=count), "{name}");
        assert!(two.status().snapshot_index >= index);
    }
}
