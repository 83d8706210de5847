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
    directory,
    error::StartError,
    founding::{self, Survivor},
    machine::{Machine, Saved},
    metrics::Metrics,
    port::Network,
    settings::{FirstState, Settings},
    shared::Shared,
    snapshots::Snapshots,
    state::Application,
    supervisor::Running,
    wire::{Inbound, Outbound},
};

/// Starts a member. Returns once it has applied the committed entries in its log, or has shut down.
pub(crate) async fn start<S: Application>(
    settings: Settings,
    url: PeerUrl,
    network: Network,
    state: S,
) -> Result<Arc<Running<S>>, StartError> {
    let (listener, opened) = blocking(move || {
        let metrics = Metrics::new(settings.recorder.clone());
        let (connector, listener) = network.open(&url, settings.bind, &metrics.recorder)?;
        let options = settings.log(&metrics.recorder);
        let stored = directory::bookmark(&state)?;
        let needs_log = stored.is_some() && settings.first_state == FirstState::Given;
        let log = directory::open(&settings, &options, needs_log)?;
        Ok((
            listener,
            Opened {
                settings,
                url,
                metrics,
                connector,
                options,
                log,
                state: Box::new(state),
                stored,
                survivor: None,
            },
        ))
    })
    .await?;
    let client = Client::over(opened.connector.clone(), opened.settings.report_timeout());
    let logged = opened.log.as_ref().map(|log| log.metadata().cluster_id);
    let place = match boot::place(&opened.settings, opened.url.as_str(), logged, &client).await {
        // Write a marker file, because the cluster that replaced this one may be unreachable the next time this member
        // starts.
        Err(StartError::Replaced(reason)) if logged.is_some() => {
            return blocking(move || {
                directory::keep_down(&opened.settings, MarkerKind::Replaced, &reason);
                Err(StartError::Replaced(reason))
            })
            .await;
        }
        place => place?,
    };
    let cluster = place.cluster;
    let opened = blocking(move || opened.with_survivor(cluster)).await?;
    if let Some(survivor) = &opened.survivor {
        survivor.check(&client).await?;
    }
    let url = opened.url.to_string();
    let known = place.known();
    let running = Arc::new(blocking(move || opened.run(place)).await?);
    let member = running.clone();
    let own_url = url.clone();
    let refused = async move {
        let settings = &member.settings;
        let shared = &member.shared;
        if !shared.takes_part.load(Relaxed)
            && let Err(refusal) = boot::ask_on(settings, &own_url, shared, &client).await
        {
            return refusal;
        }
        // Keep checking whether a recovery has replaced this cluster. This requires polling, because members of the new
        // cluster never contact members of the old one.
        loop {
            tokio::time::sleep(settings.election_timeout * 3).await;
            let unconnected = member
                .ask(|id| member.peers.active_since(id).is_none())
                .await;
            if let Err(refusal) = boot::check_not_replaced(shared.cluster, &unconnected) {
                return refusal;
            }
        }
    };
    tokio::spawn(running.clone().supervise(listener, refused));
    running.settle().await;
    let members = std::cmp::max_by_key(known, running.shared.membership(), |members| {
        members.version
    });
    // Only warn, because the log may not have the URL change yet, or the member may be reachable at both URLs.
    if let Some(own) = members
        .member(running.shared.id)
        .filter(|own| own.url != url && !running.settings.addresses.contains_key(&own.id))
    {
        tracing::warn!(
            local_member_id = %own.id, listen_url = url, member_url = own.url,
            "the cluster lists a different URL for this member, so it may never catch up; correct `listen`, or call \
             `set_url` if the member has moved"
        );
    }
    for id in running
        .settings
        .addresses
        .keys()
        .filter(|id| members.member(**id).is_none())
    {
        tracing::warn!(local_member_id = %running.shared.id, member_id = %id, "the `addresses` setting overrides the \
         URL of a member ID that is not in the cluster; check the ID");
    }
    Ok(running)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    spawn_blocking(work).await.map_err(StartError::failed)?
}

/// A member whose directory has been read but not yet modified.
struct Opened<S> {
    settings: Settings,
    url: PeerUrl,
    metrics: Metrics,
    connector: Arc<dyn Connector>,
    options: DurableLogOptions,
    log: Option<DurableLog>,
    state: Box<S>,
    /// The bookmark in the application's storage.
    stored: Option<Bookmark>,
    survivor: Option<Survivor>,
}

