//! Automatic space management: keeps the database below its quota by defragmenting and compacting it, and disarms this
//! member's `NOSPACE` alarm.
//!
//! The decisions are made in `rules`, and each member only considers its own database size. Invariant: only compactions
//! and alarm requests are proposed, both of which etcd members can apply.

mod ages;
mod largest;
mod peer_kinds;
mod rules;

use std::{fs, io, path::PathBuf, sync::Arc, time::Duration};

use kvstore::{
    ApplyError, FatalError, KeyInterval, Request,
    auth::Identity,
    bolt::files::{remove_if_exists, sync_parent},
    pb::etcdserverpb::{AlarmRequest, AlarmType, CompactionRequest, alarm_request::AlarmAction},
    quota::Quota,
};
use node_config::{AutoCompaction, Config, space::CompactionAtQuota};
use node_go::duration;
use node_member_core::{
    backend::ServerBackend,
    error::{Result, ServerError},
    server::RunningMember,
};
use node_telemetry::metrics::{
    SharedRecorder,
    upkeep::{self, SpaceMetrics},
};
use tokio::{
    sync::oneshot::{self, error::TryRecvError},
    task::spawn_blocking,
    time::{Instant, sleep},
};
use transport_core::MemberId;

use self::{
    ages::AgesFile,
    largest::largest_prefixes,
    peer_kinds::PeerKinds,
    rules::{Limits, MAX_ROUTINE_DEFRAG_DELAY, Rules, SpaceUsage, Step},
};

/// Interval between checks of the database size.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The Kubernetes API server writes this key before each compaction. Its compactions retain the history of the last
/// `KUBERNETES_RETENTION`.
const KUBERNETES_KEY: &[u8] = b"compact_rev_key";
const KUBERNETES_RETENTION: Duration = Duration::from_secs(5 * 60);
/// Delay before logging an alarm that this member will not clear, and the interval at which that message is repeated.
const ALARM_LOG_DELAY: Duration = Duration::from_secs(60);
const ALARM_LOG_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// A defragmentation in progress, with the file size and free bytes from before it started.
struct RunningDefrag {
    result_rx: oneshot::Receiver<Result<(), FatalError>>,
    size: u64,
    free: u64,
}

struct SpaceTask {
    member: Arc<RunningMember>,
    metrics: SpaceMetrics,
    limits: Limits,
    rules: Rules,
    ages_file: AgesFile,
    running_defrag: Option<RunningDefrag>,
    peer_kinds: PeerKinds,
    /// Whether the database file was full when this member's NOSPACE alarm was raised. If not, the alarm was raised
    /// manually. The [`marker_path`] file persists this flag, so that it survives a restart with a larger quota.
    was_full: bool,
    /// When the database file was last seen full. This is reset once an alarm caused by that state can no longer be
    /// pending.
    full_at: Option<Instant>,
    /// When to next log the alarms that this member will not clear.
    alarm_log_due: Option<Duration>,
    started: Instant,
}

/// Runs space management until the future is dropped.
pub async fn run(member: Arc<RunningMember>, recorder: SharedRecorder) {
    let config = &member.config;
    let speed = config.upkeep_speed;
    let (retention, retained_revisions) = history_retention(config);
    let limits = Limits {
        quota: Quota::new(config.quota_backend_bytes).limit(),
        auto_defrag: config.space.auto_defrag,
        retention,
        retained_revisions,
        // Member IDs are hashes, so this spreads the members' delays evenly.
        routine_defrag_delay: Duration::from_secs(
            member.id().0 % MAX_ROUTINE_DEFRAG_DELAY.as_secs(),
        ),
    };
    upkeep::set_auto_defrag(&recorder, limits.auto_defrag);
    let owner = [member.ids.cluster_id.0, member.id().0];
    let ages_file = AgesFile::new(config.member_dir().join("space.ages"), owner, speed);
    let mut rules = Rules::new(limits);
    rules.ages = ages_file.read(member.reader.revision()).await;
    let mut task = SpaceTask {
        metrics: SpaceMetrics::register(&recorder),
        limits,
        rules,
        ages_file,
        running_defrag: None,
        peer_kinds: PeerKinds::default(),
        was_full: marker_path(&member).exists(),
        full_at: None,
        alarm_log_due: None,
        started: Instant::now(),
        member,
    };
    loop {
        if let Err(error) = task.check().await {
            tracing::warn!(%error, "failed to free space; trying again");
        }
        sleep(CHECK_INTERVAL / speed).await;
    }
}

