//! The load with which `cargo xtask pgo` records how the server runs: cases of the benchmarks, and random changes.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::Result;

use super::{
    calls,
    clients::Clients,
    generator, kubernetes, lease,
    rounds::{Case, round},
    watch,
};
use crate::{
    certificates::Certificates, client::block_on, cluster::Cluster, go_etcd, load::Load, workspace,
};

/// The cases, and whether clients use TLS. Those that take long or need another cluster are left out.
const CASES: [(&[Case], bool); 4] = [
    (calls::CASES, false),
    (calls::CASES, true),
    (watch::CASES, false),
    (lease::CASES, false),
];
/// Number of clients that put, delete and send transactions, and how long they do so.
const WORKERS: usize = 32;
const CHANGES: Duration = Duration::from_secs(5);

/// Runs the load against three members, and stops them so that they can write their records.
pub fn train(program: &Path) -> Result<()> {
    let clients = Clients::build()?;
    let mut cases = CASES.to_vec();
    // Most users have Go's client, whose pings and metadata take paths that ours leave out.
    match go_etcd::load_generator() {
        Ok(_) => cases.push((generator::CASES, false)),
        Err(reason) => workspace::skip(format!("the load of Go's client: {reason:#}"))?,
    }
    match crate::kubernetes::obtain() {
        Ok(_) => kubernetes::train(program)?,
        Err(reason) => workspace::skip(format!("the load of Kubernetes: {reason:#}"))?,
    }
    let files = crate::tempdir()?;
    let certificates = Certificates::new(files.path())?;
    let authority = workspace::read(&certificates.authority)?;
    let mut cluster = Cluster::new(&[program; 3], &[])?;
    cluster.secure_clients(&certificates.certificate, &certificates.key)?;
    cluster.run(|cluster| {
        for (cases, secure) in cases {
            let authority = secure.then_some(&*authority);
            let members = cluster.members.len();
            let short = |case: &&Case| !case.once && case.members == members;
            for case in cases.iter().filter(short) {
                println!("{}{}", case.name, if secure { ", TLS" } else { "" });
                round(cluster, case, authority, &clients)?;
            }
        }
        println!("random changes");
        let load = Load::start(&cluster.endpoints(), WORKERS, Duration::ZERO, 1)?;
        sleep(CHANGES);
        block_on(load.finish())?;
        let mut members = cluster.members.iter_mut();
        members.try_for_each(|member| member.terminate().map(drop))
    })
}
