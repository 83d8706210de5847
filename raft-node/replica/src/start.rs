//! Member startup, in this order: port, log, state, transport and node.
//!
//! Startup runs on the raft runtime, so that the tasks and sockets it creates belong to that runtime. Blocking work
//! runs on separate threads.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use raft_node::{ClusterId, DurableLog, DurableLogOptions, Node, wal::Metadata};
use raft_node_runtime::marker::MarkerKind;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use transport_http::{
    Transport, TransportConfig,
    client::Client,
    net::{Connector, PeerUrl},
};

use crate::{
    bookmark::Bookmark,
    boot::{self, BootPlan},
    bootstrap::{self, Survivor},
    directory,
    error::StartError,
    machine::{Machine, SnapshotState},
    metrics::Metrics,
    port::Network,
    settings::{InitialStateSource, Settings},
    shared::Shared,
    snapshots::Snapshots,
    state::Application,
    supervisor::Supervisor,
    wire::{Inbound, Outbound},
};

/// Starts a member. Returns once it has applied the committed entries in its log, or has shut down.
pub(crate) async fn start<S: Application>(
    settings: Settings,
    url: PeerUrl,
    network: Network,
    state: S,
) -> Result<Arc<Supervisor<S>>, StartError> {
    let (listener, opened) = run_blocking(move || {
        let metrics = Metrics::new(settings.recorder.clone());
        let (connector, listener) = network.open(&url, settings.bind, &metrics.recorder)?;
        let options = settings.log_options(&metrics.recorder);
        let stored = directory::read_bookmark(&state)?;
        let needs_log = stored.is_some() && settings.initial_state == InitialStateSource::Provided;
        let log = directory::open(&settings, &options, needs_log)?;
        Ok((
            listener,
            OpenedMember {
                settings,
                url,
                metrics,
                connector,
                options,
                log,
                state: Box::new(state),
                stored_bookmark: stored,
                survivor: None,
            },
        ))
    })
    .await?;
    let client = Client::with_connector(opened.connector.clone(), opened.settings.report_timeout());
    let logged_cluster = opened.log.as_ref().map(|log| log.metadata().cluster_id);
    let plan = match boot::plan(
        &opened.settings,
        opened.url.as_str(),
        logged_cluster,
        &client,
    )
    .await
    {
        // Write a marker file, because the cluster that replaced this one may be unreachable the next time this member
        // starts.
        Err(StartError::Replaced(reason)) if logged_cluster.is_some() => {
            return run_blocking(move || {
                directory::prevent_restart(&opened.settings, MarkerKind::Replaced, &reason);
                Err(StartError::Replaced(reason))
            })
            .await;
        }
        plan => plan?,
    };
    let cluster = plan.cluster;
    let opened = run_blocking(move || opened.with_survivor(cluster)).await?;
    if let Some(survivor) = &opened.survivor {
        survivor.check(&client).await?;
    }
    let url = opened.url.to_string();
    let known_membership = plan.newest_membership();
    let supervisor = Arc::new(run_blocking(move || opened.run(plan)).await?);
    let task_supervisor = supervisor.clone();
    let local_url = url.clone();
    let wait_for_rejection = async move {
        let settings = &task_supervisor.settings;
        let shared = &task_supervisor.shared;
        if !shared.is_participating.load(Relaxed)
            && let Err(rejection) =
                boot::complete_startup_checks(settings, &local_url, shared, &client).await
        {
            return rejection;
        }
        // Keep checking whether a recovery has replaced this cluster. This requires polling, because members of the new
        // cluster never contact members of the old one.
        loop {
            tokio::time::sleep(settings.election_timeout * 3).await;
            let unconnected_reports = task_supervisor
                .fetch_reports(|id| task_supervisor.peers.active_since(id).is_none())
                .await;
            if let Err(rejection) = boot::check_not_replaced(shared.cluster, &unconnected_reports) {
                return rejection;
            }
        }
    };
    tokio::spawn(supervisor.clone().supervise(listener, wait_for_rejection));
    supervisor.wait_ready().await;
    let membership = std::cmp::max_by_key(
        known_membership,
        supervisor.shared.membership(),
        |membership| membership.version,
    );
    // Only warn, because the log may not have the URL change yet, or the member may be reachable at both URLs.
    if let Some(local) = membership
        .member(supervisor.shared.id)
        .filter(|local| local.url != url && !supervisor.settings.addresses.contains_key(&local.id))
    {
        tracing::warn!(
            local_member_id = %local.id, listen_url = url, member_url = local.url,
            "the cluster lists a different URL for this member, so it may never catch up; correct `listen`, or call \
             `set_url` if the member has moved"
        );
    }
    for id in supervisor
        .settings
        .addresses
        .keys()
        .filter(|id| membership.member(**id).is_none())
    {
        tracing::warn!(local_member_id = %supervisor.shared.id, member_id = %id, "the `addresses` setting overrides the \
         URL of a member ID that is not in the cluster; check the ID");
    }
    Ok(supervisor)
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    spawn_blocking(work).await.map_err(StartError::failed)?
}