/// Returns how much history to retain, as a duration (scaled by `upkeep_speed`) and as a number of revisions. In `auto`
/// mode, all history within the auto-compaction retention is retained.
fn history_retention(config: &Config) -> (Duration, i64) {
    // Configured durations are in real time, whereas the space rules use a clock that is scaled by `upkeep_speed`.
    let scaled = |time: Duration| time.saturating_mul(config.upkeep_speed);
    match (config.space.compaction, config.auto_compaction) {
        (CompactionAtQuota::After(retention), _) => (scaled(retention), 0),
        (_, AutoCompaction::Periodic(period)) => (scaled(period).max(KUBERNETES_RETENTION), 0),
        (_, AutoCompaction::Revisions(count)) => {
            (KUBERNETES_RETENTION, count.try_into().unwrap_or(i64::MAX))
        }
        (_, AutoCompaction::Off) => (KUBERNETES_RETENTION, 0),
    }
}

fn marker_path(member: &RunningMember) -> PathBuf {
    member.config.member_dir().join("space.full")
}

impl SpaceTask {
    /// Returns the current time for the space rules: the time since this task started, scaled by `upkeep_speed`.
    fn now(&self) -> Duration {
        self.started
            .elapsed()
            .saturating_mul(self.member.config.upkeep_speed)
    }

    async fn check(&mut self) -> Result<()> {
        let member = self.member.clone();
        let reader = &member.reader;
        // A single large request can trigger the alarm, and the file may have shrunk since the last check.
        let request_bytes = member.config.max_request_bytes;
        let may_have_been_full = self
            .rules
            .is_full(reader.size().saturating_add(request_bytes))
            || (self.running_defrag.as_ref())
                .is_some_and(|defrag| self.rules.is_near_quota(defrag.size));
        self.poll_defrag(self.now());
        self.record_fullness(may_have_been_full).await;
        self.update_marker().await;
        let may_compact = self.may_compact() && !self.is_corrupt();
        if may_compact && self.rules.may_fill_etcd_peer(reader.size_in_use()) {
            self.peer_kinds.refresh(&member, self.now()).await;
        }
        let usage = SpaceUsage {
            size: reader.size(),
            in_use: reader.size_in_use(),
            revision: reader.revision(),
            compacted: reader.compact_revision(),
            is_compacting: reader.finished_compaction() < reader.compact_revision(),
            is_defragmenting: self.running_defrag.is_some(),
            has_alarm: self.was_full && self.alarmed_members().contains(&member.id()),
            is_disk_full: member.disk_is_full(),
            may_compact,
            has_etcd_peers: self.peer_kinds.has_etcd(&member),
        };
        // Read the clock after the revision, so that the revision's age is never overestimated.
        let now = self.now();
        let step = self.rules.next(now, usage);
        // Revision ages are only persisted when usage is high enough that a compaction may become necessary.
        let is_needed = may_compact && self.rules.may_fill_etcd_peer(usage.in_use);
        let ages = is_needed.then_some(&self.rules.ages);
        self.ages_file
            .save_if_due(now, ages, self.limits.retention)
            .await;
        match step {
            // Skip routine defragmentation of a corrupt database, because it could hit the corruption and terminate the
            // member. That risk is only worth taking when space is running out.
            Some(Step::Defrag(rules::ROUTINE_DEFRAG_REASON)) if reader.has_found_corruption() => {}
            Some(Step::Defrag(reason)) => self.start_defrag(reason, usage),
            Some(Step::Compact(revision)) => self.compact(revision).await?,
            Some(Step::Disarm(alarm_duration)) if self.disarm(member.id()).await? => {
                let alarm_duration =
                    Duration::from_secs((alarm_duration / member.config.upkeep_speed).as_secs());
                let size = go_fmt::bytes(usage.size);
                let rejected_for = duration::format(alarm_duration);
                tracing::info!(size, refused_for = rejected_for, "cleared the space alarm");
            }
            Some(Step::LogUsage) => self.log_usage(usage).await?,
            Some(Step::Disarm(_)) | None => {}
        }
        self.check_other_alarms(now).await
    }

