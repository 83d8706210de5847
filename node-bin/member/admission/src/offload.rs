//! A separate runtime for long computations, such as large requests, reads of many keys and large responses.
//!
//! The threads that serve sockets must not run long computations or block on the disk, so that work is offloaded here.
//!
//! Invariants: the number of concurrent long reads is bounded, and a read stops as soon as its request is canceled.
//! Some threads always remain available for computations, even if reads are blocked on the disk. Permits are awaited in
//! spawned tasks rather than in response streams. A stream is not polled while its client is not reading, so it would
//! hold on to any permit that it was granted during that time.

mod converters;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use kvstore::{ApplyError, Cancellation, Reader};
use node_member_error::{Result, ServerError};
use raft_node::Fault;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;

pub use self::converters::Converters;

/// Blocking threads per core that are reserved for computations.
const THREADS_PER_CORE: usize = 2;
/// Blocking threads per core that may wait for the disk. Long reads and response chunks use half of them.
const DISK_THREADS_PER_CORE: usize = 3;
/// Blocking threads for delivering new and historical watch events. These may also wait for the disk.
const WATCH_THREADS: usize = 2;
/// Timeout for obtaining a thread that may read from the disk.
const DISK_THREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes that a read may scan before it counts as long; about 1 ms of work.
const SHORT_READ_BYTES: usize = 1 << 20;
/// tokio ends a blocking thread that has been idle for 10 s. Work at this interval keeps one thread of a pool, but not two.
const KEEP_THREAD_INTERVAL: Duration = Duration::from_secs(6);

/// A runtime for long computations. Dropping it does not wait for them.
pub struct Offload {
    /// Empty if the threads belong to another runtime.
    runtimes: Vec<Runtime>,
    /// Permits for long reads. They also limit the memory of concurrent reads.
    long_reads: Arc<Semaphore>,
    read_aheads: Arc<Semaphore>,
    disk: DiskThreads,
    bulk: DiskThreads,
    converters: Converters,
}

impl Offload {
    /// Starts the threads.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the runtime.
    pub fn start() -> io::Result<Offload> {
        let cores = node_host::threads::cores();
        let runtime = Builder::new_multi_thread()
            .thread_name("requests")
            .worker_threads(cores.div_ceil(2))
            .max_blocking_threads(
                (THREADS_PER_CORE + DISK_THREADS_PER_CORE) * cores + WATCH_THREADS,
            )
            .enable_time()
            .build()?;
        // Only this runtime's blocking pool is used. Its threads are spawned by the threads that submit work.
        let bulk = Builder::new_current_thread()
            .thread_name("bulk")
            .max_blocking_threads(cores)
            .on_thread_start(node_host::threads::lower_priority)
            .build()?;
        for pool in [&runtime, &bulk] {
            runtime.spawn(keep_blocking_thread(pool.handle().clone()));
        }
        Ok(Offload::with_handles(
            runtime.handle().clone(),
            bulk.handle().clone(),
            vec![runtime, bulk],
        ))
    }

    /// Runs offloaded work on the current runtime instead of a separate one. This is for tests in simulated time,
    /// because tokio's paused clock only waits for the threads of its own runtime.
    pub fn on_current_runtime() -> Offload {
        Offload::with_handles(Handle::current(), Handle::current(), Vec::new())
    }

    fn with_handles(handle: Handle, bulk: Handle, runtimes: Vec<Runtime>) -> Offload {
        let cores = node_host::threads::cores();
        Offload {
            converters: Converters::new(handle.clone(), cores.div_ceil(2)),
            bulk: DiskThreads {
                pool: bulk,
                runtime: handle.clone(),
                permits: Arc::new(Semaphore::new(cores)),
            },
            disk: DiskThreads {
                pool: handle.clone(),
                runtime: handle,
                permits: Arc::new(Semaphore::new(DISK_THREADS_PER_CORE * cores)),
            },
            runtimes,
            read_aheads: Arc::new(Semaphore::new(cores.div_ceil(2))),
            long_reads: Arc::new(Semaphore::new(cores.div_ceil(2))),
        }
    }

    /// Runs a future that does CPU-heavy work between await points.
    ///
    /// # Errors
    /// Returns `Other` if the future panicked, and `Stopped` if the runtime has shut down.
    pub async fn serve<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T> {
        joined(self.disk.runtime.spawn(future)).await
    }

