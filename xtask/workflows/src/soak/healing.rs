//! `soak healing`: injects each fault into a node-bin member whose two peers run node-bin, and then each etcd release.

use std::path::Path;

use anyhow::Result;

use super::{Fault, Load, SELF_HEAL_FLAGS, add_flags};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    workspace,
};

const FAULTS: [Fault; 7] = [
    Fault::Wipe,
    Fault::ZeroPage,
    Fault::CutLog,
    Fault::DeleteDatabase,
    Fault::OldCopy,
    Fault::ValueAtFollower,
    Fault::ValueAtLeader,
];

/// With a seed, runs with only one of those peer binaries.
pub(super) fn run_with_each_release(server: &Path, seed: Option<u64>) -> Result<()> {
    let mut peer_binaries = vec![server.to_path_buf()];
    for release in ["3.5.35", REFERENCE_RELEASE, "3.7.3"] {
        peer_binaries.extend(
            workspace::or_skip(GoEtcd::obtain(release))?
                .map(|release_binaries| release_binaries.etcd),
        );
    }
    if let Some(seed) = seed {
        peer_binaries = vec![peer_binaries.remove(seed as usize % peer_binaries.len())];
    }
    // An unoptimised server is too slow for 100 MB.
    let megabytes = if workspace::uses_test_builds() {
        2
    } else {
        100
    };
    for peer_binary in peer_binaries {
        println!("== {megabytes} MB, beside two of {}", peer_binary.display());
        let mut cluster = Cluster::new(
            &[server, &peer_binary, &peer_binary],
            &["--snapshot-count=200"],
        )?;
        add_flags(&mut cluster.members[0], SELF_HEAL_FLAGS);
        cluster.run(|cluster| {
            let client = Client::lazy(&cluster.members[1].client_url)?;
            for key in 0..megabytes {
                block_on(client.put(format!("/large/{key}"), vec![b'v'; 1_000_000]))?;
            }
            let load = Load::start(&cluster.endpoints())?;
            FAULTS
                .iter()
                .try_for_each(|fault| fault.inject(cluster, 0))?;
            load.finish()
        })?;
    }
    Ok(())
}
