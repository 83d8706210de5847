//! Data directories that the real WAL and store generate from a seed, and a model of their keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    path::Path,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kvstore::{
    Request, Store, StoreConfig,
    membership::{Member, json},
    pb::etcdserverpb::{
        AuthRoleAddRequest, LeaseRevokeRequest,
        compare::{CompareResult, TargetUnion},
    },
};
use raft_node::{
    bootstrap::bootstrap_entries,
    disk::{RealDisk, Unsynced},
    snap::Snapshotter,
    wal::{Metadata, Prepare, Wal, WalOptions},
};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::{raftpb, request};
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Entry, HardState},
};

use crate::member::eventually;

/// The value, the revision of the last change, and the lease of each key.
pub(super) type Keys = BTreeMap<Bytes, (Bytes, i64, i64)>;

/// A revision, the only lease, and the number of roles.
pub(super) type StateSummary = (i64, i64, usize);

const LOCAL_ID: MemberId = MemberId(1);

/// The keys at each revision.
pub(super) struct Model {
    pub history: Vec<Keys>,
    /// The revision of the last entry that a repair must apply.
    pub committed_revision: i64,
    /// Each revision with each lease (0 for none) and number of roles that it has had.
    pub summaries: BTreeSet<StateSummary>,
    /// The database file after each commit.
    pub db_versions: Vec<Vec<u8>>,
    role_count: usize,
    lease: i64,
    compact_revision: i64,
}

impl Model {
    fn revision(&self) -> i64 {
        self.history.len() as i64 - 1
    }

    /// Generates a random request and applies it to the model.
    fn next_request(&mut self, rng: &mut SmallRng) -> Request {
        let revision = self.revision();
        let before = self.history.last().unwrap().clone();
        let mut keys = before.clone();
        let key = Bytes::from(format!("key{}", rng.random_range(0..40)));
        let len = [20, 300, 1500, 9000][rng.random_range(0..4)];
        let word = format!("{revision}-{} ", rng.random::<u32>());
        let value = Bytes::from(word.repeat(1 + rng.random_range(0..len) / word.len()));
        let lease = if rng.random_bool(0.2) { self.lease } else { 0 };
        let put = request::leased_put(&key, &value, lease);
        let request = match rng.random_range(0..40) {
            0 if revision - 5 > self.compact_revision => {
                self.compact_revision = revision - 5;
                Request::Compaction(request::compaction(self.compact_revision))
            }
            1..3 if self.lease == 0 => {
                self.lease = revision;
                Request::LeaseGrant(request::grant_lease(revision, 1000))
            }
            1 => {
                let id = std::mem::take(&mut self.lease);
                keys.retain(|_, (_, _, lease)| *lease != id);
                Request::LeaseRevoke(LeaseRevokeRequest { id })
            }
            39 => {
                self.role_count += 1;
                let name = format!("role{}", self.role_count).into();
                Request::AuthRoleAdd(AuthRoleAddRequest { name })
            }
            3..8 => {
                keys.remove(&key);
                Request::DeleteRange(request::delete(key, ""))
            }
            // A transaction that creates the key only if it does not exist.
            8..16 => {
                keys.entry(key.clone())
                    .or_insert((value, revision + 1, lease));
                let absent = request::compare(key, CompareResult::Equal, TargetUnion::Version(0));
                Request::Txn(request::txn_if(absent, put))
            }
            _ => {
                keys.insert(key, (value, revision + 1, lease));
                Request::Put(put)
            }
        };
        if keys != before {
            self.history.push(keys);
        }
        self.summaries
            .insert((self.revision(), self.lease, self.role_count));
        request
    }
}

fn entry(term: u64, index: u64, request: &Request) -> Entry {
    raftpb::entry(index, term, request.encode(&request::header(index)))
}

