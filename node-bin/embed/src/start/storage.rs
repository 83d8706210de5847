//! The third stage of startup: opens or creates the WAL and the database, and checks that Raft may start on them.
//!
//! Invariant: the store is opened for writing only after every check of the existing files has passed.

use std::{sync::Arc, time::Instant};

use kvstore::{Store, Stored, membership::Member};
use node_config::{Config, discovery::Discovery, features, url};
use node_lifecycle::MembershipMode;
use node_member_core::{
    bootstrap::{
        boot::{self, Boot, BootError},
        dropper_check::DropperCheck,
        lost_data,
        peer_check::{PeerCheck, StartKind},
        plan::BootPlan,
    },
    peer_port::PeerSecurity,
    peers::peer_client::PeerClient,
};
use node_telemetry::{log::starting, metrics::SharedRecorder};
use node_upkeep::{corruption, restore_check, tasks::ShutdownReason, versions};
use raft_node::{
    DurableLog, DurableLogError,
    disk::RealDisk,
    wal::{Metadata, salvage},
};
use tokio::sync::watch;
use transport_core::{MemberId, handshake::Version};
use transport_http::client::Client;

use super::{StartError, StartOptions, running::StartupState, settings, store, takeover, version};

/// A member's WAL and store, ready for Raft.
pub(super) struct Storage {
    pub log: DurableLog,
    pub store: Store,
    /// When joining a cluster, the other members and their peer URLs.
    pub remotes: Vec<(MemberId, Vec<String>)>,
    pub recovered: Recovered,
}

/// What recovery has established about a member.
pub(super) struct Recovered {
    /// The configuration, with a server version that fits the cluster's.
    pub config: Arc<Config>,
    pub ids: Metadata,
    pub startup_state: StartupState,
    pub data_version: Option<Version>,
    /// Holds the reason why the member terminates. The store reports its failures here as soon as it is open.
    pub shutdown_reason: Arc<watch::Sender<Option<ShutdownReason>>>,
}

/// A WAL and a database that belong together.
struct CheckedFiles {
    log: DurableLog,
    stored: Stored,
    /// This member's record after all entries, including uncommitted ones.
    final_record: Option<Member>,
    /// Whether there is no other member after those entries.
    is_alone: bool,
    startup_state: StartupState,
}

impl Storage {
    pub(super) async fn recover(
        config: Arc<Config>,
        recorder: &SharedRecorder,
        security: &PeerSecurity,
        options: &StartOptions,
        check: &PeerCheck,
    ) -> Result<Storage, StartError> {
        let client = Client::with_connector(security.connector(), config.peer_dial_timeout());
        let peers = PeerClient::new(client.clone(), None);
        let Boot {
            log,
            restarted,
            remotes,
        } = open_log(&config, recorder, options, &peers, check).await?;
        let ids = log.metadata();

        let open_started = Instant::now();
        let checked_files = check_files(&config, log, restarted, options, check).await?;
        let startup_state = checked_files.startup_state;
        let is_alone = checked_files.is_alone;
        let has_restored_log = is_restored(&checked_files.log);
        let shutdown_reason = Arc::new(watch::Sender::new(None));
        let (log, store) = open_store(
            &config,
            recorder,
            &shutdown_reason,
            checked_files,
            restarted,
        )
        .await?;
        let reader = store.reader();
        // After a crash, the store may not show that another member has joined, so leave that case to the periodic check.
        if is_alone {
            check_rivals(DropperCheck {
                config: &config,
                ids,
                reader: &reader,
                last_term: log.term(log.last_index()).unwrap_or(0),
                peers: &peers,
            })
            .await?;
        }
        let restored_at = has_restored_log.then(|| reader.revision());
        let unconfirmed = unconfirmed_revision(&config, ids.node_id, restored_at).await?;
        options.gate.set_unconfirmed_revision(unconfirmed);
        let config =
            version::match_cluster_version(config, reader.cluster_version(), &peers, &remotes)
                .await;
        let elapsed = open_started.elapsed();
        starting::restored(
            &config,
            (ids.node_id, ids.cluster_id),
            &reader,
            elapsed,
            restarted,
        );
        let data_version =
            versions::data_version_at_start(config.server_version, &reader.membership());

        if restarted && config.features.in_effect(&features::INITIAL_CORRUPT_CHECK) {
            let peers = PeerClient::new(client, Some(ids.cluster_id));
            corruption::check_at_start(&peers, &reader, ids.node_id, config.request_timeout())
                .await
                .inspect_err(|error| tracing::error!(%error, "checkInitialHashKV failed"))?;
        }
        Ok(Storage {
            log,
            store,
            remotes,
            recovered: Recovered {
                config,
                ids,
                startup_state,
                data_version,
                shutdown_reason,
            },
        })
    }

    /// Warns if the cluster has recorded other peer URLs for this member than those that it advertises now.
    pub(super) fn warn_about_changed_peer_urls(&self) {
        let advertised = url::strings(&self.recovered.config.advertise_peer_urls);
        let membership = self.store.reader().membership();
        if let Some(recorded_member) = membership.member(self.recovered.ids.node_id)
            && recorded_member.peer_urls != advertised
        {
            tracing::warn!(
                "recorded-peer-urls" = recorded_member.peer_urls.join(","),
                "advertised-peer-urls" = advertised.join(","),
                "this member got a new peer port, at which other members cannot reach it; listen on the recorded URLs \
                 instead of port 0"
            );
        }
    }
}