    /// Runs a blocking computation. Use [`disk`](Self::disk) for one that reads the database.
    ///
    /// # Errors
    /// The same as for [`serve`](Self::serve).
    pub async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        joined(self.disk.runtime.spawn_blocking(work)).await
    }

    /// The threads that may wait for the disk.
    pub fn disk(&self) -> &DiskThreads {
        &self.disk
    }

    /// Like [`disk`](Self::disk), but these threads have a low scheduling priority. Their work must not spawn threads, or
    /// take the key index's lock.
    pub fn bulk(&self) -> &DiskThreads {
        &self.bulk
    }

    /// The permits for reading many chunks of a response at once. They leave half of the [`bulk`](Self::bulk) threads to
    /// shorter reads.
    pub fn read_aheads(&self) -> &Arc<Semaphore> {
        &self.read_aheads
    }

    /// The threads that convert large messages to and from JSON.
    pub fn converters(&self) -> &Converters {
        &self.converters
    }

    /// Reads the store. If the read turns out to be long, it is aborted, waits for a long-read permit, and then starts
    /// again. Short reads therefore never wait for long ones.
    ///
    /// # Errors
    /// Returns any error from `read` or [`DiskThreads::run`].
    pub async fn read<T: Send + 'static>(
        &self,
        reader: &Reader,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        let read = self.read_with_permit(reader, async { Ok(()) }, read);
        read.await
    }

    /// Like [`read`](Self::read), but a long read first awaits `acquire_permit`, and holds the resulting permit until it
    /// finishes.
    ///
    /// # Errors
    /// Returns any error from `acquire_permit` or [`read`](Self::read).
    pub async fn read_with_permit<T: Send + 'static, Permit: Send>(
        &self,
        reader: &Reader,
        acquire_permit: impl Future<Output = Result<Permit>> + Send + 'static,
        read: impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static,
    ) -> Result<T> {
        let read = Arc::new(read);
        let short_read = self
            .disk
            .read_within(SHORT_READ_BYTES, reader, Arc::clone(&read));
        match short_read.await {
            Err(ServerError::Apply(ApplyError::Interrupted)) => {}
            outcome => return outcome,
        }
        let disk = self.disk.clone();
        let reader = reader.clone();
        let permits = Arc::clone(&self.long_reads);
        let long_read = self.serve(async move {
            let _permit = acquire_permit.await?;
            let _long_read_permit = permits.acquire().await.map_err(|_| ServerError::Stopped)?;
            disk.read_within(usize::MAX, &reader, read).await
        });
        long_read.await?
    }
}

/// The offload threads that may wait for the disk. Cheap to clone.
#[derive(Clone)]
pub struct DiskThreads {
    /// Runs the work.
    pool: Handle,
    /// Runs the tasks that wait for a permit.
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl DiskThreads {
    /// Runs work that reads the database. If all threads are busy, the future waits without occupying a thread.
    /// Dropping a waiting future leaves no work queued.
    ///
    /// # Errors
    /// Returns any error from [`Offload::serve`], or a stalled-disk error if no thread becomes available within a
    /// minute.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let pool = self.pool.clone();
        let permits = Arc::clone(&self.permits);
        // The thread owns the permit, because it may stay blocked after the request is canceled.
        let start = move |permit: OwnedSemaphorePermit| {
            joined(pool.spawn_blocking(move || {
                let _permit = permit;
                work()
            }))
        };
        if let Ok(permit) = Arc::clone(&permits).try_acquire_owned() {
            return start(permit).await;
        }
        let queued_task = self.runtime.spawn(async move {
            let permit = timeout(DISK_THREAD_TIMEOUT, permits.acquire_owned());
            let permit = permit
                .await
                .map_err(|_| ServerError::from(Fault::DiskStalled))?;
            start(permit.map_err(|_| ServerError::Stopped)?).await
        });
        joined(queued_task).await?
    }

    /// Runs `read` until it completes, has scanned `bytes_max` bytes, or this future is dropped.
    async fn read_within<T: Send + 'static>(
        &self,
        bytes_max: usize,
        reader: &Reader,
        read: Arc<impl Fn(&Reader) -> Result<T, ApplyError> + Send + Sync + 'static>,
    ) -> Result<T> {
        let alive = Arc::new(());
        let weak_alive = Arc::downgrade(&alive);
        let scanned = AtomicUsize::new(0);
        let reader = reader.with_cancellation(Cancellation::new(move |bytes| {
            let scanned = scanned.fetch_add(bytes, Relaxed).saturating_add(bytes);
            weak_alive.strong_count() > 0 && scanned <= bytes_max
        }));
        let outcome = self.run(move || read(&reader)).await?;
        drop(alive);
        Ok(outcome?)
    }
}

