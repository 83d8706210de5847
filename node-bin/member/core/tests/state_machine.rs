//! Tests of the state machine's effects on the transport and the queue of follow-ups.

use std::{fs::File, sync::Arc, time::Duration};

use bytes::Bytes;
use kvstore::{
    Store, StoreConfig,
    backend::memory::MemoryBackend,
    membership::{Member, json},
    pb::{
        etcdserverpb::{InternalRaftRequest, LeaseGrantRequest, LeaseRevokeRequest},
        membershippb::ClusterVersionSetRequest,
    },
    version::Version,
};
use node_member_core::{
    lease_timers::LeaseTimers,
    peers::{inbound::Inbound, received_databases::ReceivedDatabases},
    state_machine::{Followup, KvStateMachine, StateMachineOptions},
};
use prost::Message;
use raft_node::StateMachine;
use tempfile::TempDir;
use testkit::{internal, raftpb, request};
use tokio::sync::mpsc;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChange, ConfChangeType, Entry},
};
use transport_http::{SnapDir, Transport, TransportConfig};

const ID: MemberId = MemberId(1);

/// A state machine with its transport, for a member without connections.
struct Fixture {
    state_machine: KvStateMachine,
    followups: mpsc::Receiver<Followup>,
    leases: Arc<LeaseTimers>,
    index: u64,
    dir: TempDir,
}

/// Creates a fixture whose follow-up queue has the given `capacity`.
fn fixture(capacity: usize) -> Fixture {
    let dir = tempfile::tempdir().expect("directory");
    let store = Store::open(StoreConfig::new(dir.path().join("db"))).expect("open");
    let databases = Arc::new(ReceivedDatabases::new(dir.path()));
    let inbound = Inbound {
        reader: store.reader(),
        databases: databases.clone(),
        node: Arc::default(),
    };
    let config = TransportConfig::new(ID, ClusterId(9));
    let transport = Transport::start(config, Arc::new(inbound)).expect("transport");
    let (followup_sender, followups) = mpsc::channel(capacity);
    let options = StateMachineOptions {
        local: ID,
        version: Version::new(3, 6, 16),
        warn_after: Duration::from_secs(60),
        drop_v2_data: false,
    };
    let leases = Arc::new(LeaseTimers::new(Duration::from_secs(1), false));
    let state_machine = KvStateMachine::new(
        store,
        options,
        transport,
        databases,
        followup_sender,
        leases.clone(),
    );
    Fixture {
        state_machine,
        followups,
        leases,
        index: 0,
        dir,
    }
}

fn encode_request(request: InternalRaftRequest) -> Bytes {
    let id = 7;
    let header = Some(request::header(id));
    InternalRaftRequest { header, ..request }
        .encode_to_vec()
        .into()
}

fn version_entry(version: &str) -> Bytes {
    encode_request(internal!(
        cluster_version_set = ClusterVersionSetRequest {
            ver: version.into(),
        }
    ))
}

fn change(kind: ConfChangeType, node: u64, context: Vec<u8>) -> ConfChange {
    raftpb::conf_change(1, kind, node, context)
}

fn member(id: u64) -> Vec<u8> {
    json::member(&Member {
        id: MemberId(id),
        peer_urls: vec![format!("http://127.0.0.1:{id}")],
        ..Default::default()
    })
}

impl Fixture {
    fn entry(&mut self, data: Bytes) -> Entry {
        self.index += 1;
        raftpb::entry(self.index, 1, data)
    }

    fn set_version(&mut self, version: &str) {
        let entry = self.entry(version_entry(version));
        self.state_machine
            .apply(entry)
            .expect("a result")
            .1
            .expect("applied");
        self.state_machine.publish();
    }

    fn configure(&mut self, change: ConfChange) -> bool {
        let entry = self.entry(Bytes::new());
        let accepted = self.state_machine.conf_change(&entry, &change).accepted;
        let state = raftpb::voters(&[1]);
        self.state_machine.set_conf_state(self.index, 1, state);
        accepted
    }
}