/// Opens the WAL. If there is none, creates one by bootstrapping or joining a cluster.
async fn open_log(
    config: &Arc<Config>,
    recorder: &SharedRecorder,
    options: &StartOptions,
    peers: &PeerClient,
    check: &PeerCheck,
) -> Result<Boot, StartError> {
    let plan = &options.plan;
    let log_options = settings::log_options(config, recorder.clone());
    if takeover::install_recovery(config, &log_options, check).await? {
        options.gate.set_recovered();
    }
    let is_initialized = DurableLog::exists(&log_options)?;
    let wal_dir = config.wal_dir();
    if let Ok(Some(ids)) = boot::blocking(move || salvage::owner(&RealDisk, &wal_dir)).await? {
        check.announce_restart(ids);
    }
    if let Some(Discovery::Unusable(flag, reason)) = config.discovery
        && !is_initialized
        && *plan == BootPlan::FromFlags
    {
        return Err(StartError::Discovery(flag, reason));
    }
    starting::starting(config, is_initialized);
    store::check_log(config, plan, &log_options)?;
    // The other modes bootstrap only after all initial members have reported that they are empty.
    let is_static = matches!(options.mode, MembershipMode::Static);
    let check = (options.awaits_majority && is_static).then_some(check);
    let boot = boot::boot(config, plan, &log_options, peers, check).await;
    Ok(boot?)
}

/// Fences a recovered member if a separately recovered one outranks it. Once Raft runs, it would serve clients,
/// and tell the other cluster's member that it was removed.
async fn check_rivals(check: DropperCheck<'_>) -> Result<(), BootError> {
    match check.find_rival(check.rival_urls().await).await {
        Some(rival) => Err(DurableLogError::Lost(check.fence(&rival).await.to_string()).into()),
        None => Ok(()),
    }
}

/// Whether the log is as a restore has written it. No leader has term 1.
fn is_restored(log: &DurableLog) -> bool {
    log.snapshot().is_some() && log.term(log.last_index()) == Some(1)
}

async fn unconfirmed_revision(
    config: &Arc<Config>,
    id: MemberId,
    restored_at: Option<i64>,
) -> Result<Option<i64>, BootError> {
    let path = config.member_dir().display().to_string();
    let config = config.clone();
    let result =
        boot::blocking(move || restore_check::unconfirmed_revision(&config, id, restored_at));
    (result.await?).map_err(|source| BootError::Directory { path, source })
}

/// Checks that the database fits the WAL, and that both still belong to this member's cluster.
async fn check_files(
    config: &Arc<Config>,
    log: DurableLog,
    restarted: bool,
    options: &StartOptions,
    check: &PeerCheck,
) -> Result<CheckedFiles, StartError> {
    let id = log.metadata().node_id;
    let check_marker = || {
        lost_data::check(config, id)
            .map_err(|lost| BootError::Log(DurableLogError::Lost(lost.to_string())))
    };
    if !config.force_new_cluster {
        check_marker()?;
    }
    // No leader has term 1, so such a log has only the entries of a bootstrap.
    if log.snapshot().is_none() && log.term(log.last_index()) == Some(1) {
        options.gate.set_bootstrapped();
    }
    let owned_config = config.clone();
    let (check_result, log) =
        boot::blocking(move || (store::check(&owned_config, &log), log)).await?;
    let (stored, stored_member) = check_result?;
    let startup_state = StartupState {
        bootstrapped_alone: lost_data::has_bootstrapped_alone(&log),
        // The first entry adds the first member.
        has_unapplied_requests: stored
            .has_unapplied_requests(log.entries().get(1..).unwrap_or_default()),
        is_restored: stored.is_restored(),
    };
    let ids = log.metadata();
    let members = stored_member.members.clone();
    let final_record = (stored_member.final_members.iter())
        .find(|member| member.id == id)
        .cloned();
    let is_alone = stored_member
        .final_members
        .iter()
        .all(|member| member.id == id);
    if config.force_new_cluster && restarted {
        takeover::check_forced_start(config, check, ids, &members, &stored_member.removed).await?;
    }
    let unconfirmed = options
        .mode
        .check_stored(config, &options.plan, stored_member);
    if let Some(data) = unconfirmed.await.map_err(StartError::Lifecycle)? {
        return Err(StartError::Unconfirmed(data));
    }
    // A forced start removes the marker, so it must have passed the other checks first.
    if config.force_new_cluster {
        check_marker()?;
    } else if is_restored(&log) && options.awaits_majority {
        let first_start = check.before_first_start(StartKind::Restored, ids, &members);
        first_start.await.map_err(BootError::from)?;
    }
    Ok(CheckedFiles {
        log,
        stored,
        final_record,
        is_alone,
        startup_state,
    })
}

/// Opens the store on a blocking thread.
async fn open_store(
    config: &Arc<Config>,
    recorder: &SharedRecorder,
    shutdown_reason: &Arc<watch::Sender<Option<ShutdownReason>>>,
    checked_files: CheckedFiles,
    restarted: bool,
) -> Result<(DurableLog, Store), StartError> {
    let config = config.clone();
    let recorder = recorder.clone();
    let shutdown_reason = shutdown_reason.clone();
    let CheckedFiles {
        mut log,
        stored,
        final_record,
        ..
    } = checked_files;
    boot::blocking(move || {
        let mut store = store::open(&config, &log, stored, recorder, shutdown_reason)?;
        if config.force_new_cluster && restarted {
            store::force_new_cluster(&config, &mut log, &mut store, final_record)?;
        }
        Ok((log, store))
    })
    .await?
}
