//! Test harness: a store with a backup sender, on a clock that the test controls.

use std::{
    cell::{Cell, RefCell},
    fs,
    path::{Path, PathBuf},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, SystemTime},
};

use age::{secrecy::ExposeSecret, x25519};
use bytes::Bytes;
use kvstore::{
    Reader, Request, SharedRecorder, Store, StoreConfig,
    backend::bolt::BoltBackend,
    bolt::disk::MemoryDisk,
    pb::etcdserverpb::{PutRequest, RequestHeader},
    salvage::ApplyRules,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use node_backup::{
    Archive, BackupError, Destination, History, Identities, Info, Progress, Queue, Sender,
    SenderOptions, Target,
};
use prost::Message;
use tempfile::TempDir;
pub(crate) use testkit::wait::until;
use testkit::{request, scrape};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{ConfChange, ConfChangeType, Entry, EntryType},
};
use transport_http::net::TcpConnector;

pub(crate) const RULES: ApplyRules = ApplyRules {
    max_learners: 1,
    min_lease_ttl_s: 2,
    persist_lease_checkpoints: false,
};
/// The users and roles that [`describe_state`] includes.
pub(crate) const AUTH_NAMES: [&str; 3] = ["root", "ann", "bob"];

thread_local! {
    /// The mock clock. It is thread-local because a test and its senders run on one thread.
    pub(crate) static NOW_MS: Cell<u64> = const { Cell::new(1000) };
}

/// A temporary directory that serves as a bucket, with an encryption key.
pub(crate) struct TestBucket {
    dir: TempDir,
    recipients: Vec<String>,
}

impl TestBucket {
    #[allow(deprecated, reason = "the tests of the server use post-quantum keys")]
    pub(crate) fn new(is_encrypted: bool) -> TestBucket {
        let dir = tempfile::tempdir().unwrap();
        let key = x25519::Identity::generate();
        fs::create_dir(dir.path().join("bucket")).unwrap();
        fs::write(dir.path().join("key"), key.to_string().expose_secret()).unwrap();
        let keys = [x25519::Identity::generate(), key].map(|key| key.to_public().to_string());
        let recipients = if is_encrypted {
            keys.into()
        } else {
            Vec::new()
        };
        TestBucket { dir, recipients }
    }

    pub(crate) fn path(&self, name: impl ToString) -> PathBuf {
        self.dir.path().join("bucket").join(name.to_string())
    }

    pub(crate) fn key_path(&self) -> PathBuf {
        self.dir.path().join("key")
    }

    pub(crate) fn archive(&self) -> Archive {
        open_archive(&self.path(""), &self.key_path())
    }

    /// Returns the history that ends at the highest index.
    pub(crate) fn newest_history(&self) -> History {
        let histories = self.archive().histories().unwrap().into_iter();
        histories
            .max_by_key(|history| (history.end().index, !history.bases.is_empty()))
            .unwrap()
    }
}

pub(crate) fn open_archive(bucket_dir: &Path, key: &Path) -> Archive {
    let url = format!("file://{}", bucket_dir.display());
    let mut archive = Archive::open(&url, &|_| None, Arc::new(TcpConnector::default())).unwrap();
    archive.identities = Identities::read(key).unwrap();
    archive.retry_deadline = Duration::from_secs(1);
    archive
}

/// Collects the warnings that `archive` reports from now on.
pub(crate) fn collect_warnings(archive: &mut Archive) -> Rc<RefCell<String>> {
    let warnings = Rc::<RefCell<String>>::default();
    let shared_warnings = warnings.clone();
    archive.progress = Box::new(move |progress| {
        if let Progress::Warning(text) = progress {
            shared_warnings.borrow_mut().push_str(text);
        }
    });
    warnings
}

/// Exports a snapshot, and returns its applied index and its [`describe_state`] text.
pub(crate) fn export(
    archive: &Archive,
    history: &History,
    target: Target,
) -> Result<(u64, String), BackupError> {
    let store = exported_store(archive, history, target)?;
    Ok((store.applied().0, describe_state(&store.reader())))
}

fn exported_store(
    archive: &Archive,
    history: &History,
    target: Target,
) -> Result<Store, BackupError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let export_result = archive.export(history, target, &path);
    assert_eq!(
        fs::read_dir(&dir).unwrap().count(),
        usize::from(export_result.is_ok())
    );
    let index = export_result?.index;
    let mut file = fs::read(&path).unwrap();
    file.truncate(file.len() - 32);
    let store = open_store(MemoryDisk::new(file), StoreConfig::new("exported"));
    assert_eq!(store.applied().0, index);
    Ok(store)
}

fn open_store(disk: MemoryDisk, config: StoreConfig) -> Store {
    Store::open_on(
        config,
        Arc::new(BoltBackend::with_disk(disk, 1 << 20).unwrap()),
    )
    .unwrap()
}