    /// Returns the members with an active NOSPACE alarm.
    fn alarmed_members(&self) -> Vec<MemberId> {
        let alarms = self.member.reader.alarms().into_iter();
        let alarms = alarms.filter(|alarm| alarm.alarm() == AlarmType::Nospace);
        alarms.map(|alarm| MemberId(alarm.member_id)).collect()
    }

    /// Whether a CORRUPT alarm is active. Space management proposes nothing while it is, because etcd 3.5 stops
    /// enforcing the CORRUPT alarm when the last NOSPACE alarm is cleared. An etcd 3.5 member would then apply puts
    /// that other members reject.
    fn is_corrupt(&self) -> bool {
        let alarms = self.member.reader.alarms();
        alarms
            .iter()
            .any(|alarm| alarm.alarm() == AlarmType::Corrupt)
    }

    fn may_compact(&self) -> bool {
        let mut is_kubernetes = false;
        let key = KeyInterval::One(KUBERNETES_KEY);
        match self.member.config.space.compaction {
            CompactionAtQuota::Off => false,
            CompactionAtQuota::After(_) => true,
            // Auto compaction would discard the expired history anyway. It cannot be relied on to do so in time,
            // because its timer resets on every restart.
            CompactionAtQuota::Auto
                if self.member.config.auto_compaction != AutoCompaction::Off =>
            {
                true
            }
            CompactionAtQuota::Auto => {
                let result =
                    (self.member.reader).for_each_size(key, &mut |_, _| is_kubernetes = true);
                result.is_ok() && is_kubernetes
            }
        }
    }

    /// Remembers that the database file was full. The entry that raises the alarm may only be applied after the file
    /// has shrunk again, especially after a restart.
    async fn record_fullness(&mut self, is_full: bool) {
        let is_old =
            |full_at: Instant| full_at.elapsed() > 2 * self.member.config.request_timeout();
        if is_full {
            self.full_at = Some(Instant::now());
        } else if self.full_at.is_some_and(is_old)
            && self.member.wait_linearizable().await.is_ok()
            && !self.alarmed_members().contains(&self.member.id())
        {
            self.full_at = None;
        }
    }

    /// Creates or removes the marker file that records that this member's NOSPACE alarm was caused by a full database.
    async fn update_marker(&mut self) {
        let is_alarm_active = || self.alarmed_members().contains(&self.member.id());
        let was_full = if self.was_full {
            // After a restart, the alarm entry may not have been applied yet.
            is_alarm_active() || self.member.wait_linearizable().await.is_err() || is_alarm_active()
        } else {
            is_alarm_active() && self.full_at.is_some()
        };
        if std::mem::replace(&mut self.was_full, was_full) == was_full {
            return;
        }
        let marker = marker_path(&self.member);
        let write_task = spawn_blocking(move || {
            if was_full {
                drop(fs::File::create(&marker)?)
            } else {
                remove_if_exists(&marker)?
            }
            sync_parent(&marker)
        });
        if let Err(error) = write_task.await.map_err(io::Error::other).flatten() {
            tracing::warn!(%error, "failed to record the cause of the NOSPACE alarm");
        }
    }

    fn start_defrag(&mut self, reason: &str, usage: SpaceUsage) {
        let quota = self.limits.quota.map(go_fmt::bytes);
        let in_use = go_fmt::bytes(usage.in_use);
        let free = usage.size.saturating_sub(usage.in_use);
        tracing::info!(
            reason,
            size = go_fmt::bytes(usage.size),
            in_use,
            quota,
            "shrinking the database"
        );
        let (result_tx, result_rx) = oneshot::channel();
        // Sending only fails during shutdown.
        self.member
            .reader
            .defragment(|outcome| drop(result_tx.send(outcome)));
        let size = usage.size;
        self.running_defrag = Some(RunningDefrag {
            result_rx,
            size,
            free,
        });
    }

    fn poll_defrag(&mut self, now: Duration) {
        let Some(defrag) = &mut self.running_defrag else {
            return;
        };
        match defrag.result_rx.try_recv() {
            Err(TryRecvError::Empty) => return,
            Ok(Ok(())) => self.metrics.shrinks.increment(1),
            Ok(Err(error)) => tracing::warn!(%error, "failed to shrink the database"),
            // A snapshot has replaced the database.
            Err(TryRecvError::Closed) => {}
        }
        let size = self.member.reader.size();
        let in_use = self.member.reader.size_in_use();
        self.metrics
            .freed
            .increment(defrag.size.saturating_sub(size));
        // Compare free space rather than file size, so that concurrent writes do not make the defragmentation look
        // ineffective.
        let reclaimed = defrag.free.saturating_sub(size.saturating_sub(in_use));
        self.rules.record_defrag(now, defrag.free, reclaimed);
        self.running_defrag = None;
    }