#[tokio::test]
async fn leases_have_timers_while_this_member_leads() {
    let mut fixture = fixture(3);
    let grant = |id| internal!(lease_grant = LeaseGrantRequest { id, ttl: 100 - id });
    let apply = |fixture: &mut Fixture, request| {
        let entry = fixture.entry(encode_request(request));
        fixture
            .state_machine
            .apply(entry)
            .expect("a result")
            .1
            .expect("applied");
        fixture.leases.by_expiry()
    };
    assert_eq!(apply(&mut fixture, grant(1)), None);
    assert_eq!(apply(&mut fixture, grant(2)), None);
    fixture.state_machine.leadership(true, 2);
    assert_eq!(fixture.leases.term(), Some(2));
    assert_eq!(apply(&mut fixture, grant(3)), Some(vec![3, 2, 1]));
    let revoke = internal!(lease_revoke = LeaseRevokeRequest { id: 2 });
    assert_eq!(apply(&mut fixture, revoke), Some(vec![3, 1]));
    fixture.state_machine.leadership(false, 3);
    assert_eq!(fixture.leases.by_expiry(), None);
}

#[tokio::test]
async fn a_full_queue_does_not_drop_the_removal_of_this_member() {
    let mut fixture = fixture(3);
    for id in [1, 2] {
        assert!(fixture.configure(change(ConfChangeType::AddNode, id, member(id))));
    }
    for _ in 0..5 {
        fixture.set_version("3.5.0");
    }
    assert!(fixture.configure(change(ConfChangeType::RemoveNode, 1, Vec::new())));
    let mut removals = Vec::new();
    while let Ok(followup) = fixture.followups.try_recv() {
        removals.push(matches!(followup, Followup::SelfRemoved));
    }
    assert_eq!(removals, [false, false, true]);
}

#[tokio::test]
#[should_panic(expected = "invalid downgrade; server version is lower")]
async fn a_cluster_version_newer_than_the_server_version_is_fatal() {
    let mut fixture = fixture(3);
    fixture.set_version("3.6.0");
    fixture.set_version("3.7.0");
}

#[tokio::test]
async fn installing_a_snapshot_with_a_newer_cluster_version_fails() {
    let mut fixture = fixture(3);
    fixture.set_version("3.6.0");
    let mut newer_store = Store::open_on(
        StoreConfig::new("unused"),
        Arc::new(MemoryBackend::default()),
    )
    .expect("open");
    newer_store.apply(1, 1, &Bytes::new()).expect("apply");
    let index = 2;
    newer_store
        .apply(index, 1, &version_entry("3.7.0"))
        .expect("apply");
    newer_store.flush().expect("flush");
    let image = newer_store.image().expect("image");
    let path = fixture.dir.path().join(SnapDir::file_name(index));
    image
        .write_to(&mut File::create(path).expect("create"))
        .expect("write");
    let error = fixture
        .state_machine
        .install(image.snapshot())
        .expect_err("fatal");
    assert!(error.to_string().contains("invalid downgrade"), "{error}");
}

#[tokio::test]
#[should_panic(expected = "malformed configuration change")]
async fn a_conf_change_with_invalid_json_is_fatal() {
    fixture(3).configure(change(ConfChangeType::AddNode, 2, b"not JSON".to_vec()));
}

#[tokio::test]
#[should_panic(expected = "malformed configuration change")]
async fn a_conf_change_with_mismatched_member_ids_is_fatal() {
    fixture(3).configure(change(ConfChangeType::AddNode, 2, member(3)));
}

#[tokio::test]
async fn a_conf_change_that_adds_an_existing_member_is_rejected() {
    let mut fixture = fixture(3);
    assert!(fixture.configure(change(ConfChangeType::AddNode, 2, member(2))));
    assert!(!fixture.configure(change(ConfChangeType::AddNode, 2, member(2))));
}
