//! Directories that the release `ce58276` has written: member 1 alone, after commands with the amounts and tokens from 0 on.

use std::{
    fs,
    io::{self, Read, Write},
    path::Path,
};

use raft_node_replica::{Codec, Replicated, Token};

use crate::{
    addresses::urls,
    support::{builder, joiner, once, surely, until},
};

/// The commands in the log also have a field `note`.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Pay {
    amount: u64,
}

#[derive(Default)]
struct Paid(Vec<u64>);

impl Replicated for Paid {
    type Command = Pay;
    type Output = usize;

    fn apply(&mut self, pay: Pay) -> usize {
        self.0.push(pay.amount);
        self.0.len()
    }

    fn snapshot(&self, to: &mut dyn Write) -> io::Result<()> {
        self.0.encode(to)
    }

    fn restore(from: &mut dyn Read) -> io::Result<Self> {
        Vec::decode(from).map(Paid)
    }
}

#[tokio::test]
async fn a_directory_of_the_last_release_opens_whole_and_takes_a_new_member() {
    for (name, count) in [("log", 5), ("snapshot", 30)] {
        let root = tempfile::tempdir().unwrap();
        let members = urls("http", 2);
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("tests/fixtures/ce58276")
            .join(name);
        for part in ["wal", "snap"] {
            let to = root.path().join("1").join(part);
            fs::create_dir_all(&to).unwrap();
            for file in fs::read_dir(fixture.join(part))
                .into_iter()
                .flatten()
                .flatten()
            {
                fs::copy(file.path(), to.join(file.file_name())).unwrap();
            }
        }
        let first = || builder(1, root.path()).addresses(members[..1].to_vec());
        let one = first().start(Paid::default()).await.unwrap();
        assert_eq!(
            surely(async || one.propose_once(Token::from(2), Pay { amount: 2 }).await).await,
            3
        );
        once(&one, Pay { amount: count }).await;

        until(|| one.members()[0].url == members[0].1).await;
        // As the README advises: from here on, new members get the state and not the log.
        let index = one.snapshot().await.unwrap();
        one.stop().await.unwrap();
        let one = first().start(Paid::default()).await.unwrap();
        surely(async || one.add_learner(2, &members[1].1).await).await;
        let two = joiner(root.path(), &members);
        let two = two.start(Paid::default()).await.unwrap();
        let paid = surely(async || two.read(|paid| paid.0.clone()).await).await;
        assert_eq!(paid, Vec::from_iter(0..=count), "{name}");
        assert!(two.status().snapshot_index >= index);
    }
}
