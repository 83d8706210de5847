//! Histories that earlier releases have written. Each release adds one, and none is ever changed.
//!
//! `NEW_FIXTURE=NAME cargo xtask test node-backup fixture` writes `tests/fixtures/NAME`.

use std::{env, fs, path::Path};

use node_backup::Target;
use rand::{SeedableRng, rngs::SmallRng};

use crate::{
    harness::{Member, RULES, TestBucket, export, open_archive},
    replay::apply_random_entry,
};

async fn write_fixture(dir: &Path) {
    let bucket = TestBucket::new(true);
    let mut rng = SmallRng::seed_from_u64(1);
    let mut member = Member::new(1, RULES, 0);
    member.start(&bucket);
    member.wait_until_covered().await;
    for round in 1..400 {
        apply_random_entry(&mut member, &mut rng);
        match round {
            300 => member.force_next_base(&bucket).await,
            150 => member.wait_until_covered().await,
            _ => {}
        }
    }
    member.stop().await;
    fs::create_dir(dir).unwrap();
    fs::write(dir.join("state.txt"), member.current_state().1).unwrap();
    fs::copy(bucket.key_path(), dir.join("test-key.txt")).unwrap();
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-R")
            .arg(bucket.path(bucket.newest_history().id))
            .arg(dir)
            .status()
            .unwrap()
            .success()
    );
}

#[tokio::test]
async fn the_fixture_of_each_release_verifies_and_exports() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    if let Some(name) = env::var_os("NEW_FIXTURE") {
        write_fixture(&fixtures.join(name)).await;
    }
    for dir in fs::read_dir(fixtures).unwrap() {
        let dir = dir.unwrap().path();
        let archive = open_archive(&dir, &dir.join("test-key.txt"));
        let histories = archive.histories().unwrap();
        for history in &histories {
            assert_eq!(archive.verify(history).unwrap().uncompared.len(), 1);
        }
        let (_, state) = export(&archive, histories.last().unwrap(), Target::End).unwrap();
        assert_eq!(state, fs::read_to_string(dir.join("state.txt")).unwrap());
    }
}
