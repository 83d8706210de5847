//! The successive processes of one seed, and the checks at the start of each.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use kvstore::Response;
use raft_node::{ProposeError, disk::fault::FaultDisk};
use rand::{Rng, SeedableRng, rngs::StdRng};
use testkit::request;
use tokio::runtime::Builder;

use crate::{
    disk::{Area, FaultKind, FaultPlan, Operation, WatchedDisk},
    member::{FlushSettings, SeedSettings, SimulatedMember},
    model::{Ledger, Model, hash},
    workload::{Workload, revision},
};

/// Number of processes with a planned fault; one without a fault follows.
const PROCESSES: usize = 5;
/// Timeout of one process. A member that takes longer is stuck.
const STUCK: Duration = Duration::from_secs(60);

/// Coverage counters of all seeds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub processes: u64,
    pub acknowledged: u64,
    /// Requests without a response that were applied.
    pub open_survived: u64,
    pub open_vanished: u64,
    pub cuts: u64,
    pub snapshots: u64,
    pub released: u64,
    pub areas: [AreaSeen; 3],
    pub struck_at_start: u64,
    pub killed: u64,
    pub power_lost: u64,
    pub stopped_in_order: u64,
    /// Starts at which the log had entries that the store lacked.
    pub replayed: u64,
    pub compactions: u64,
}

/// Coverage of one disk area.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AreaSeen {
    pub operations: u64,
    pub stops: u64,
    pub fails: u64,
    pub torn_writes: u64,
    pub half_syncs: u64,
    pub half_names: u64,
}

impl Coverage {
    pub(crate) fn add(&mut self, other: Coverage) {
        let Coverage { areas, .. } = other;
        for (to, from) in self.areas.iter_mut().zip(areas) {
            to.operations += from.operations;
            to.stops += from.stops;
            to.fails += from.fails;
            to.torn_writes += from.torn_writes;
            to.half_syncs += from.half_syncs;
            to.half_names += from.half_names;
        }
        self.processes += other.processes;
        self.acknowledged += other.acknowledged;
        self.open_survived += other.open_survived;
        self.open_vanished += other.open_vanished;
        self.cuts += other.cuts;
        self.snapshots += other.snapshots;
        self.released += other.released;
        self.struck_at_start += other.struck_at_start;
        self.killed += other.killed;
        self.power_lost += other.power_lost;
        self.stopped_in_order += other.stopped_in_order;
        self.replayed += other.replayed;
        self.compactions += other.compactions;
    }

    fn disk(&mut self, disk: &WatchedDisk) {
        let events = disk.events();
        self.cuts += events.cuts;
        self.snapshots += events.snapshots;
        self.released += events.released;
        for (area, operations) in self.areas.iter_mut().zip(events.operations) {
            area.operations += operations;
        }
        if let Some(injected) = disk.injected() {
            let area = &mut self.areas[injected.area as usize];
            match injected.fault_kind {
                FaultKind::Stop => area.stops += 1,
                FaultKind::Fail(_) => area.fails += 1,
            }
            match injected.kind {
                Operation::Write => area.torn_writes += 1,
                Operation::Sync | Operation::SyncDir => area.half_syncs += 1,
                Operation::Name | Operation::Length => area.half_names += 1,
            }
        }
    }
}

/// Outcome of a request for its client.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// Succeeded, with the revision of the response if it has one.
    Acknowledged(Option<i64>),
    /// Refused; it was not applied.
    Refused,
    /// No response; it may have been applied.
    Open,
}

/// A member under one seed.
pub(crate) struct Seed {
    random: StdRng,
    settings: SeedSettings,
    disk: FaultDisk,
    ledger: Arc<Ledger>,
    model: Model,
    workload: Workload,
    outcomes: HashMap<u64, Outcome>,
    /// Requests of earlier processes that are not checked yet.
    unchecked: Vec<u64>,
    /// The last index that the store reported as durable.
    durable: u64,
    /// Current step, for error reports.
    doing: &'static str,
}