impl Drop for Offload {
    fn drop(&mut self) {
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
    }
}

/// Keeps a thread in this runtime's blocking pool, until the future is dropped. If a container has used up its tasks, tokio
/// queues blocking work for the threads that a pool has, but panics if it has none.
pub async fn keep_blocking_thread(runtime: Handle) {
    while runtime.spawn_blocking(|| ()).await.is_ok() {
        sleep(KEEP_THREAD_INTERVAL).await;
    }
}

/// Waits for a task, and aborts it when this future is dropped.
pub async fn joined<T>(task: JoinHandle<T>) -> Result<T> {
    let outcome = AbortOnDropHandle::new(task).await;
    outcome.map_err(task_error)
}

/// The error for a request whose task has panicked, or was dropped by a runtime that is shutting down.
fn task_error(error: tokio::task::JoinError) -> ServerError {
    if error.is_panic() {
        ServerError::Other("etcdserver: the request handler panicked".into())
    } else {
        ServerError::Stopped
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use futures_util::future::join_all;
    use kvstore::{
        Store, StoreConfig,
        backend::memory::MemoryBackend,
        pb::etcdserverpb::{InternalRaftRequest, PutRequest, RangeRequest},
    };
    use prost::Message;

    use super::*;

    const DEADLINE: Duration = Duration::from_secs(20);

    /// A store with a range of this many bytes.
    fn store(bytes: usize) -> (Store, RangeRequest) {
        let mut store = Store::open_on(
            StoreConfig::new("unused"),
            Arc::new(MemoryBackend::default()),
        )
        .unwrap();
        for key in 0..4_u8 {
            let put = PutRequest {
                key: vec![b'k', key].into(),
                value: vec![7; bytes / 4].into(),
                ..Default::default()
            };
            let request = InternalRaftRequest {
                id: 1,
                put: Some(put),
                ..Default::default()
            };
            let index = u64::from(key) + 1;
            let result = store.apply(index, 1, &request.encode_to_vec().into());
            result.unwrap().outcome.unwrap();
        }
        store.publish().unwrap();
        let range = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..Default::default()
        };
        (store, range)
    }

    #[tokio::test]
    async fn a_canceled_read_stops_immediately() {
        let offload = Offload::start().unwrap();
        let (store, range) = store(1000);
        let (started_tx, started_rx) = mpsc::channel();
        let (finished_tx, finished_rx) = mpsc::channel();
        let reader = store.reader();
        let read = offload.read(&reader, move |reader| {
            started_tx.send(()).unwrap();
            let outcome = loop {
                if let Err(error) = reader.range(&range) {
                    break error;
                }
            };
            finished_tx.send(outcome.clone()).unwrap();
            Err::<(), _>(outcome)
        });
        // The read runs twice: the first run is stopped because it is long.
        let second_run = async {
            for _ in 0..2 {
                while started_rx.try_recv().is_err() {
                    tokio::task::yield_now().await;
                }
            }
        };
        tokio::select! {
            _ = read => panic!("it ended by itself"),
            () = second_run => {}
        }
        for _ in 0..2 {
            let result = finished_rx.recv_timeout(DEADLINE);
            assert_eq!(result, Ok(ApplyError::Interrupted));
        }
    }

    #[tokio::test]
    async fn concurrent_long_reads_are_limited_and_do_not_delay_short_ones() {
        let offload = Offload::start().unwrap();
        let permits = offload.long_reads.available_permits();
        let (large, large_range) = store(2 * SHORT_READ_BYTES);
        let (small, small_range) = store(1000);
        let (running_tx, running_rx) = mpsc::channel();
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let release_rx = Arc::new(parking_lot::Mutex::new(release_rx));
        let reader = large.reader();
        let long_read = || {
            let running_tx = running_tx.clone();
            let release_rx = Arc::clone(&release_rx);
            let range = large_range.clone();
            offload.read(&reader, move |reader| {
                let response = reader.range(&range)?;
                running_tx.send(()).unwrap();
                // Returns when the channel is closed.
                let _ = release_rx.lock().recv();
                Ok(response.count)
            })
        };
        let long_reads = join_all((0..permits + 2).map(|_| long_read()));
        let short_read = async {
            while running_rx.try_recv().is_err() {
                tokio::task::yield_now().await;
            }
            let reader = small.reader();
            let read = offload.read(&reader, move |reader| reader.range(&small_range));
            let response = tokio::time::timeout(DEADLINE, read).await.unwrap();
            assert_eq!(response.unwrap().count, 4);
            assert!(running_rx.try_iter().count() < permits);
            drop(release_tx);
        };
        let (counts, ()) = tokio::join!(long_reads, short_read);
        assert!(counts.iter().all(|count| *count == Ok(4)));
    }

    #[tokio::test]
    async fn hung_disk_reads_do_not_starve_cpu_bound_jobs() {
        let offload = Offload::start().unwrap();
        let threads = offload.disk.permits.available_permits();
        let disk = Arc::new(parking_lot::RwLock::new(()));
        let started = Arc::new(AtomicUsize::new(0));
        let (release_tx, release_rx) = mpsc::channel::<()>();
        let (locked_tx, locked_rx) = mpsc::channel();
        let hung_disk = Arc::clone(&disk);
        let fault = thread::spawn(move || {
            let _guard = hung_disk.write();
            locked_tx.send(()).unwrap();
            // Returns when the channel is closed.
            let _ = release_rx.recv();
        });
        locked_rx.recv().unwrap();
        // Each request is canceled, as happens when a client's deadline expires.
        for client in 1..=10 * threads {
            let disk = Arc::clone(&disk);
            let count = Arc::clone(&started);
            let read = offload.disk().run(move || {
                count.fetch_add(1, Relaxed);
                drop(disk.read());
            });
            let wait_for_start = async {
                while started.load(Relaxed) < client.min(threads) {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                biased;
                _ = read => panic!("the disk hangs"),
                () = wait_for_start => {}
            }
        }
        assert_eq!(timeout(DEADLINE, offload.compute(|| 7)).await, Ok(Ok(7)));
        // The tasks of the canceled requests finish in the background.
        while offload.disk.runtime.metrics().num_alive_tasks() > offload.runtimes.len() {
            tokio::task::yield_now().await;
        }
        drop(release_tx);
        fault.join().unwrap();
        assert_eq!(offload.disk().run(|| 7).await, Ok(7));
        assert_eq!(started.load(Relaxed), threads);
    }

    #[tokio::test]
    async fn reads_that_are_not_polled_hold_no_permit() {
        let offload = Offload::start().unwrap();
        let (store, range) = store(2 * SHORT_READ_BYTES);
        let reader = store.reader();
        let long_read = || {
            let range = range.clone();
            Box::pin(offload.read(&reader, move |reader| Ok(reader.range(&range)?.count)))
        };
        let poll_time = Duration::from_millis(50);
        let permits = offload.long_reads.available_permits();
        let held_permits = offload.long_reads.acquire_many(permits as u32).await;
        let mut paused_long: Vec<_> = (0..permits).map(|_| long_read()).collect();
        assert!(
            timeout(poll_time, join_all(&mut paused_long))
                .await
                .is_err()
        );
        let threads = offload.disk.permits.available_permits();
        let held_permits = (
            held_permits,
            offload.disk.permits.acquire_many(threads as u32).await,
        );
        let short_read = |_| Box::pin(offload.disk().run(|| ()));
        let mut paused_short: Vec<_> = (0..threads).map(short_read).collect();
        let _ = timeout(poll_time, join_all(&mut paused_short)).await;
        drop(held_permits);
        assert_eq!(timeout(DEADLINE, long_read()).await, Ok(Ok(4)));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn only_bulk_work_has_a_lower_priority() {
        let niceness = || {
            let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
            let mut fields = stat.rsplit_once(") ").unwrap().1.split(' ');
            fields.nth(16).unwrap().parse::<i32>().unwrap()
        };
        let offload = Offload::start().unwrap();
        let normal = niceness();
        let measure_both = |_| async {
            let bulk = offload.bulk().run(niceness).await.unwrap();
            (bulk, offload.disk().run(niceness).await.unwrap())
        };
        assert_eq!(
            join_all((0..50).map(measure_both)).await,
            [((normal + 5).min(19), normal); 50]
        );
    }

    #[tokio::test]
    async fn a_panic_fails_only_its_request() {
        let offload = Offload::start().unwrap();
        let result = offload.compute(|| panic!("on purpose")).await;
        let text = "etcdserver: the request handler panicked".into();
        assert_eq!(result, Err::<(), _>(ServerError::Other(text)));
        let test_thread = thread::current().id();
        let offload_thread = offload.serve(async { thread::current().id() }).await;
        assert_ne!(offload_thread, Ok(test_thread));
    }
}
