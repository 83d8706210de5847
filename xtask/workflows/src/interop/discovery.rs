//! A mixed cluster whose members find each other through a discovery service.

use std::path::Path;

use anyhow::Result;

use super::{FLAGS, mixed_cluster};
use crate::{
    cluster::Cluster,
    etcdctl::Etcdctl,
    go_etcd::GoEtcd,
    steps::{check_members_consistent, put_many},
};

/// Number of puts in the new cluster.
const PUTS: usize = 100;

/// Uses etcd, and then node-bin, as the discovery service for two node-bin members and one etcd member. They form a
/// cluster only if both implementations read the same member list and compute the same IDs.
pub fn discovery(server: &Path, etcd: &GoEtcd) -> Result<()> {
    for service in [&etcd.etcd, server] {
        Cluster::new(&[service], &[])?.run(|service| {
            let endpoints = service.endpoints();
            let mut etcdctl = Etcdctl::new(&etcd.etcdctl, endpoints.clone());
            etcdctl.expect("put /_etcd/registry/blue/_config/size 3", "OK")?;
            let mut cluster = mixed_cluster(server, etcd, FLAGS)?;
            cluster.discovery_flags = vec![
                format!("--discovery-endpoints={}", endpoints.join(",")),
                "--discovery-token=blue".into(),
            ];
            cluster.run(|cluster| {
                put_many(&cluster.members[0].client_url, "found", PUTS)?;
                check_members_consistent(cluster)
            })
        })?;
        println!("{} was the discovery service", service.display());
    }
    Ok(())
}