impl Seed {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Seed {
            settings: SeedSettings::of(&mut random),
            random,
            disk: FaultDisk::new(seed),
            ledger: Arc::default(),
            model: Model::new(),
            workload: Workload::new(),
            outcomes: HashMap::new(),
            unchecked: Vec::new(),
            durable: 0,
            doing: "nothing",
        }
    }

    /// Runs all processes, each on the disk that the previous one left.
    pub(crate) fn run(mut self, seen: &mut Coverage) -> Result<(), String> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| error.to_string())?;
        let outcome = (0..=PROCESSES).try_for_each(|life| {
            let plan = (life < PROCESSES).then(|| self.plan()).flatten();
            let lived = runtime.block_on(async {
                tokio::time::timeout(STUCK, self.run_process(plan, seen)).await
            });
            let lived = lived.unwrap_or_else(|_| Err("somebody waits for ever".into()));
            lived.map_err(|error| {
                let doing = self.doing;
                let settings = self.settings;
                format!("life {life}, {doing}, {plan:?}, {settings:?}: {error}")
            })
        });
        // Does not wait: a stuck thread must not delay the report.
        runtime.shutdown_background();
        outcome
    }

    fn plan(&mut self) -> Option<FaultPlan> {
        let random = &mut self.random;
        let (area, most) = match random.random_range(0..10) {
            0 => return None,
            1..4 => (Some(Area::Wal), 160),
            4..6 => (Some(Area::Snap), 20),
            6..9 => (Some(Area::Store), 160),
            _ => (None, 300),
        };
        // Half of the faults occur early.
        let most = if random.random_bool(0.5) {
            most
        } else {
            most / 4
        };
        let fault_kind = match random.random_range(0..5) {
            0 => FaultKind::Fail(std::io::ErrorKind::StorageFull),
            1 => FaultKind::Fail(std::io::ErrorKind::Other),
            _ => FaultKind::Stop,
        };
        Some(FaultPlan {
            area,
            nth: random.random_range(1..=most),
            fault_kind,
        })
    }

    /// Runs one process: start, check the data, send requests, stop or fail.
    async fn run_process(
        &mut self,
        plan: Option<FaultPlan>,
        seen: &mut Coverage,
    ) -> Result<(), String> {
        let disk = WatchedDisk::new(self.disk.clone(), plan);
        let flush = FlushSettings::of(&mut self.random);
        seen.processes += 1;
        self.doing = "starting";
        match SimulatedMember::start(
            &disk,
            &self.settings,
            &flush,
            self.random.random(),
            self.ledger.clone(),
        )
        .await
        {
            Ok(member) => {
                let lived = self.look_and_work(&disk, &member, seen).await;
                let failure = member.failure();
                lived.map_err(|error| format!("{error}; the member says {failure:?}"))?;
                self.end(&disk, member, seen).await?;
            }
            Err(error) => {
                self.excused(&disk, &error)?;
                seen.struck_at_start += 1;
                self.disk = self.end_process(&disk, seen);
            }
        }
        seen.disk(&disk);
        self.ledger.broken().map_or(Ok(()), Err)
    }

    /// Accepts an error only if the disk has reported a fault.
    fn excused(&self, disk: &WatchedDisk, error: &dyn std::fmt::Display) -> Result<(), String> {
        match disk.injected() {
            Some(_) => Ok(()),
            None => Err(format!("without any fault: {error}")),
        }
    }

    /// Ends the process and returns the disk for the next one.
    fn end_process(&mut self, disk: &WatchedDisk, seen: &mut Coverage) -> FaultDisk {
        let stopped = disk
            .injected()
            .is_some_and(|injected| injected.fault_kind == FaultKind::Stop);
        if stopped || self.random.random_bool(0.5) {
            seen.power_lost += 1;
            disk.lose_power()
        } else {
            seen.killed += 1;
            disk.kill()
        }
    }

    async fn end(
        &mut self,
        disk: &WatchedDisk,
        member: SimulatedMember,
        seen: &mut Coverage,
    ) -> Result<(), String> {
        self.doing = "ending";
        if disk.injected().is_none() && self.random.random_bool(0.2) {
            let durable = member.durable.clone();
            member.stop().await;
            self.durable = durable.load(std::sync::atomic::Ordering::Acquire);
            self.disk = disk.kill();
            seen.stopped_in_order += 1;
            return Ok(());
        }
        // Read before the power fails, so that only completed writes count.
        self.durable = member.durable();
        self.disk = self.end_process(disk, seen);
        member.stop().await;
        Ok(())
    }

    async fn look_and_work(
        &mut self,
        disk: &WatchedDisk,
        member: &SimulatedMember,
        seen: &mut Coverage,
    ) -> Result<(), String> {
        self.doing = "waiting for the log to be applied";
        if let Err(error) = member.node.read_index().await {
            seen.struck_at_start += 1;
            return self.excused(disk, &error);
        }
        self.doing = "looking";
        if let Err(error) = self.check_state(member, seen) {
            // The store reads rows from the disk, which may have failed.
            let unreadable = error.contains("reading the store failed");
            return if unreadable && disk.injected().is_some() {
                Ok(())
            } else {
                Err(error)
            };
        }
        self.doing = "working";
        self.work(disk, member, seen).await
    }

    /// Checks that every acknowledged write exists and nothing else.
    fn check_state(&mut self, member: &SimulatedMember, seen: &mut Coverage) -> Result<(), String> {
        self.ledger.broken().map_or(Ok(()), Err)?;
        if member.opened_at < self.durable {
            return Err(format!(
                "the store is at entry {}, {} was durable",
                member.opened_at, self.durable
            ));
        }
        let applied = member.node.status().applied;
        let last = self.ledger.last();
        if applied != last {
            return Err(format!(
                "entries up to {applied} are applied, of {last} that were"
            ));
        }
        // One of the entries is the empty entry of the new leader.
        seen.replayed += u64::from(member.opened_at + 1 < applied);
        self.model.follow(&self.ledger)?;
        self.same_state(member)?;
        for id in std::mem::take(&mut self.unchecked) {
            self.same_outcome(id, member, seen)
                .map_err(|error| format!("request {id}: {error}"))?;
        }
        Ok(())
    }

    fn same_state(&self, member: &SimulatedMember) -> Result<(), String> {
        let reader = &member.reader;
        let model = &self.model;
        let revisions = (reader.revision(), reader.compact_revision());
        if revisions != (model.revision(), model.compacted) {
            let expected = (model.revision(), model.compacted);
            return Err(format!(
                "present and compact revision are {revisions:?} instead of {expected:?}"
            ));
        }
        let all = request::all_keys();
        let found = reader.range(&all).map_err(|error| error.to_string())?;
        let expected = model.rows();
        if found.kvs != expected {
            return Err(format!(
                "the rows are {:?} instead of {expected:?}",
                found.kvs
            ));
        }
        // At the compact revision itself, the hash depends on the progress of the compaction.
        for revision in [model.revision(), (model.revision() + model.compacted) / 2] {
            if revision > model.compacted && revision > 0 {
                let ours = hash(reader, revision)?;
                let expected = model.hash(revision)?;
                if ours != expected {
                    return Err(format!(
                        "HashKV of {revision} is {ours:?} instead of {expected:?}"
                    ));
                }
            }
        }
        if reader.members().len() != 1 {
            return Err(format!("the members are {:?}", reader.members()));
        }
        Ok(())
    }

    fn same_outcome(
        &self,
        id: u64,
        member: &SimulatedMember,
        seen: &mut Coverage,
    ) -> Result<(), String> {
        let done = self.model.done(id);
        match (self.outcomes[&id], done) {
            (Outcome::Acknowledged(_), None) => Err("it was acknowledged and is gone".into()),
            (Outcome::Refused, Some(_)) => Err("it was refused and is there".into()),
            (Outcome::Acknowledged(Some(returned)), Some(done)) if returned != done.revision => {
                Err(format!(
                    "it was answered with revision {returned} and is at {}",
                    done.revision
                ))
            }
            (Outcome::Acknowledged(_), Some(done)) => {
                let written = done.writes.iter().try_for_each(|(key, value)| {
                    self.is_written(member, key, value.as_ref(), done.revision)
                });
                written.map_err(|error| format!("revision {}: {error}", done.revision))
            }
            (Outcome::Refused, None) => Ok(()),
            (Outcome::Open, done) => {
                seen.open_survived += u64::from(done.is_some());
                seen.open_vanished += u64::from(done.is_none());
                Ok(())
            }
        }
    }

    /// Whether `key` has this value at `revision`; `None` means deleted.
    fn is_written(
        &self,
        member: &SimulatedMember,
        key: &Bytes,
        value: Option<&Bytes>,
        revision: i64,
    ) -> Result<(), String> {
        if revision < self.model.compacted {
            return Ok(());
        }
        let request = request::get_at(key, revision);
        let found = member
            .reader
            .range(&request)
            .map_err(|error| error.to_string())?;
        let found = found.kvs.first().map(|row| (row.mod_revision, &row.value));
        if found != value.map(|value| (revision, value)) {
            return Err(format!("{key:?} is {found:?} instead of {value:?}"));
        }
        Ok(())
    }

    /// Sends several requests at a time until there were enough or the member fails.
    async fn work(
        &mut self,
        disk: &WatchedDisk,
        member: &SimulatedMember,
        seen: &mut Coverage,
    ) -> Result<(), String> {
        let requests = self.random.random_range(0..60);
        let at_a_time = self.random.random_range(1..10);
        // The process may end while requests are running.
        let answers_max = requests - self.random.random_range(0..=requests.min(at_a_time));
        let mut under_way = FuturesUnordered::new();
        let mut made = 0;
        let mut responses = 0;
        while responses < answers_max {
            while made < requests && under_way.len() < at_a_time {
                let (id, data) = self
                    .workload
                    .next(&mut self.random, member.reader.revision());
                self.outcomes.insert(id, Outcome::Open);
                self.unchecked.push(id);
                made += 1;
                under_way.push(async move { (id, member.node.propose(id, data).await) });
            }
            let Some((id, response)) = under_way.next().await else {
                break;
            };
            responses += 1;
            let outcome = match response {
                Ok(outcome) => {
                    seen.acknowledged += 1;
                    let compacted = matches!(outcome, Ok(Response::Compaction(_)));
                    seen.compactions += u64::from(compacted);
                    Outcome::Acknowledged(outcome.ok().as_ref().and_then(revision))
                }
                Err(error) => {
                    self.excused(disk, &error)?;
                    match error {
                        ProposeError::Stopped | ProposeError::DiskFull => Outcome::Open,
                        _ => Outcome::Refused,
                    }
                }
            };
            self.outcomes.insert(id, outcome);
            if let Some(failure) = member.failure() {
                self.excused(disk, &failure)?;
                break;
            }
        }
        Ok(())
    }
}
