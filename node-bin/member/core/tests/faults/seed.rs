//! The successive processes of one seed, and the checks at the start of each.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use kvstore::Response;
use raft_node::{ProposeError, disk::fault::FaultDisk};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use testkit::request;
use tokio::runtime::Builder;

use crate::{
    disk::{Area, FaultKind, FaultPlan, InstrumentedDisk, Operation},
    member::{FlushSettings, SeedSettings, SimulatedMember},
    model::{Ledger, Model, hash},
    workload::{Workload, revision},
};

/// Number of processes with a planned fault. They are followed by one process without a fault.
const PROCESSES: usize = 5;
/// Timeout of one process. A member that takes longer is stuck.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Coverage counters of all seeds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    pub processes: u64,
    pub acknowledged: u64,
    /// Requests without a response that were applied.
    pub indeterminate_applied: u64,
    pub indeterminate_lost: u64,
    pub segment_cuts: u64,
    pub snapshots: u64,
    pub released_segments: u64,
    pub areas: [AreaCoverage; 3],
    pub faults_at_startup: u64,
    pub kills: u64,
    pub power_losses: u64,
    pub graceful_stops: u64,
    /// Starts at which the WAL had entries that were missing from the store.
    pub replays: u64,
    pub compactions: u64,
}

/// Coverage of one disk area.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AreaCoverage {
    pub operations: u64,
    pub power_losses: u64,
    pub io_errors: u64,
    pub torn_writes: u64,
    pub interrupted_syncs: u64,
    pub interrupted_metadata_ops: u64,
}

impl Coverage {
    pub(crate) fn add(&mut self, other: Coverage) {
        let Coverage { areas, .. } = other;
        for (total, other_area) in self.areas.iter_mut().zip(areas) {
            total.operations += other_area.operations;
            total.power_losses += other_area.power_losses;
            total.io_errors += other_area.io_errors;
            total.torn_writes += other_area.torn_writes;
            total.interrupted_syncs += other_area.interrupted_syncs;
            total.interrupted_metadata_ops += other_area.interrupted_metadata_ops;
        }
        self.processes += other.processes;
        self.acknowledged += other.acknowledged;
        self.indeterminate_applied += other.indeterminate_applied;
        self.indeterminate_lost += other.indeterminate_lost;
        self.segment_cuts += other.segment_cuts;
        self.snapshots += other.snapshots;
        self.released_segments += other.released_segments;
        self.faults_at_startup += other.faults_at_startup;
        self.kills += other.kills;
        self.power_losses += other.power_losses;
        self.graceful_stops += other.graceful_stops;
        self.replays += other.replays;
        self.compactions += other.compactions;
    }

    fn record_disk(&mut self, disk: &InstrumentedDisk) {
        let events = disk.counters();
        self.segment_cuts += events.segment_cuts;
        self.snapshots += events.snapshots;
        self.released_segments += events.released_segments;
        for (area, operations) in self.areas.iter_mut().zip(events.operations) {
            area.operations += operations;
        }
        if let Some(injected) = disk.injected() {
            let area = &mut self.areas[injected.area as usize];
            match injected.fault_kind {
                FaultKind::PowerLoss => area.power_losses += 1,
                FaultKind::Fail(_) => area.io_errors += 1,
            }
            match injected.kind {
                Operation::Write => area.torn_writes += 1,
                Operation::Sync | Operation::SyncDir => area.interrupted_syncs += 1,
                Operation::Metadata | Operation::Resize => area.interrupted_metadata_ops += 1,
            }
        }
    }
}

/// Outcome of a request for its client.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    /// Succeeded, with the revision of the response if it has one.
    Acknowledged(Option<i64>),
    /// Rejected; it was not applied.
    Rejected,
    /// No response; it may have been applied.
    Indeterminate,
}

/// The simulation of one member under one seed.
pub(crate) struct SeedRun {
    rng: StdRng,
    settings: SeedSettings,
    disk: FaultDisk,
    ledger: Arc<Ledger>,
    model: Model,
    workload: Workload,
    outcomes: HashMap<u64, Outcome>,
    /// Requests of earlier processes that are not checked yet.
    unchecked_requests: Vec<u64>,
    /// The last index that the store reported as durable.
    durable_index: u64,
    /// Current step, for error reports.
    phase: &'static str,
}

