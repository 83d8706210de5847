use std::{
    cell::RefCell,
    collections::HashMap,
    process::Command,
    sync::{Condvar, Mutex, mpsc},
    thread,
    time::{Duration, Instant, SystemTime},
};

use tokio::{runtime::Builder, task::JoinSet};

use super::*;

/// Runs threads that sleep, lock, and wait for each other. Returns the order of their actions.
fn run_contending_threads() -> (Vec<u32>, Vec<u32>) {
    let keys: HashMap<u32, ()> = (0..6).map(|key| (key, ())).collect();
    let gate = (Mutex::new(0), Condvar::new());
    let (sender, receiver) = mpsc::sync_channel(2);
    let order = thread::scope(|scope| {
        for number in 0..4 {
            let sender = sender.clone();
            let gate = &gate;
            scope.spawn(move || {
                for round in 0..20 {
                    thread::sleep(Duration::from_secs((number * 7 + round % 3).into()));
                    sender.send(number).unwrap();
                    let mut pass_count = gate.0.lock().unwrap();
                    *pass_count += 1;
                    gate.1.notify_one();
                    drop(
                        gate.1
                            .wait_timeout(pass_count, Duration::from_secs(3))
                            .unwrap(),
                    );
                }
            });
        }
        drop(sender);
        receiver.iter().collect()
    });
    (order, keys.into_keys().collect())
}

#[test]
fn seed_determines_thread_order_and_hash_map_order() {
    let first = simulate(1, false, run_contending_threads);
    assert_eq!(simulate(1, false, run_contending_threads), first);
    let other = simulate(2, false, run_contending_threads);
    assert_ne!(other.0, first.0);
    assert_ne!(other.1.checksum, first.1.checksum);
}

#[test]
fn simulated_threads_have_one_processor() {
    let processors = || thread::available_parallelism().unwrap().get();
    assert_eq!(simulate(1, false, processors).0, 1);
}

#[test]
fn sleep_takes_no_real_time() {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    let real_start = Instant::now();
    let ((elapsed, wall), summary) = simulate(1, false, || {
        let instant = Instant::now();
        let wall = SystemTime::now();
        thread::spawn(|| thread::sleep(YEAR)).join().unwrap();
        (instant.elapsed(), wall.elapsed().unwrap())
    });
    assert!(elapsed >= YEAR && wall >= YEAR && summary.time >= YEAR);
    assert!(real_start.elapsed() < YEAR);
}

/// A thread-local value whose destructor wakes another thread and waits for it.
struct HandshakeOnDrop(mpsc::Sender<()>, mpsc::Receiver<()>);

impl Drop for HandshakeOnDrop {
    fn drop(&mut self) {
        self.0.send(()).unwrap();
        self.1.recv().unwrap();
    }
}

#[test]
fn destructors_of_thread_local_values_may_wait_for_other_threads() {
    thread_local!(static FAREWELL: RefCell<Option<HandshakeOnDrop>> = const { RefCell::new(None) });
    let run = || {
        let (exiting_tx, exiting_rx) = mpsc::channel();
        let (ack_tx, ack_rx) = mpsc::channel();
        let thread = thread::spawn(move || FAREWELL.set(Some(HandshakeOnDrop(exiting_tx, ack_rx))));
        exiting_rx.recv().unwrap();
        thread::sleep(Duration::from_secs(1));
        ack_tx.send(()).unwrap();
        thread.join().unwrap();
    };
    assert_eq!(simulate(3, false, run), simulate(3, false, run));
}

/// Runs tokio tasks that use timers, blocking threads, channels and parking_lot locks.
fn run_tokio_tasks(mut builder: Builder) -> Vec<u32> {
    let runtime = builder.enable_time().build().unwrap();
    let order = Arc::new((
        parking_lot::Mutex::new(Vec::new()),
        parking_lot::Condvar::new(),
    ));
    runtime.block_on(async {
        let mut tasks = JoinSet::new();
        for number in 0..6 {
            let order = order.clone();
            tasks.spawn(async move {
                for _ in 0..20 {
                    let order = order.clone();
                    let push = move || {
                        let mut numbers = order.0.lock();
                        numbers.push(number);
                        order.1.notify_all();
                        order.1.wait_for(&mut numbers, Duration::from_millis(2));
                    };
                    let push_task = tokio::task::spawn_blocking(push);
                    let _ = tokio::time::timeout(Duration::from_millis(1), push_task).await;
                    tokio::task::yield_now().await;
                }
            });
        }
        tasks.join_all().await;
    });
    drop(runtime);
    Arc::into_inner(order).unwrap().0.into_inner()
}

/// Runs tasks with the seed from the environment. `seed_determines_tokio_task_order` runs this test in new processes,
/// because tokio's random numbers also depend on how many runtimes were created before.
#[test]
fn tokio_tasks_run_to_completion() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    for builder in [Builder::new_current_thread, Builder::new_multi_thread] {
        let (order, summary) = simulate(seed, false, || run_tokio_tasks(builder()));
        println!("order: {order:?} {summary:?}");
        assert_eq!(order.len(), 120);
    }
}

#[test]
fn seed_determines_tokio_task_order() {
    let orders = |seed: &str| {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args([
            "--nocapture",
            "--exact",
            "system::tests::tokio_tasks_run_to_completion",
        ]);
        let output = command.env("SEED", seed).output().unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        // On one core, the test harness prints the test's name on the same line as its first output.
        let orders = text.lines().filter(|line| line.contains("order: "));
        orders.map(String::from).collect::<Vec<_>>()
    };
    let first = orders("1");
    assert_eq!(first.len(), 2);
    assert_eq!(orders("1"), first);
    assert_ne!(orders("2"), first);
}
