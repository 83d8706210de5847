//! Starts the parts of a member, in this order: port, log, state, transport, node.
//!
//! It runs on raft's runtime, so that the tasks and sockets belong to that. Whatever blocks has a thread of its own.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use raft_node::{DurableLog, DurableLogOptions, Node, wal::Metadata};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use transport_http::{
    Transport, TransportConfig,
    client::Client,
    net::{Connector, PeerUrl},
};

use crate::{
    bookmark::Bookmark,
    boot::{self, Place},
    directory,
    error::StartError,
    machine::Machine,
    membership::Change,
    metrics::Metrics,
    port::Network,
    settings::Settings,
    shared::Shared,
    snapshots::Snapshots,
    state::Application,
    supervisor::Running,
    wire::{Inbound, Outbound},
};

/// Starts a member. Returns when it has applied what its log has committed, or has ended.
pub(crate) async fn start<S: Application>(
    settings: Settings,
    url: PeerUrl,
    network: Network,
    state: S,
) -> Result<Arc<Running<S>>, StartError> {
    let (listener, opened) = blocking(move || {
        let metrics = Metrics::new(settings.recorder.clone());
        let (connector, listener) = network.open(&url, settings.bind, &metrics.recorder)?;
        let (options, stored) = (
            settings.log(&metrics.recorder),
            directory::bookmark(&state)?,
        );
        let log = directory::open(&settings, &options, stored.is_some())?;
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
            },
        ))
    })
    .await?;
    let client = Client::over(opened.connector.clone(), opened.settings.report_timeout());
    let logged = opened.log.as_ref().map(|log| log.metadata().cluster_id);
    let place = boot::place(&opened.settings, opened.url.as_str(), logged, &client).await?;
    let (url, known) = (opened.url.to_string(), place.known());
    let running = Arc::new(blocking(move || opened.run(place)).await?);
    let (member, own_url) = (running.clone(), url.clone());
    let refused = async move {
        match member.shared.takes_part.load(Relaxed) {
            true => std::future::pending().await,
            false => boot::ask_on(&member.settings, &own_url, &member.shared, &client).await,
        }
    };
    tokio::spawn(running.clone().supervise(listener, refused));
    running.settle().await;
    let members = std::cmp::max_by_key(known, running.shared.membership(), |members| {
        members.version
    });
    // No error: the log may lack a move, and the member may be reached at both URLs.
    if let Some(own) = members
        .member(running.shared.id)
        .filter(|own| own.url != url)
    {
        tracing::warn!(
            local_member_id = %own.id, listen_url = url, member_url = own.url,
            "the cluster has another URL for this member, so it may never catch up; correct `listen`, or call `set_url`"
        );
    }
    Ok(running)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StartError> + Send + 'static,
) -> Result<T, StartError> {
    spawn_blocking(work).await.map_err(StartError::failed)?
}

/// A member whose directory was read, and not changed yet.
struct Opened<S> {
    settings: Settings,
    url: PeerUrl,
    metrics: Metrics,
    connector: Arc<dyn Connector>,
    options: DurableLogOptions,
    log: Option<DurableLog>,
    state: Box<S>,
    /// The bookmark on the state's own disk.
    stored: Option<Bookmark>,
}

impl<S: Application> Opened<S> {
    /// Starts transport and node. Blocks.
    fn run(self, place: Place) -> Result<Running<S>, StartError> {
        let Opened {
            settings,
            options,
            metrics,
            ..
        } = self;
        let known = place.known();
        let (id, cluster) = (settings.id, place.cluster);
        let owner = Metadata {
            node_id: id,
            cluster_id: cluster,
        };
        let mut log = match self.log {
            Some(log) => log,
            None => directory::create(&settings, &options, owner)?,
        };
        if log.is_empty() && self.stored.is_none() && !place.founders.is_empty() {
            let founders = place.founders.into_iter();
            let founders =
                founders.map(|(id, url)| (id, Change::Found(url).encode(0, id, None).context));
            log.bootstrap(&founders.collect::<Vec<_>>())
                .map_err(|error| directory::refused(&settings, error))?;
        }
        let snapshots = Snapshots {
            disk: options.disk,
            dir: options.snap_dir,
            cluster,
        };
        let (state, bookmark, saved) = directory::load(&snapshots, &log, self.state, self.stored)?;
        let past = boot::past(id, &bookmark, &log);
        let is_checked = boot::compare(&settings, &past, &place.reports)?;
        let shared = Arc::new(Shared::new(id, cluster, past));
        shared.takes_part.store(is_checked, Relaxed);
        *shared.state.write() = Some(state);

        let mut config = TransportConfig::new(id, cluster);
        config.advertise_urls = vec![self.url.to_string()];
        config.connector = self.connector;
        config.recorder = metrics.recorder.clone();
        config.snapshot_sink = Arc::new(snapshots.clone());
        config.limits.snapshot_bytes_per_second = settings.snapshot_bytes_per_second;
        let inbound = Inbound {
            shared: shared.clone(),
            snapshots: snapshots.clone(),
        };
        let peers = Transport::start(config, Arc::new(inbound)).map_err(StartError::failed)?;
        // The other member may lag, so its list counts only if it is newer than this member's.
        if known.version > bookmark.membership.version {
            for member in known.members() {
                peers
                    .add_peer(member.id, &[member.url])
                    .map_err(StartError::failed)?;
            }
        }

        let has_founded_alone = log.has_founded_alone();
        let dropped = settings.dropped_fields.clone();
        let machine = Machine::new(shared.clone(), peers.clone(), bookmark, saved, dropped);
        let outbound = Arc::new(Outbound {
            shared: shared.clone(),
            peers: peers.clone(),
        });
        let node = Node::start(
            settings.node(owner, &metrics.recorder),
            log,
            machine,
            outbound,
        );
        let node = Arc::new(node.map_err(|error| match error {
            raft_node::StartError::Storage(error) => directory::refused(&settings, error),
            other => directory::judged(other.damage(), other),
        })?);
        // Set only here, so it cannot fail.
        let _ = shared.node.set(Arc::downgrade(&node));
        tracing::info!(local_member_id = %id, cluster_id = %cluster, url = %self.url, "started the replica");
        Ok(Running {
            settings,
            shared,
            node,
            peers,
            metrics,
            snapshots,
            has_founded_alone,
            has_lost_data: false.into(),
            closed: CancellationToken::new(),
        })
    }
}
