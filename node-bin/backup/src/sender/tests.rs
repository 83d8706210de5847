//! Tests with mock buckets, for behaviour that a real bucket cannot be made to show in a test.

use std::sync::mpsc;

use kvstore::{
    StoreConfig, backend::bolt::BoltBackend, bolt::disk::MemoryDisk, salvage::ApplyRules,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::advance;
use transport_core::{ClusterId, MemberId};

use super::*;
use crate::bucket::Content;

/// Simulates a directory on an unreachable NFS server: no call returns while the channel is open. After that, every
/// object is reported as new.
struct HangingSink(Mutex<mpsc::Receiver<()>>);

impl Sink for HangingSink {
    fn create(&self, _: Name, _: Content<'_>) -> io::Result<bool> {
        let _ = self.0.lock().recv();
        Ok(true)
    }
}

fn hanging_destination() -> (mpsc::Sender<()>, Destination) {
    let (hang_guard, release_rx) = mpsc::channel();
    let destination = Destination {
        url: "file:///lost".into(),
        sink: Arc::new(HangingSink(Mutex::new(release_rx))),
        recipients: Recipients::default(),
        abort: CancellationToken::new(),
        overwrites: AtomicBool::new(false),
        failed_confirmations: AtomicU64::new(0),
    };
    (hang_guard, destination)
}

fn info() -> Info {
    let rules = ApplyRules {
        max_learners: 1,
        min_lease_ttl_s: 2,
        persist_lease_checkpoints: false,
    };
    Info::new(ClusterId(1), MemberId(1), "m", rules)
}

/// Fails if `work` takes over a minute. A paused clock does not advance automatically while a thread is blocked.
async fn within_a_minute<T>(work: impl Future<Output = T>) -> T {
    let minute = async {
        for _ in 0..60 {
            advance(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        biased;
        outcome = work => outcome,
        () = minute => panic!("it waits for the bucket"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_hanging_bucket_is_reported_and_does_not_block_shutdown() {
    let (_hang_guard, destination) = hanging_destination();
    let backend = BoltBackend::with_disk(MemoryDisk::default(), 1 << 20).unwrap();
    let store = Store::open_on(StoreConfig::new("member"), Arc::new(backend)).unwrap();
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let options = SenderOptions {
        info: info(),
        scratch_dir: PathBuf::new(),
        speedup: 1,
        clock: SystemTime::now,
        recorder: SharedRecorder::new(recorder),
    };
    let sender = Sender::new(destination, &store, options);
    let stop = CancellationToken::new();
    let read_index = || async { Ok::<_, io::Error>(1) };
    let observe = async {
        sleep(STALL_TIMEOUT + UPLOAD_INTERVAL).await;
        let rendered = metrics.render();
        assert!(
            rendered.contains("failures_total{reason=\"bucket\"} 1\n"),
            "{rendered}"
        );
        assert!(
            rendered.contains("covered_timestamp_seconds 0\n"),
            "{rendered}"
        );
        stop.cancel();
    };
    within_a_minute(async { tokio::join!(sender.run(read_index, stop.clone()), observe) }).await;
}

#[test]
fn a_history_is_not_reported_as_lost_if_the_bucket_allows_overwrites() {
    let (hang_guard, destination) = hanging_destination();
    let history = HistoryId(1);
    drop(hang_guard);
    assert!(is_lost(&destination.confirm(history, &info()).unwrap_err()));
    destination.create_history(history, &info()).unwrap();
    destination.confirm(history, &info()).unwrap();
}
