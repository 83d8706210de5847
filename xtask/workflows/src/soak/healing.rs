//! `soak healing`: each damage at one of our members, beside two of ours and two of each release of Go.

use std::path::Path;

use anyhow::Result;

use super::{Damage, HEALING, Load, add_flags};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::{COMPARED, GoEtcd},
    workspace,
};

const DAMAGES: [Damage; 7] = [
    Damage::Wipe,
    Damage::ZeroPage,
    Damage::CutLog,
    Damage::DeleteDatabase,
    Damage::OldCopy,
    Damage::ValueAtFollower,
    Damage::ValueAtLeader,
];

/// With a seed, it runs only beside one of them.
pub(super) fn beside_each_release(server: &Path, seed: Option<u64>) -> Result<()> {
    let mut others = vec![server.to_path_buf()];
    for release in ["3.5.35", COMPARED, "3.7.3"] {
        others.extend(workspace::or_skip(GoEtcd::obtain(release))?.map(|go| go.etcd));
    }
    if let Some(seed) = seed {
        others = vec![others.remove(seed as usize % others.len())];
    }
    // A server that is not optimised needs long for 100 MB.
    let megabytes = if workspace::uses_test_builds() {
        2
    } else {
        100
    };
    for other in others {
        println!("== {megabytes} MB, beside two of {}", other.display());
        let mut cluster = Cluster::new(&[server, &other, &other], &["--snapshot-count=200"])?;
        add_flags(&mut cluster.members[0], HEALING);
        cluster.run(|cluster| {
            let client = Client::lazy(&cluster.members[1].client_url)?;
            for key in 0..megabytes {
                block_on(client.put(format!("/large/{key}"), vec![b'v'; 1_000_000]))?;
            }
            let load = Load::start(&cluster.endpoints())?;
            DAMAGES
                .iter()
                .try_for_each(|damage| damage.inflict(cluster, 0))?;
            load.finish()
        })?;
    }
    Ok(())
}
