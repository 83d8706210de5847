//! Buckets that no test can get for real.

use std::sync::mpsc;

use kvstore::{
    StoreConfig, backend::bolt::BoltBackend, bolt::disk::MemoryDisk, salvage::ApplyRules,
};
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::time::advance;
use transport_core::{ClusterId, MemberId};

use super::*;
use crate::bucket::Content;

/// A folder on a lost NFS server: no call returns while the channel is open. After that, each object counts as new.
struct Hanging(Mutex<mpsc::Receiver<()>>);

impl Sink for Hanging {
    fn create(&self, _: Name, _: Content<'_>) -> io::Result<bool> {
        let _ = self.0.lock().recv();
        Ok(true)
    }
}

fn hanging() -> (mpsc::Sender<()>, Destination) {
    let (hangs, released) = mpsc::channel();
    let destination = Destination {
        url: "file:///lost".into(),
        sink: Arc::new(Hanging(Mutex::new(released))),
        recipients: Recipients::default(),
        abort: CancellationToken::new(),
        overwrites: AtomicBool::new(false),
        doubts: AtomicU64::new(0),
    };
    (hangs, destination)
}

fn info() -> Info {
    let rules = ApplyRules {
        max_learners: 1,
        min_lease_ttl_s: 2,
        persist_lease_checkpoints: false,
    };
    Info::new(ClusterId(1), MemberId(1), "m", rules)
}

/// Fails if `work` takes over a minute. A paused clock does not advance by itself beside a blocked thread.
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
async fn a_hanging_bucket_is_reported_and_does_not_hold_up_the_stop() {
    let (_hangs, destination) = hanging();
    let backend = BoltBackend::on(MemoryDisk::default(), 1 << 20).unwrap();
    let store = Store::open_on(StoreConfig::new("member"), Arc::new(backend)).unwrap();
    let recorder = PrometheusBuilder::new().build_recorder();
    let metrics = recorder.handle();
    let options = SenderOptions {
        info: info(),
        scratch: PathBuf::new(),
        speed: 1,
        clock: SystemTime::now,
        recorder: SharedRecorder::new(recorder),
    };
    let sender = Sender::new(destination, &store, options);
    let stop = CancellationToken::new();
    let read_index = || async { Ok::<_, io::Error>(1) };
    let observe = async {
        sleep(STALLED + INTERVAL).await;
        let shown = metrics.render();
        assert!(
            shown.contains("failures_total{reason=\"bucket\"} 1\n"),
            "{shown}"
        );
        assert!(shown.contains("covered_timestamp_seconds 0\n"), "{shown}");
        stop.cancel();
    };
    within_a_minute(async { tokio::join!(sender.run(read_index, stop.clone()), observe) }).await;
}

#[test]
fn a_bucket_that_overwrites_objects_proves_no_loss() {
    let (hangs, destination) = hanging();
    let history = HistoryId(1);
    drop(hangs);
    assert!(is_lost(&destination.confirm(history, &info()).unwrap_err()));
    destination.begin(history, &info()).unwrap();
    destination.confirm(history, &info()).unwrap();
}