/// Describes the store's visible contents as text. This shares no code with the comparison in `verify`.
fn describe_state(reader: &Reader) -> String {
    let all_keys = request::all_keys();
    let keys = reader.range(&all_keys).unwrap().kvs;
    let auth = reader.auth();
    let leases = reader.leases();
    let mut leases: Vec<_> = leases
        .read()
        .iter()
        .map(|(id, times)| (id, times.granted_s))
        .collect();
    leases.sort_unstable();
    let users = AUTH_NAMES.map(|name| {
        auth.user(name.as_bytes())
            .map(|user| (&user.password, &user.roles))
    });
    let roles = AUTH_NAMES.map(|name| auth.role(name.as_bytes()).map(|role| &role.key_permission));
    let members: Vec<_> = reader
        .members()
        .iter()
        .map(|member| (member.id.0, member.is_learner))
        .collect();
    let alarms: Vec<_> = reader
        .alarms()
        .iter()
        .map(|alarm| (alarm.member_id, alarm.alarm))
        .collect();
    let keys: Vec<_> = keys
        .iter()
        .map(|kv| (&kv.key, &kv.value, kv.mod_revision, kv.lease))
        .collect();
    let (hash, revision) = reader.hash_kv(0).unwrap();
    let compact_revision = hash.compact_revision;
    let is_auth_enabled = auth.enabled();
    let hash = hash.hash;
    format!(
        "{revision} {compact_revision} {hash} {keys:?} {leases:?} {is_auth_enabled} {users:?} {roles:?} {members:?} {alarms:?}"
    )
}

/// A member without Raft.
pub(crate) struct Member {
    pub store: Store,
    id: u64,
    cluster_id: u64,
    rules: ApplyRules,
    store_metrics: PrometheusHandle,
    /// The state after each entry that was recorded, by index.
    pub states: Vec<(u64, String)>,
    /// The factor by which the sender's intervals are shortened.
    pub speedup: u32,
    applied_index: Arc<AtomicU64>,
    running_sender: Option<RunningSender>,
}

