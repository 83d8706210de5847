//! A mixed cluster whose members find each other through a discovery service.

use std::path::Path;

use anyhow::Result;

use super::{FLAGS, mixed_cluster};
use crate::{
    cluster::Cluster,
    etcdctl::Etcdctl,
    go_etcd::GoEtcd,
    steps::{put_many, same_everywhere},
};

/// Number of puts in the new cluster.
const PUTS: usize = 100;

/// Go's server, and then ours, is the discovery service of two members of ours and one of Go. They form a cluster only if
/// both read the same list from it, and compute the same ids.
pub fn discovery(server: &Path, go: &GoEtcd) -> Result<()> {
    for service in [&go.etcd, server] {
        Cluster::new(&[service], &[])?.run(|service| {
            let endpoints = service.endpoints();
            let mut etcdctl = Etcdctl::new(&go.etcdctl, endpoints.clone());
            etcdctl.expect("put /_etcd/registry/blue/_config/size 3", "OK")?;
            let mut cluster = mixed_cluster(server, go, FLAGS)?;
            cluster.discovery = vec![
                format!("--discovery-endpoints={}", endpoints.join(",")),
                "--discovery-token=blue".into(),
            ];
            cluster.run(|cluster| {
                put_many(&cluster.members[0].client_url, "found", PUTS)?;
                same_everywhere(cluster)
            })
        })?;
        println!("{} was the discovery service", service.display());
    }
    Ok(())
}
