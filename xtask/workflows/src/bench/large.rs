//! `cargo xtask bench large`: routine operations on a database that is much larger than memory.
//!
//! Each member runs under a memory limit, starts with a cold page cache, and serves a writer throughout. The files are
//! first aged with random updates and compactions. Times are compared with one sequential read of the database file, so
//! that the targets do not depend on the disk.
//!
//! `--case` selects "one member", "two members" or "three members". The last uses 60% of the keys, to save disk space.

use std::{
    fs::{self, File},
    io::Read,
    path::PathBuf,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kvstore::pb::etcdserverpb::{DefragmentRequest, MemberRemoveRequest, StatusRequest};
use serde_json::json;
use testkit::request;
use xtask::cluster::Member;

use super::{
    Container,
    clients::Clients,
    measurement::Kind::Plain,
    median,
    puts::{key_name, load},
    report::Report,
    rounds::Binaries,
    usage::{bytes_read, peak_mb},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    process::eventually,
    steps::remove_and_add,
    workers::distribute,
    workspace,
};

const VALUE_BYTES: usize = 1200;
/// The space that a key takes in an aged file.
const FILE_BYTES_PER_KEY: u64 = 1500;
/// Disk space per member for the WAL, and for what the writers add.
const SPARE_BYTES: u64 = 3 << 30;
const MEMORY_LIMIT: u64 = 4 << 30;
const AGING_ROUNDS: usize = 2;
const PAGE_KEYS: u64 = 500;
const DOWNTIME: Duration = Duration::from_secs(60);
const STEP_TIMEOUT: Duration = Duration::from_secs(3600);

/// Puts per second, and the size of their values.
type WriteLoad = (u32, usize);
const LIGHT_WRITES: WriteLoad = (100, 256);
const FREQUENT_WRITES: WriteLoad = (5000, 256);
const LARGE_WRITES: WriteLoad = (1000, 20_000);

/// Runs the benchmark.
pub fn bench(keys: u64, case: &str, binaries: &Binaries, report: &mut Report) -> Result<()> {
    let [run_one_member, run_two_members, run_three_members] =
        ["one member", "two members", "three members"].map(|name| name.contains(case));
    ensure!(
        run_one_member || run_two_members || run_three_members,
        "--case must be one, two or three"
    );
    let cluster_keys = keys / 5 * 3;
    // While a member is being replaced, the writer can add up to the same amount of data again to the databases and the
    // leader's WAL.
    let space = [
        (run_one_member, 1, keys),
        (run_two_members, 2, keys),
        (run_three_members, 3, 2 * cluster_keys),
    ];
    for (_, members, keys) in space.into_iter().filter(|(is_selected, ..)| *is_selected) {
        check_free_space(members * (keys * FILE_BYTES_PER_KEY + SPARE_BYTES))?;
    }
    let containers = (0..3).map(|_| Container::new(MEMORY_LIMIT));
    let containers: Vec<_> = containers.collect::<Result<_>>()?;
    let server = binaries.server()?;
    let clients = &Clients::build()?;
    let new_cluster = |size| {
        let mut cluster = Cluster::new(&vec![&*server; size], &["--quota-backend-bytes=-1"])?;
        for (member, container) in cluster.members.iter_mut().zip(&containers) {
            member.launcher = container.launcher().into();
        }
        anyhow::Ok(cluster)
    };
    if run_one_member || run_two_members {
        let mut cluster = new_cluster(2)?;
        let learner = cluster.members.remove(1);
        cluster.run(|cluster| {
            let client = &load_and_age(cluster, keys)?;
            with_writer(clients, client, LIGHT_WRITES, || {
                let read_time = cold_start(cluster, report)?;
                if run_two_members {
                    add_member(cluster, learner, client, read_time, report)?;
                }
                if run_one_member {
                    measure_list_pages(client, keys, report)?;
                    compact_and_defragment(&cluster.members[0], client, keys, report)?;
                }
                Ok(())
            })
        })?;
    }
    if run_three_members {
        new_cluster(3)?.run(|cluster| recover_follower(cluster, clients, cluster_keys, report))?;
    }
    Ok(())
}

fn check_free_space(required_bytes: u64) -> Result<()> {
    let dir = workspace::target_subdir("clusters")?;
    let sizes = rustix::fs::statvfs(&dir)?;
    let free_bytes = sizes.f_bavail * sizes.f_frsize;
    ensure!(
        free_bytes >= required_bytes,
        "{} has {} GiB free, but this run needs {} GiB; free some space or lower --keys",
        dir.display(),
        free_bytes >> 30,
        required_bytes.div_ceil(1 << 30)
    );
    Ok(())
}

/// Loads the keys and ages the files. Returns a client of the leader.
fn load_and_age(cluster: &mut Cluster, keys: u64) -> Result<Client> {
    let leader = cluster.leader()?;
    let client = Client::with_timeout(&cluster.members[leader].client_url, STEP_TIMEOUT)?;
    for tenth in 0..10 {
        eprintln!("loading {keys} keys: {}%", 10 * tenth);
        let range = keys * tenth / 10..keys * (tenth + 1) / 10;
        block_on(load(&client.endpoint, range, VALUE_BYTES))?;
    }
    for round in 1..=AGING_ROUNDS {
        eprintln!("aging the database: round {round} of {AGING_ROUNDS}");
        update_two_percent(&client, keys)?;
        compact(&client)?;
    }
    Ok(client)
}

fn update_two_percent(client: &Client, keys: u64) -> Result<()> {
    let sampled_keys =
        rand::seq::index::sample(&mut rand::rng(), keys as usize, keys as usize / 50);
    let batches: Vec<_> = sampled_keys.into_vec().chunks(100).map(Vec::from).collect();
    let update = |client: Client, batch: Vec<usize>| async move {
        let put = |key| request::put(key_name(key as u64), [b'u'; VALUE_BYTES]);
        let txn = request::txn(batch.into_iter().map(put));
        client.call(txn).await?;
        Ok(())
    };
    block_on(distribute(
        vec![client.clone(); 4],
        batches.into_iter(),
        update,
    ))
}

fn compact(client: &Client) -> Result<()> {
    let compaction = request::physical_compaction(block_on(client.revision())?);
    Ok(block_on(client.call(compaction)).map(drop)?)
}

/// Runs `work` while clients write at a fixed rate. Returns the rate of successful puts.
fn with_writer(
    clients: &Clients,
    leader: &Client,
    (rate, value_bytes): WriteLoad,
    work: impl FnOnce() -> Result<()>,
) -> Result<f64> {
    let writer = clients.start(&json!({
        "load": "paced",
        "url": leader.endpoint,
        "puts_per_second": rate,
        "value_bytes": value_bytes,
    }))?;
    work()?;
    let achieved_rate = writer.stop()?["puts_per_second"].as_f64();
    achieved_rate.context("the writer did not report its rate")
}

/// Kills and restarts the member. Returns the time for one sequential read of its database.
fn cold_start(cluster: &mut Cluster, report: &mut Report) -> Result<f64> {
    eprintln!("reading the file, then restarting the member");
    cluster.members[0].kill();
    let mut file = evict_from_page_cache(&cluster.members[0])?;
    let mut buffer = vec![0; 1 << 20];
    let read_time = timed(|| {
        while file.read(&mut buffer)? > 0 {}
        Ok(())
    })?;
    evict_from_page_cache(&cluster.members[0])?;
    let seconds = timed(|| {
        cluster.start(0)?;
        cluster.members[0].wait_healthy(STEP_TIMEOUT)
    })?;
    let measurements = [
        ("file size (GB)", file.metadata()?.len() as f64 / 1e9),
        ("sequential read (s)", read_time),
        ("time (s)", seconds),
        ("peak memory (MB)", peak_mb(&cluster.members)?),
    ];
    add_measurements(report, "cold start", &measurements);
    require_at_most(report, "time ÷ sequential read", seconds / read_time, 1.3);
    Ok(read_time)
}

fn add_member(
    cluster: &mut Cluster,
    learner: Member,
    client: &Client,
    read_time: f64,
    report: &mut Report,
) -> Result<()> {
    eprintln!("adding a member");
    let response = block_on(client.call(request::add_learner(&learner.peer_url)))?;
    let seconds = timed(|| {
        cluster.join(learner)?;
        cluster.members[1].wait_healthy(STEP_TIMEOUT)
    })?;
    let peak = ("peak memory (MB)", peak_mb(&cluster.members)?);
    add_measurements(report, "adding a member", &[("time (s)", seconds), peak]);
    require_at_most(report, "time ÷ sequential read", seconds / read_time, 4.0);
    cluster.members[1].kill();
    cluster.wipe(1)?;
    cluster.members.truncate(1);
    let id = response.member.unwrap_or_default().id;
    Ok(block_on(client.call(MemberRemoveRequest { id })).map(drop)?)
}

/// Reads the first and the last page of a list at a fixed revision, as a Kubernetes API server does.
fn measure_list_pages(client: &Client, keys: u64, report: &mut Report) -> Result<()> {
    let revision = eventually(DOWNTIME, || block_on(client.revision()))?;
    let page_ms = |first| {
        let mut page = request::range_at(key_name(first), key_name(keys), revision);
        page.limit = PAGE_KEYS as i64;
        let read = |_| timed(|| Ok(block_on(client.call(page.clone())).map(drop)?));
        anyhow::Ok(1e3 * median((0..21).map(read).collect::<Result<_>>()?))
    };
    let first_page_ms = page_ms(0)?;
    let last_page_ms = page_ms(keys - PAGE_KEYS)?;
    let measurements = [
        ("first page (ms)", first_page_ms),
        ("last page (ms)", last_page_ms),
    ];
    add_measurements(report, "a page of a list", &measurements);
    require_at_most(
        report,
        "first page ÷ last page",
        first_page_ms / last_page_ms,
        2.0,
    );
    Ok(())
}

fn compact_and_defragment(
    member: &Member,
    client: &Client,
    keys: u64,
    report: &mut Report,
) -> Result<()> {
    eprintln!("compacting");
    update_two_percent(client, keys)?;
    let size = evict_from_page_cache(member)?.metadata()?.len();
    let before = bytes_read(member)?;
    let seconds = timed(|| compact(client))?;
    let read_fraction = (bytes_read(member)? - before) / size as f64;
    let measurements = [("time (s)", seconds)];
    add_measurements(report, "compacting 2% of the keys", &measurements);
    require_at_most(report, "bytes read ÷ file size", read_fraction, 0.3);
    eprintln!("defragmenting");
    let seconds = timed(|| Ok(block_on(client.call(DefragmentRequest {})).map(drop)?))?;
    let size = fs::metadata(db_path(member))?.len();
    let measurements = [
        ("time (s)", seconds),
        ("file size (GB)", size as f64 / 1e9),
        ("peak memory (MB)", peak_mb([member])?),
    ];
    add_measurements(report, "defragmentation", &measurements);
    Ok(())
}

/// Stops a follower for a while, and then replaces it.
fn recover_follower(
    cluster: &mut Cluster,
    clients: &Clients,
    keys: u64,
    report: &mut Report,
) -> Result<()> {
    let client = &load_and_age(cluster, keys)?;
    let follower = (cluster.leader()? + 1) % 3;
    let term = || anyhow::Ok(block_on(client.call(StatusRequest {}))?.raft_term);
    for (name, writes, is_replaced) in [
        ("a follower is stopped for 60 s", FREQUENT_WRITES, false),
        ("a follower is replaced", LARGE_WRITES, true),
    ] {
        eprintln!("{name}");
        let first_term = term()?;
        let mut seconds = 0.0;
        let rate = with_writer(clients, client, writes, || {
            cluster.members[follower].kill();
            if is_replaced {
                remove_and_add(cluster, follower, false)?;
            } else {
                evict_from_page_cache(&cluster.members[follower])?;
                sleep(DOWNTIME);
                cluster.start(follower)?;
            }
            // The health check includes a linearizable read, which succeeds only once the member has caught up.
            seconds = timed(|| cluster.members[follower].wait_healthy(STEP_TIMEOUT))?;
            Ok(())
        })?;
        let measurements = [
            ("time to catch up (s)", seconds),
            ("puts per second", rate),
            ("peak memory (MB)", peak_mb(&cluster.members)?),
        ];
        add_measurements(report, name, &measurements);
        let shortfall = 1.0 - rate / f64::from(writes.0);
        require_at_most(
            report,
            "share of the write rate that was not reached",
            shortfall.max(0.0),
            0.05,
        );
        let snapshots = cluster.members[follower].metric("etcd_network_snapshot_receive_success");
        let snapshots = snapshots.unwrap_or_default();
        require_at_most(report, "snapshots", snapshots, is_replaced.into());
        require_at_most(report, "elections", (term()? - first_term) as f64, 0.0);
    }
    Ok(())
}

fn db_path(member: &Member) -> PathBuf {
    member.data_dir.join("member/snap/db")
}

/// Drops the member's database from the page cache, and returns the open file.
fn evict_from_page_cache(member: &Member) -> Result<File> {
    let path = db_path(member);
    let file = File::open(&path).with_context(|| format!("cannot open {}", path.display()))?;
    // The kernel does not drop dirty pages.
    file.sync_all()?;
    #[cfg(target_os = "linux")]
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    Ok(file)
}

/// Returns how many seconds `work` takes.
fn timed(work: impl FnOnce() -> Result<()>) -> Result<f64> {
    let start = Instant::now();
    work().map(|()| start.elapsed().as_secs_f64())
}

fn add_measurements(report: &mut Report, step: &str, measurements: &[(&'static str, f64)]) {
    let measurements = measurements
        .iter()
        .map(|(name, value)| Plain.measurement(name, *value));
    report.add(step, &[measurements.collect()], &[]);
}

fn require_at_most(report: &mut Report, name: &str, value: f64, target: f64) {
    let text = format!("{name}: {value:.2}, with a target of at most {target}");
    report.require(value <= target, &text);
}