impl SeedRun {
    pub(crate) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        SeedRun {
            settings: SeedSettings::generate(&mut rng),
            rng,
            disk: FaultDisk::new(seed),
            ledger: Arc::default(),
            model: Model::new(),
            workload: Workload::new(),
            outcomes: HashMap::new(),
            unchecked_requests: Vec::new(),
            durable_index: 0,
            phase: "nothing",
        }
    }

    /// Runs all processes, each on the disk that the previous one left.
    pub(crate) fn run(mut self, coverage: &mut Coverage) -> Result<(), String> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| error.to_string())?;
        let outcome = (0..=PROCESSES).try_for_each(|process| {
            let plan = (process < PROCESSES).then(|| self.plan()).flatten();
            let result = runtime.block_on(async {
                tokio::time::timeout(PROCESS_TIMEOUT, self.run_process(plan, coverage)).await
            });
            let result = result.unwrap_or_else(|_| Err("somebody waits for ever".into()));
            result.map_err(|error| {
                let phase = self.phase;
                let settings = self.settings;
                format!("life {process}, {phase}, {plan:?}, {settings:?}: {error}")
            })
        });
        // Does not wait: a stuck thread must not delay the report.
        runtime.shutdown_background();
        outcome
    }

    fn plan(&mut self) -> Option<FaultPlan> {
        let rng = &mut self.rng;
        let (area, max) = match rng.random_range(0..10) {
            0 => return None,
            1..4 => (Some(Area::Wal), 160),
            4..6 => (Some(Area::Snap), 20),
            6..9 => (Some(Area::Store), 160),
            _ => (None, 300),
        };
        // Half of the faults occur early.
        let max = if rng.random_bool(0.5) { max } else { max / 4 };
        let fault_kind = match rng.random_range(0..5) {
            0 => FaultKind::Fail(std::io::ErrorKind::StorageFull),
            1 => FaultKind::Fail(std::io::ErrorKind::Other),
            _ => FaultKind::PowerLoss,
        };
        Some(FaultPlan {
            area,
            nth: rng.random_range(1..=max),
            fault_kind,
        })
    }

    /// Runs one process: start, check the data, send requests, stop or fail.
    async fn run_process(
        &mut self,
        plan: Option<FaultPlan>,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let disk = InstrumentedDisk::new(self.disk.clone(), plan);
        let flush = FlushSettings::generate(&mut self.rng);
        coverage.processes += 1;
        self.phase = "starting";
        match SimulatedMember::start(
            &disk,
            &self.settings,
            &flush,
            self.rng.random(),
            self.ledger.clone(),
        )
        .await
        {
            Ok(member) => {
                let result = self.check_and_run_workload(&disk, &member, coverage).await;
                let failure = member.failure();
                result.map_err(|error| format!("{error}; the member says {failure:?}"))?;
                self.stop_member(&disk, member, coverage).await?;
            }
            Err(error) => {
                self.check_fault_injected(&disk, &error)?;
                coverage.faults_at_startup += 1;
                self.disk = self.crash_process(&disk, coverage);
            }
        }
        coverage.record_disk(&disk);
        self.ledger.violation().map_or(Ok(()), Err)
    }

    /// Accepts an error only if the disk has reported a fault.
    fn check_fault_injected(
        &self,
        disk: &InstrumentedDisk,
        error: &dyn std::fmt::Display,
    ) -> Result<(), String> {
        match disk.injected() {
            Some(_) => Ok(()),
            None => Err(format!("without any fault: {error}")),
        }
    }

    /// Crashes the process and returns the disk for the next one.
    fn crash_process(&mut self, disk: &InstrumentedDisk, coverage: &mut Coverage) -> FaultDisk {
        let has_lost_power = disk
            .injected()
            .is_some_and(|injected| injected.fault_kind == FaultKind::PowerLoss);
        if has_lost_power || self.rng.random_bool(0.5) {
            coverage.power_losses += 1;
            disk.lose_power()
        } else {
            coverage.kills += 1;
            disk.kill()
        }
    }

    async fn stop_member(
        &mut self,
        disk: &InstrumentedDisk,
        member: SimulatedMember,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        self.phase = "ending";
        if disk.injected().is_none() && self.rng.random_bool(0.2) {
            let durable = member.durable.clone();
            member.stop().await;
            self.durable_index = durable.load(std::sync::atomic::Ordering::Acquire);
            self.disk = disk.kill();
            coverage.graceful_stops += 1;
            return Ok(());
        }
        // Read before the power fails, so that only completed writes count.
        self.durable_index = member.durable();
        self.disk = self.crash_process(disk, coverage);
        member.stop().await;
        Ok(())
    }

    async fn check_and_run_workload(
        &mut self,
        disk: &InstrumentedDisk,
        member: &SimulatedMember,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        self.phase = "waiting for the log to be applied";
        if let Err(error) = member.node.read_index().await {
            coverage.faults_at_startup += 1;
            return self.check_fault_injected(disk, &error);
        }
        self.phase = "looking";
        if let Err(error) = self.check_state(member, coverage) {
            // The store reads rows from the disk, which may have failed.
            let is_read_error = error.contains("reading the store failed");
            return if is_read_error && disk.injected().is_some() {
                Ok(())
            } else {
                Err(error)
            };
        }
        self.phase = "working";
        self.run_workload(disk, member, coverage).await
    }

    /// Checks that the store contains every acknowledged write and nothing else.
    fn check_state(
        &mut self,
        member: &SimulatedMember,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        self.ledger.violation().map_or(Ok(()), Err)?;
        if member.opened_index < self.durable_index {
            return Err(format!(
                "the store is at entry {}, {} was durable",
                member.opened_index, self.durable_index
            ));
        }
        let applied = member.node.status().applied;
        let last = self.ledger.last_index();
        if applied != last {
            return Err(format!(
                "entries up to {applied} are applied, of {last} that were"
            ));
        }
        // One of the entries is the empty entry of the new leader.
        coverage.replays += u64::from(member.opened_index + 1 < applied);
        self.model.catch_up(&self.ledger)?;
        self.check_matches_model(member)?;
        for id in std::mem::take(&mut self.unchecked_requests) {
            self.check_outcome(id, member, coverage)
                .map_err(|error| format!("request {id}: {error}"))?;
        }
        Ok(())
    }

    fn check_matches_model(&self, member: &SimulatedMember) -> Result<(), String> {
        let reader = &member.reader;
        let model = &self.model;
        let revisions = (reader.revision(), reader.compact_revision());
        if revisions != (model.revision(), model.compact_revision) {
            let expected = (model.revision(), model.compact_revision);
            return Err(format!(
                "present and compact revision are {revisions:?} instead of {expected:?}"
            ));
        }
        let all_keys_request = request::all_keys();
        let response = reader
            .range(&all_keys_request)
            .map_err(|error| error.to_string())?;
        let expected = model.rows();
        if response.kvs != expected {
            return Err(format!(
                "the rows are {:?} instead of {expected:?}",
                response.kvs
            ));
        }
        // At the compact revision itself, the hash depends on the progress of the compaction.
        for revision in [
            model.revision(),
            (model.revision() + model.compact_revision) / 2,
        ] {
            if revision > model.compact_revision && revision > 0 {
                let actual = hash(reader, revision)?;
                let expected = model.hash(revision)?;
                if actual != expected {
                    return Err(format!(
                        "HashKV of {revision} is {actual:?} instead of {expected:?}"
                    ));
                }
            }
        }
        if reader.members().len() != 1 {
            return Err(format!("the members are {:?}", reader.members()));
        }
        Ok(())
    }

    fn check_outcome(
        &self,
        id: u64,
        member: &SimulatedMember,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let effect = self.model.effect(id);
        match (self.outcomes[&id], effect) {
            (Outcome::Acknowledged(_), None) => Err("it was acknowledged and is gone".into()),
            (Outcome::Rejected, Some(_)) => Err("it was refused and is there".into()),
            (Outcome::Acknowledged(Some(returned)), Some(effect))
                if returned != effect.revision =>
            {
                Err(format!(
                    "it was answered with revision {returned} and is at {}",
                    effect.revision
                ))
            }
            (Outcome::Acknowledged(_), Some(effect)) => {
                let result = effect.writes.iter().try_for_each(|(key, value)| {
                    self.check_written(member, key, value.as_ref(), effect.revision)
                });
                result.map_err(|error| format!("revision {}: {error}", effect.revision))
            }
            (Outcome::Rejected, None) => Ok(()),
            (Outcome::Indeterminate, effect) => {
                coverage.indeterminate_applied += u64::from(effect.is_some());
                coverage.indeterminate_lost += u64::from(effect.is_none());
                Ok(())
            }
        }
    }

    /// Checks that `key` has this value at `revision`; `None` means deleted.
    fn check_written(
        &self,
        member: &SimulatedMember,
        key: &Bytes,
        value: Option<&Bytes>,
        revision: i64,
    ) -> Result<(), String> {
        if revision < self.model.compact_revision {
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

    /// Sends concurrent requests until enough have completed or the member fails.
    async fn run_workload(
        &mut self,
        disk: &InstrumentedDisk,
        member: &SimulatedMember,
        coverage: &mut Coverage,
    ) -> Result<(), String> {
        let requests = self.rng.random_range(0..60);
        let concurrency = self.rng.random_range(1..10);
        // The process may stop while requests are still in flight.
        let max_responses = requests - self.rng.random_range(0..=requests.min(concurrency));
        let mut in_flight = FuturesUnordered::new();
        let mut sent = 0;
        let mut responses = 0;
        while responses < max_responses {
            while sent < requests && in_flight.len() < concurrency {
                let (id, data) = self.workload.next(&mut self.rng, member.reader.revision());
                self.outcomes.insert(id, Outcome::Indeterminate);
                self.unchecked_requests.push(id);
                sent += 1;
                in_flight.push(async move { (id, member.node.propose(id, data).await) });
            }
            let Some((id, response)) = in_flight.next().await else {
                break;
            };
            responses += 1;
            let outcome = match response {
                Ok(outcome) => {
                    coverage.acknowledged += 1;
                    let is_compaction = matches!(outcome, Ok(Response::Compaction(_)));
                    coverage.compactions += u64::from(is_compaction);
                    Outcome::Acknowledged(outcome.ok().as_ref().and_then(revision))
                }
                Err(error) => {
                    self.check_fault_injected(disk, &error)?;
                    match error {
                        ProposeError::Stopped | ProposeError::DiskFull => Outcome::Indeterminate,
                        _ => Outcome::Rejected,
                    }
                }
            };
            self.outcomes.insert(id, outcome);
            if let Some(failure) = member.failure() {
                self.check_fault_injected(disk, &failure)?;
                break;
            }
        }
        Ok(())
    }
}
