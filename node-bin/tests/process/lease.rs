//! Tests of leases in a cluster whose members are killed or paused.

use std::time::{Duration, Instant};

use kvstore::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use rustix::process::Signal;
use testkit::request;
use tonic::Status;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, eventually},
};

impl MemberProcess {
    /// Grants a lease and attaches a key of the same name.
    pub(crate) fn grant(&self, id: i64, ttl: i64) {
        let response = self.call(LeaseGrantRequest { id, ttl }).unwrap();
        assert_eq!(response.ttl, ttl);
        self.call(request::leased_put(format!("{id}"), "", id))
            .unwrap();
    }

    /// Renews leases over one stream. Returns the TTL of each.
    fn renew(&self, ids: &[i64]) -> Result<Vec<i64>, Status> {
        let requests: Vec<_> = ids
            .iter()
            .map(|id| LeaseKeepAliveRequest { id: *id })
            .collect();
        let responses = self.stream(requests)?;
        Ok(responses.iter().map(|response| response.ttl).collect())
    }

    /// Renews a lease, and retries once if the stream fails. Returns its TTL.
    #[cfg(feature = "failpoints")]
    pub(crate) fn renew_with_retry(&self, id: i64) -> i64 {
        self.renew(&[id]).or_else(|_| self.renew(&[id])).unwrap()[0]
    }

    pub(crate) fn time_to_live(&self, id: i64) -> Result<LeaseTimeToLiveResponse, Status> {
        self.call(LeaseTimeToLiveRequest { id, keys: true })
    }

    /// Number of keys.
    fn key_count(&self) -> i64 {
        self.call(request::all_keys()).unwrap().count
    }
}

#[test]
fn a_lease_is_renewed_through_every_member_and_its_ttl_resets_on_a_leader_change() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start_leader_first();
    let ttl = 10;
    // The TTL may fall only by the time that has passed in the test.
    let is_full_since = |since: Instant, remaining_ttl: i64| {
        remaining_ttl >= ttl - 1 - since.elapsed().as_secs() as i64
    };
    members[1].grant(7, ttl);
    for member in &members {
        let renewed_at = Instant::now();
        assert_eq!(member.renew(&[7, 8]).unwrap(), [ttl, 0]);
        let lease = member.time_to_live(7).unwrap();
        assert!(
            lease.ttl < ttl && is_full_since(renewed_at, lease.ttl),
            "{lease:?}"
        );
        assert_eq!(lease.granted_ttl, ttl);
        assert_eq!(lease.keys, ["7"]);
        assert_eq!(member.time_to_live(8).unwrap().ttl, -1);
    }
    eventually("half over", || {
        members[1].time_to_live(7).unwrap().ttl < ttl / 2
    });
    let killed_at = Instant::now();
    drop(members.remove(0));
    let lease = members[0].time_to_live(7).unwrap();
    // An etcd leader that was merely partitioned could have renewed the lease for two more election timeouts.
    assert!(is_full_since(killed_at, lease.ttl - 2), "{lease:?}");
    members[0].wait_for_log("the leader refuses connections; allowing an early election");
    eventually("gone", || members[0].key_count() == 0);
    assert!(killed_at.elapsed() > Duration::from_secs(ttl as u64));
    assert_eq!(members[1].renew(&[7]).unwrap(), [0]);
    let expired_total: f64 = members
        .iter()
        .filter_map(|member| member.metric("etcd_debugging_server_lease_expired_total"))
        .sum();
    assert_eq!(expired_total, 1.0);
}

#[test]
fn a_resumed_leader_does_not_revoke_leases_renewed_by_its_successor() {
    let cluster = Cluster::new(3, &[]);
    let members = cluster.start_leader_first();
    let ttl = 12;
    let leases: Vec<i64> = (1..=10).collect();
    for id in &leases {
        members[1].grant(*id, ttl);
    }
    let full_ttls = vec![ttl; leases.len()];
    assert_eq!(members[1].renew(&leases).unwrap(), full_ttls);
    members[0].signal(Signal::STOP);
    let paused_at = Instant::now();
    // Keep renewing until the leases have expired from the paused leader's point of view.
    while paused_at.elapsed() < Duration::from_secs(ttl as u64 + 1) {
        assert_eq!(members[1].renew(&leases).unwrap(), full_ttls);
        std::thread::sleep(Duration::from_millis(200));
    }
    members[0].signal(Signal::CONT);
    let resumed_at = Instant::now();
    while resumed_at.elapsed() < Duration::from_secs(1) {
        assert_eq!(members[1].renew(&leases).unwrap(), full_ttls);
    }
    assert_eq!(members[0].key_count(), leases.len() as i64);
}

#[test]
fn a_pause_of_all_members_does_not_expire_a_lease() {
    let cluster = Cluster::new(3, &[]);
    let members = cluster.start();
    let ttl = 8;
    members[1].grant(7, ttl);
    assert_eq!(members[1].renew(&[7]).unwrap(), [ttl]);
    members
        .iter()
        .for_each(|member| member.signal(Signal::STOP));
    std::thread::sleep(Duration::from_secs(ttl as u64 + 1));
    members
        .iter()
        .for_each(|member| member.signal(Signal::CONT));
    assert_eq!(members[1].renew(&[7]).unwrap(), [ttl]);
    eventually("ended without renewals", || members[0].key_count() == 0);
}