/// A member whose directory has been read but not yet modified.
struct OpenedMember<S> {
    settings: Settings,
    url: PeerUrl,
    metrics: Metrics,
    connector: Arc<dyn Connector>,
    options: DurableLogOptions,
    log: Option<DurableLog>,
    state: Box<S>,
    /// The bookmark in the application's storage.
    stored_bookmark: Option<Bookmark>,
    survivor: Option<Survivor>,
}

impl<S: Application> OpenedMember<S> {
    /// Opens the old directory if `cluster` is to be recovered from it. This function blocks.
    fn with_survivor(mut self, cluster: ClusterId) -> Result<Self, StartError> {
        if let InitialStateSource::Survivor(dir) = &self.settings.initial_state
            && self.log.as_ref().is_none_or(DurableLog::is_empty)
            && !bootstrap::is_resumed(self.stored_bookmark.as_ref(), cluster)
        {
            self.survivor = Some(Survivor::open(
                &self.settings,
                dir,
                self.stored_bookmark.as_ref(),
            )?);
        }
        Ok(self)
    }

    /// Starts the transport and the node. This function blocks.
    fn run(self, plan: BootPlan) -> Result<Supervisor<S>, StartError> {
        let OpenedMember {
            settings,
            options,
            metrics,
            ..
        } = self;
        let known_membership = plan.newest_membership();
        let id = settings.id;
        let cluster = plan.cluster;
        let metadata = Metadata {
            node_id: id,
            cluster_id: cluster,
        };
        let snapshots = Snapshots {
            disk: options.disk.clone(),
            dir: options.snap_dir.clone(),
            cluster,
        };
        let has_inherited_state = settings.initial_state != InitialStateSource::Provided;
        let is_empty = self.log.as_ref().is_none_or(DurableLog::is_empty);
        if self.log.is_none() && bootstrap::is_resumed(self.stored_bookmark.as_ref(), cluster) {
            // The application's storage has a commit, and the log is always created before the first commit, so the log
            // must have been lost.
            return Err(directory::missing_log_error(&settings));
        } else if is_empty && plan.initial_members.is_empty() && settings.is_initial_member() {
            return Err(boot::cluster_mismatch_error(&settings));
        }
        let is_bootstrapping = !plan.initial_members.is_empty()
            && is_empty
            && (self.stored_bookmark.is_none()
                || has_inherited_state
                || bootstrap::is_resumed(self.stored_bookmark.as_ref(), cluster));
        let open_log = || {
            self.log
                .map_or_else(|| directory::create(&settings, &options, metadata), Ok)
        };
        let (log, state, mut bookmark, snapshot_state) = if is_bootstrapping {
            let initial_state = bootstrap::prepare(
                &settings,
                &plan,
                self.state,
                self.stored_bookmark,
                self.survivor,
            )?;
            let mut log = open_log()?;
            let (state, bookmark) =
                initial_state.bootstrap(&settings, &plan, &snapshots, &mut log)?;
            let snapshot_state = SnapshotState::new(snapshots.clone(), bookmark.index);
            (log, state, bookmark, snapshot_state)
        } else {
            let log = open_log()?;
            let (state, bookmark, snapshot_state) =
                directory::load(&snapshots, &log, self.state, self.stored_bookmark)?;
            (log, state, bookmark, snapshot_state)
        };
        directory::sync_bootstrap_record(
            &settings,
            cluster,
            &mut bookmark.membership.bootstrap_record,
        )
        .map_err(StartError::io(format!(
            "write in {}",
            settings.dir.display()
        )))?;
        let app_applied_index = directory::applied_index(&*state)?;
        if has_inherited_state && !bookmark.membership.bootstrap_record.has_inherited_state {
            return Err(boot::cluster_mismatch_error(&settings));
        } else if app_applied_index > log.last_index() {
            return Err(StartError::Damaged(format!(
                "the state machine's storage has applied index {app_applied_index}, but the Raft log ends at {}; a member that \
                 joins needs an empty state",
                log.last_index()
            )));
        }
        if let InitialStateSource::Survivor(old_dir) = &settings.initial_state {
            directory::retire(&settings, old_dir);
        }
        let startup = boot::startup_state(&settings, &bookmark, &log);
        let is_checked = boot::check_reports(&settings, &startup, &plan.reports)?;
        let shared = Arc::new(Shared::new(
            id,
            cluster,
            startup,
            settings.addresses.clone(),
            &metrics.recorder,
        ));
        shared.is_participating.store(is_checked, Relaxed);
        *shared.state.write() = Some(state);

        let mut config = TransportConfig::new(id, cluster);
        config.advertise_urls = vec![self.url.to_string()];
        config.merges_posted_appends = true;
        config.connector = self.connector;
        config.recorder = metrics.recorder.clone();
        config.snapshot_sink = Arc::new(snapshots.clone());
        config.limits.snapshot_bytes_per_second = settings.snapshot_bytes_per_second;
        let inbound = Inbound {
            shared: shared.clone(),
            snapshots: snapshots.clone(),
        };
        let peers = Transport::start(config, Arc::new(inbound)).map_err(StartError::failed)?;
        // The other member may be lagging, so use its membership only if it is newer than the local one.
        if known_membership.version > bookmark.membership.version {
            for member in known_membership.members() {
                peers
                    .add_peer(member.id, &[shared.member_url(member.id, member.url)])
                    .map_err(StartError::failed)?;
            }
        }

        let dropped_fields = settings.dropped_fields.clone();
        let machine = Machine::new(
            shared.clone(),
            peers.clone(),
            bookmark,
            snapshot_state,
            dropped_fields,
            app_applied_index,
        );
        let outbound = Arc::new(Outbound {
            shared: shared.clone(),
            peers: peers.clone(),
        });
        let node = Node::start(
            settings.node_config(metadata, &metrics.recorder),
            log.catch_up_by_size(settings.catch_up_commands.is_none()),
            machine,
            outbound,
        );
        let node = Arc::new(node.map_err(|error| match error {
            raft_node::StartError::Storage(error) => directory::log_start_error(&settings, error),
            other => directory::classify_error(other.corruption(), other),
        })?);
        // This is the only place that sets the node, so it cannot fail.
        let _ = shared.node.set(Arc::downgrade(&node));
        tracing::info!(local_member_id = %id, cluster_id = %cluster, url = %self.url, "started the replica");
        Ok(Supervisor {
            settings,
            shared,
            node,
            peers,
            metrics,
            snapshots,
            has_lost_data: false.into(),
            requests: Default::default(),
            stopping: CancellationToken::new(),
            closed: CancellationToken::new(),
        })
    }
}