/// Writes the data directory of a member that has crashed. Odd seeds have three members, leader changes, and databases
/// received in snapshots. For every other pair of seeds, the first WAL segments are purged.
pub(super) fn write(dir: &Path, seed: u64) -> Model {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let is_single_member = seed.is_multiple_of(2);
    let snap_dir = dir.join("member/snap");
    fs::create_dir_all(&snap_dir).unwrap();
    let options = WalOptions {
        segment_bytes: 48 << 10,
        segments_max: if seed % 4 < 2 { 0 } else { 3 },
        prepare: Prepare::Inline,
        ..WalOptions::default()
    };
    let metadata = Metadata {
        node_id: LOCAL_ID,
        cluster_id: ClusterId(7),
    };
    let mut wal = Wal::create(
        Arc::new(Unsynced(RealDisk)),
        &dir.join("member/wal"),
        metadata,
        options,
    )
    .unwrap();
    let snapshots = Snapshotter::new(Arc::new(RealDisk), &snap_dir, Default::default());
    let mut config = StoreConfig::new(snap_dir.join("db"));
    config.flush_interval = Duration::from_secs(3600);
    let mut store = Store::open(config).unwrap();
    let member = |id| {
        let member = Member {
            id: MemberId(id),
            name: format!("n{id}"),
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            ..Member::default()
        };
        (member.id, json::member(&member).into())
    };
    let members: Vec<_> = (1..=if is_single_member { 1 } else { 3 })
        .map(member)
        .collect();
    let (mut unapplied, state) = bootstrap_entries(&members);
    wal.append(Some(&state), &unapplied).unwrap();
    let mut state = HardState { term: 2, ..state };
    let mut model = Model {
        history: vec![Keys::new(); 2],
        committed_revision: 0,
        summaries: [(1, 0, 0)].into(),
        db_versions: Vec::new(),
        role_count: 0,
        lease: 0,
        compact_revision: 0,
    };
    for round in 0..8 {
        for _ in 0..rng.random_range(5..30) {
            if !is_single_member && rng.random_bool(0.1) {
                let uncommitted = Request::Put(request::put("never committed", ""));
                let uncommitted =
                    [1, 2].map(|offset| entry(state.term, state.commit + offset, &uncommitted));
                wal.append(Some(&state), &uncommitted).unwrap();
                state.term += 1;
            }
            // As in Raft, the hard state saved with an entry commits the previous entry.
            let next = [entry(
                state.term,
                state.commit + 1,
                &model.next_request(rng),
            )];
            wal.append(Some(&state), &next).unwrap();
            state.commit += 1;
            wal.sync().unwrap();
            unapplied.extend(next);
        }
        wal.append(Some(&state), &[]).unwrap();
        if round == 7 {
            break;
        }
        for batch in std::mem::take(&mut unapplied).chunks(3) {
            store.apply_without_raft(LOCAL_ID, batch).unwrap();
            eventually("compacted", || {
                store.reader().finished_compaction() == store.reader().compact_revision()
            });
            store.flush().unwrap();
            model
                .db_versions
                .push(fs::read(snap_dir.join("db")).unwrap());
        }
        if round % 2 == 1 {
            let snapshot = store.snapshot().unwrap();
            snapshots.save(&snapshot).unwrap();
            wal.save_snapshot(&snapshot.metadata.unwrap().into())
                .unwrap();
            wal.sync().unwrap();
            wal.release_to(state.commit).unwrap();
        }
        if !is_single_member && round == 5 {
            let file = File::create(snap_dir.join(format!("{:016x}.snap.db", state.commit)));
            store.image().unwrap().write_to(&mut file.unwrap()).unwrap();
        }
    }
    model.committed_revision = model.revision();
    let last =
        [1, 2].map(|offset| entry(state.term, state.commit + offset, &model.next_request(rng)));
    wal.append(None, &last).unwrap();
    if is_single_member {
        model.committed_revision = model.revision();
    }
    wal.close().unwrap();
    store.close().unwrap();
    model
}