struct RunningSender {
    queue: Arc<Queue>,
    metrics: PrometheusHandle,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Member {
    /// Creates member `id` of a cluster with members 1 and 2.
    pub(crate) fn new(id: u64, rules: ApplyRules, quota_bytes: i64) -> Member {
        let mut member = Member::empty(id, rules, quota_bytes);
        member.conf_change(ConfChangeType::AddNode, 1);
        member.conf_change(ConfChangeType::AddNode, 2);
        member
    }

    /// Creates a member that has not applied any entry.
    pub(crate) fn empty(id: u64, rules: ApplyRules, quota_bytes: i64) -> Member {
        let mut config = StoreConfig::new("member");
        rules.configure(&mut config);
        config.quota_bytes = quota_bytes;
        let recorder = PrometheusBuilder::new().build_recorder();
        let store_metrics = recorder.handle();
        config.recorder = SharedRecorder::new(recorder);
        Member {
            store: open_store(MemoryDisk::default(), config),
            id,
            cluster_id: 7,
            rules,
            store_metrics,
            states: Vec::new(),
            speedup: 2000,
            applied_index: Arc::default(),
            running_sender: None,
        }
    }

    /// Recreates the member that wrote `history`, with the state at the end of that history.
    pub(crate) fn from_history(archive: &Archive, history: &History) -> Member {
        let info = archive.info(history).unwrap();
        Member {
            store: exported_store(archive, history, Target::End).unwrap(),
            cluster_id: info.cluster_id,
            ..Member::empty(info.member_id, RULES, 0)
        }
    }

    /// Starts a sender.
    pub(crate) fn start(&mut self, bucket: &TestBucket) {
        let url = format!("file://{}", bucket.path("").display());
        let network = Arc::new(TcpConnector::default());
        let destination = Destination::open(&url, &bucket.recipients, &|_| None, network);
        self.start_with(destination.unwrap(), bucket.dir.path());
    }

    pub(crate) fn start_with(&mut self, destination: Destination, scratch_dir: &Path) {
        // Flush, so that the store looks as it would after a restart.
        self.store.flush().unwrap();
        let recorder = PrometheusBuilder::new().build_recorder();
        let metrics = recorder.handle();
        let options = SenderOptions {
            info: Info::new(
                ClusterId(self.cluster_id),
                MemberId(self.id),
                "m",
                self.rules,
            ),
            scratch_dir: scratch_dir.into(),
            speedup: self.speedup,
            clock: || SystemTime::UNIX_EPOCH + Duration::from_millis(NOW_MS.get()),
            recorder: SharedRecorder::new(recorder),
        };
        let sender = Sender::new(destination, &self.store, options);
        let queue = sender.queue();
        let stop = CancellationToken::new();
        let applied_index = self.applied_index.clone();
        let read_index = move || std::future::ready(Ok::<_, !>(applied_index.load(SeqCst)));
        let task = tokio::spawn(sender.run(read_index, stop.clone()));
        self.running_sender = Some(RunningSender {
            queue,
            metrics,
            stop,
            task,
        });
    }

    /// Reopens the database with different settings.
    pub(crate) fn reconfigure(&mut self, rules: ApplyRules) {
        self.store.flush().unwrap();
        let mut file = Vec::new();
        let mut config = StoreConfig::new("member");
        self.store.image().unwrap().write_to(&mut file).unwrap();
        rules.configure(&mut config);
        self.store = open_store(MemoryDisk::new(file), config);
        self.rules = rules;
    }

    pub(crate) async fn stop(&mut self) {
        let running_sender = self.running_sender.take().unwrap();
        running_sender.stop.cancel();
        running_sender.task.await.unwrap();
    }

    /// Uploads one complete history: a base, followed by this many puts.
    pub(crate) async fn send_history(&mut self, bucket: &TestBucket, puts: usize) {
        self.start(bucket);
        self.wait_until_covered().await;
        for i in 0..puts {
            self.put(&format!("k{i}"));
            self.wait_until_covered().await;
        }
        self.stop().await;
    }

    /// Applies entries that the sender does not see, as when a snapshot from the leader replaces them.
    pub(crate) fn install_snapshot(&mut self, apply_entries: impl FnOnce(&mut Member)) {
        let running_sender = self.running_sender.take().unwrap();
        apply_entries(self);
        self.store.flush().unwrap();
        running_sender.queue.skip_to(self.store.applied().0);
        self.running_sender = Some(running_sender);
    }

    pub(crate) fn put(&mut self, key: &str) {
        let put = request::put(key, format!("secret {}", self.store.applied().0));
        self.request("", Request::Put(put));
    }

    /// Applies an entry of about this size that changes nothing.
    pub(crate) fn apply_padding(&mut self, bytes: usize) {
        let put = PutRequest {
            lease: 999,
            ..request::put("k", vec![0; bytes])
        };
        self.request("", Request::Put(put));
    }

    pub(crate) fn request(&mut self, user: &str, request: Request) {
        let header = RequestHeader {
            id: 1,
            username: user.to_owned().into(),
            auth_revision: u64::MAX,
        };
        self.apply(EntryType::Normal, request.encode(&header));
    }

    pub(crate) fn conf_change(&mut self, kind: ConfChangeType, id: u64) {
        let is_learner = kind == ConfChangeType::AddLearnerNode;
        let context = format!(
            r#"{{"id":{id},"peerURLs":["http://127.0.0.1:{id}"],"isLearner":{is_learner}}}"#
        );
        let change = ConfChange {
            change_type: kind as i32,
            node_id: id,
            context: context.into(),
            ..Default::default()
        };
        self.apply(EntryType::ConfChange, change.encode_to_vec().into());
    }

    pub(crate) fn apply(&mut self, kind: EntryType, data: Bytes) {
        self.apply_and_log(kind, data.clone(), data);
    }

    /// Applies `data`, but passes `logged_data` to the sender, as a corrupt member would.
    pub(crate) fn apply_and_log(&mut self, kind: EntryType, data: Bytes, logged_data: Bytes) {
        let index = self.store.applied().0 + 1;
        let entry_type = kind as i32;
        let term = 1;
        let entry = [Entry {
            entry_type,
            term,
            index,
            data,
        }];
        self.store.apply_without_raft(MemberId(0), &entry).unwrap();
        if let Some(running_sender) = &self.running_sender {
            let entry = Entry {
                entry_type,
                term,
                index,
                data: logged_data,
            };
            running_sender.queue.push(&entry, self.store.outcome());
        }
        self.applied_index.store(index, SeqCst);
        self.states
            .push((index, describe_state(&self.store.reader())));
    }

    /// The recorded state after this entry.
    pub(crate) fn state_after(&self, index: u64) -> (u64, String) {
        self.states[index as usize - 1].clone()
    }

    pub(crate) fn current_state(&self) -> (u64, String) {
        self.state_after(self.store.applied().0)
    }

    pub(crate) fn metric(&self, name: &str) -> f64 {
        let text = self.running_sender.as_ref().unwrap().metrics.render();
        scrape::value(&text, &format!("node_bin_backup_{name}"))
    }

    /// The number of database snapshots that have been read and released.
    pub(crate) fn copies(&self) -> f64 {
        let name = "etcd_disk_backend_snapshot_duration_seconds_count";
        scrape::value(&self.store_metrics.render(), name)
    }

    pub(crate) fn failures(&self, reason: &str) -> f64 {
        self.metric(&format!("failures_total{{reason=\"{reason}\"}}"))
    }

    /// Advances the clock by a second. Returns a predicate that checks whether the coverage metric has reached that
    /// time.
    pub(crate) fn tick(&self) -> impl Fn() -> bool {
        NOW_MS.set(NOW_MS.get() + 1000);
        let now = (NOW_MS.get() / 1000) as f64;
        move || self.metric("covered_timestamp_seconds") >= now
    }

    /// Waits until the coverage metric includes all entries so far.
    pub(crate) async fn wait_until_covered(&self) {
        until("covered", self.tick()).await;
    }

    /// Makes a base due, and waits for one that includes all entries so far.
    pub(crate) async fn force_next_base(&mut self, bucket: &TestBucket) {
        let index = self.store.applied().0;
        self.apply_padding(self.store.reader().size() as usize + 1);
        until("a base", || {
            bucket
                .newest_history()
                .bases
                .iter()
                .any(|(base, _)| base.index > index)
        })
        .await;
        self.wait_until_covered().await;
    }
}