impl<S: Application> Opened<S> {
    /// Opens the old directory if `cluster` is to be recovered from it. This function blocks.
    fn with_survivor(mut self, cluster: ClusterId) -> Result<Self, StartError> {
        if let FirstState::Survivor(dir) = &self.settings.first_state
            && self.log.as_ref().is_none_or(DurableLog::is_empty)
            && !founding::is_resumed(self.stored.as_ref(), cluster)
        {
            self.survivor = Some(Survivor::open(&self.settings, dir, self.stored.as_ref())?);
        }
        Ok(self)
    }

    /// Starts the transport and the node. This function blocks.
    fn run(self, place: BootPlan) -> Result<Running<S>, StartError> {
        let Opened {
            settings,
            options,
            metrics,
            ..
        } = self;
        let known = place.known();
        let id = settings.id;
        let cluster = place.cluster;
        let owner = Metadata {
            node_id: id,
            cluster_id: cluster,
        };
        let snapshots = Snapshots {
            disk: options.disk.clone(),
            dir: options.snap_dir.clone(),
            cluster,
        };
        let is_continued = settings.first_state != FirstState::Given;
        let is_empty = self.log.as_ref().is_none_or(DurableLog::is_empty);
        if self.log.is_none() && founding::is_resumed(self.stored.as_ref(), cluster) {
            // The application's storage has a commit, and the log is always created before the first commit, so the log
            // must have been lost.
            return Err(directory::no_log(&settings));
        } else if is_empty && place.founders.is_empty() && settings.is_founder() {
            return Err(boot::not_continued(&settings));
        }
        let founds = !place.founders.is_empty()
            && is_empty
            && (self.stored.is_none()
                || is_continued
                || founding::is_resumed(self.stored.as_ref(), cluster));
        let open = || {
            self.log
                .map_or_else(|| directory::create(&settings, &options, owner), Ok)
        };
        let (log, state, mut bookmark, saved) = if founds {
            let first =
                founding::prepare(&settings, &place, self.state, self.stored, self.survivor)?;
            let mut log = open()?;
            let (state, bookmark) = first.found(&settings, &place, &snapshots, &mut log)?;
            let saved = Saved::new(snapshots.clone(), bookmark.index);
            (log, state, bookmark, saved)
        } else {
            let log = open()?;
            let (state, bookmark, saved) =
                directory::load(&snapshots, &log, self.state, self.stored)?;
            (log, state, bookmark, saved)
        };
        directory::keep_beginning(&settings, cluster, &mut bookmark.membership.beginning).map_err(
            StartError::io(format!("write in {}", settings.dir.display())),
        )?;
        let ahead = directory::applied_index(&*state)?;
        if is_continued && !bookmark.membership.beginning.is_continued {
            return Err(boot::not_continued(&settings));
        } else if ahead > log.last_index() {
            return Err(StartError::Damaged(format!(
                "the state machine's storage has applied index {ahead}, but the Raft log ends at {}; a member that \
                 joins needs an empty state",
                log.last_index()
            )));
        }
        if let FirstState::Survivor(old_dir) = &settings.first_state {
            directory::retire(&settings, old_dir);
        }
        let past = boot::past(&settings, &bookmark, &log);
        let is_checked = boot::compare(&settings, &past, &place.reports)?;
        let shared = Arc::new(Shared::new(
            id,
            cluster,
            past,
            settings.addresses.clone(),
            &metrics.recorder,
        ));
        shared.takes_part.store(is_checked, Relaxed);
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
        if known.version > bookmark.membership.version {
            for member in known.members() {
                peers
                    .add_peer(member.id, &[shared.url_of(member.id, member.url)])
                    .map_err(StartError::failed)?;
            }
        }

        let dropped = settings.dropped_fields.clone();
        let machine = Machine::new(
            shared.clone(),
            peers.clone(),
            bookmark,
            saved,
            dropped,
            ahead,
        );
        let outbound = Arc::new(Outbound {
            shared: shared.clone(),
            peers: peers.clone(),
        });
        let node = Node::start(
            settings.node(owner, &metrics.recorder),
            log.catch_up_by_size(settings.catch_up_commands.is_none()),
            machine,
            outbound,
        );
        let node = Arc::new(node.map_err(|error| match error {
            raft_node::StartError::Storage(error) => directory::refused(&settings, error),
            other => directory::judged(other.damage(), other),
        })?);
        // This is the only place that sets the node, so it cannot fail.
        let _ = shared.node.set(Arc::downgrade(&node));
        tracing::info!(local_member_id = %id, cluster_id = %cluster, url = %self.url, "started the replica");
        Ok(Running {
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