    async fn compact(&self, revision: i64) -> Result<()> {
        let retention = duration::format(self.limits.retention / self.member.config.upkeep_speed);
        tracing::warn!(
            revision,
            kept = retention,
            "compacting to stay below the quota"
        );
        let physical = false;
        let request = Request::Compaction(CompactionRequest { revision, physical });
        match self.member.propose_as(Identity::default(), request).await {
            Ok(_) => self.metrics.compactions.increment(1),
            // Another member compacted first.
            Err(ServerError::Apply(ApplyError::Compacted)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Clears a member's NOSPACE alarm. Returns false if the alarm turns out to be gone already, or must stay active.
    async fn disarm(&self, member: MemberId) -> Result<bool> {
        self.member.wait_linearizable().await?;
        if !self.alarmed_members().contains(&member) || self.is_corrupt() {
            return Ok(false);
        }
        let request = Request::Alarm(AlarmRequest {
            action: AlarmAction::Deactivate as i32,
            member_id: member.0,
            alarm: AlarmType::Nospace as i32,
        });
        self.member.propose_as(Identity::default(), request).await?;
        self.metrics.disarms.increment(1);
        Ok(true)
    }

    async fn log_usage(&self, usage: SpaceUsage) -> Result<()> {
        let offload = &self.member.offload;
        let reader = &self.member.reader;
        let ranked_by = |rank| offload.read(reader, move |reader| largest_prefixes(reader, rank));
        let (bytes, mut largest) = ranked_by(|sizes| sizes.live_bytes).await?;
        let is_mostly_live = bytes >= usage.in_use / 2;
        if !is_mostly_live {
            (_, largest) = ranked_by(|sizes| sizes.history_bytes).await?;
        }
        let live = go_fmt::bytes(bytes);
        let history = go_fmt::bytes(usage.in_use.saturating_sub(bytes));
        let hint = "run `etcdctl du` for details";
        if is_mostly_live {
            tracing::error!(live, largest, hint, "live data fills the quota");
        } else if usage.may_compact {
            tracing::warn!(
                history,
                live,
                largest,
                hint,
                "key history fills the quota, but is too recent to be compacted automatically"
            );
        } else {
            tracing::warn!(
                history,
                live,
                largest,
                hint,
                "key history fills the quota and is not being compacted; set --auto-compaction-retention"
            );
        }
        Ok(())
    }

    /// Clears the alarms of removed members, and logs the alarms that this member will not clear.
    async fn check_other_alarms(&mut self, now: Duration) -> Result<()> {
        let member = &self.member;
        let mut remaining = Vec::new();
        for id in self.alarmed_members() {
            if self.limits.auto_defrag && member.reader.is_removed(id) && self.disarm(id).await? {
                tracing::info!(removed_member_id = %id, "cleared the space alarm of a removed member");
            } else if id != member.id() || !self.was_full || self.is_corrupt() {
                remaining.push(id);
            }
        }
        if remaining.is_empty() {
            self.alarm_log_due = None;
        } else if now >= *self.alarm_log_due.get_or_insert(now + ALARM_LOG_DELAY) {
            self.alarm_log_due = Some(now + ALARM_LOG_INTERVAL);
            remaining
                .into_iter()
                .for_each(|id| self.log_uncleared_alarm(id));
        }
        Ok(())
    }

    fn log_uncleared_alarm(&self, id: MemberId) {
        match self.member.reader.member(id) {
            _ if self.is_corrupt() => {
                tracing::warn!(member_id = %id, "not clearing the NOSPACE alarm while a CORRUPT alarm is active");
            }
            Some(other) if id != self.member.id() => tracing::warn!(
                name = other.name,
                endpoints = other.client_urls.join(","),
                "another member's NOSPACE alarm is still active; if that member runs upstream etcd, run `etcdctl \
                 defrag` on it, then `etcdctl alarm disarm`"
            ),
            _ => tracing::warn!(
                member_id = %id,
                "not clearing a NOSPACE alarm that was raised manually, restored from a backup or left by an earlier \
                 version; clear it with `etcdctl alarm disarm`"
            ),
        }
    }
}
