//! [`Builder`], which configures and starts a member.

use std::{
    fmt,
    marker::PhantomData,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use raft_node::{MemberId, SharedRecorder, disk::Disk};
use raft_node_runtime::RaftRuntime;
use transport_http::net::{Acceptor, Connector};
#[cfg(feature = "tls-light")]
use transport_http::tls::{Tls, TlsSettings};

use crate::{
    error::{ShutdownReason, StartError},
    port::{Listener, Network},
    replica::Replica,
    settings::{InitialStateSource, Origin, Settings},
    start,
    state::Application,
};

/// Configures and starts a [`Replica`]. Create one with [`Replica::builder`].
///
/// Use the same settings for the first start and for every restart. [`bootstrap`](Builder::bootstrap) and
/// [`join`](Builder::join) determine what happens if the directory is empty.
///
/// ```
/// use raft_node_replica::{Replica, Replicated, StartError};
///
/// async fn start<S: Replicated + Default>(id: u64) -> Result<Replica<S>, StartError> {
///     let url = |id| format!("http://10.0.0.{id}:2380");
///     let builder = Replica::builder(id, "/var/lib/jobs").listen(url(id));
///     let builder = match id {
///         1..=3 => builder.bootstrap((1..=3).map(|id| (id, url(id)))),
///         _ => builder.join(url(1)).join(url(2)),
///     };
///     builder.start(S::default()).await
/// }
/// ```
#[must_use = "a builder does nothing before `start`"]
pub struct Builder<S> {
    pub(crate) settings: Settings,
    network: Network,
    state: PhantomData<fn() -> S>,
}

impl<S: Application> Replica<S> {
    /// Returns a builder for member `id`, which stores its log and snapshots in `dir`.
    ///
    /// The ID can be any number except 0. It is permanently tied to this directory, so a member that loses its
    /// directory must rejoin with a new ID.
    pub fn builder(id: impl Into<MemberId>, dir: impl Into<PathBuf>) -> Builder<S> {
        Builder {
            settings: Settings::new(id.into(), dir.into()),
            network: Network::default(),
            state: PhantomData,
        }
    }
}

impl<S: Application> Builder<S> {
    /// Sets the URL at which other members reach this one: `http://host:port`, or `https://host:port` with TLS.
    /// Defaults to this member's URL in [`bootstrap`](Builder::bootstrap). To change it later, call
    /// [`Replica::set_url`] first.
    pub fn listen(mut self, url: impl Into<String>) -> Self {
        self.settings.url = Some(url.into());
        self
    }

    /// Listens on this address, such as `0.0.0.0:2380`, instead of the URL's host and port.
    pub fn bind(mut self, address: impl Into<SocketAddr>) -> Self {
        self.settings.bind = Some(address.into());
        self
    }

    /// If the directory is empty, bootstraps a new cluster with these voters, given as IDs and URLs. Every initial
    /// member must be given the same list, including itself. Do not update the list after later membership changes.
    ///
    /// An initial member does not participate in raft until another member has confirmed that the cluster has no record
    /// of it running before.
    pub fn bootstrap<I, U>(mut self, members: impl IntoIterator<Item = (I, U)>) -> Self
    where
        I: Into<MemberId>,
        U: Into<String>,
    {
        let members = members.into_iter().map(|(id, url)| (id.into(), url.into()));
        self.settings.origin = Origin::Bootstrap(members.collect());
        self
    }

    /// Names the cluster that [`bootstrap`](Builder::bootstrap) creates, like etcd's `--initial-cluster-token`. All
    /// initial members must use the same name, which is empty by default. An existing directory stays in the cluster
    /// that it was created for.
    ///
    /// Choose a new name whenever you bootstrap a cluster with the same IDs and URLs as an earlier one, so that members
    /// of the two clusters reject each other.
    pub fn cluster_name(mut self, name: impl Into<String>) -> Self {
        self.settings.cluster_name = name.into();
        self
    }

    /// If the directory is empty, joins an existing cluster through the member at this URL. Call this repeatedly to add
    /// more URLs, at least one of which must respond. This member must be added with [`Replica::add_learner`] before
    /// the [timeout](Builder::timeout) expires.
    pub fn join(mut self, url: impl Into<String>) -> Self {
        match &mut self.settings.origin {
            Origin::Join(urls) => urls.push(url.into()),
            origin => *origin = Origin::Join(vec![url.into()]),
        }
        self
    }

    /// Bootstraps the cluster from a [backup](Replica::backup) instead of the state passed to
    /// [`start`](Builder::start). Every initial member needs the file, an empty directory and a new
    /// [`cluster_name`](Builder::cluster_name). The file is not read on later restarts.
    pub fn restore_from(mut self, backup: impl Into<PathBuf>) -> Self {
        self.settings.initial_state = InitialStateSource::Backup(backup.into());
        self
    }

    /// Recovers from permanent quorum loss, using this member's old directory. This bootstraps a new cluster, so give
    /// the member an empty directory, a new [`cluster_name`](Builder::cluster_name) and a
    /// [`bootstrap`](Builder::bootstrap) list that contains only itself. Once it is running, add the other members as
    /// learners. The old directory is kept, with a marker file that prevents it from being started or recovered again.
    ///
    /// The recovered state includes every command in this member's log, even those that were never acknowledged.
    /// **Acknowledged commands that were stored only on the lost members are lost.** Leave any other surviving members
    /// running, so that this member can query them. Its startup fails if one of them has a newer log, or if the
    /// survivors still form a majority.
    ///
    /// If the members' states had [diverged](Builder::compare_states_every), choose a member whose state you have
    /// verified.
    ///
    /// An [`OnDisk`](crate::OnDisk) state keeps using its existing storage, which then belongs to the new cluster. Make
    /// a copy of that storage first, and do not delete it along with the old directory.
    ///
    /// Keep this member's URL unchanged. A member of the old cluster shuts down permanently as soon as it reaches this
    /// member at that URL.
    pub fn recover_from(mut self, old_dir: impl Into<PathBuf>) -> Self {
        self.settings.initial_state = InitialStateSource::Survivor(old_dir.into());
        self
    }

    /// Bootstraps the cluster from the current contents of an [`OnDisk`](crate::OnDisk) state that previously belonged
    /// to another cluster. This requires an empty directory and a new [`cluster_name`](Builder::cluster_name). You do
    /// not need this option for an in-memory state, or for storage that has never belonged to a cluster.
    pub fn adopt_state(mut self) -> Self {
        self.settings.initial_state = InitialStateSource::Adopted;
        self
    }

    /// Assigns new URLs to members while the cluster is down. Start every member with the same list, and leave
    /// [`bootstrap`](Builder::bootstrap) unchanged. Each member then records its new URL in the cluster. You can remove
    /// the list once [`Replica::members`] shows the new URLs on every member. If members swap URLs with each other,
    /// however, the list must stay permanently.
    pub fn addresses<I, U>(mut self, members: impl IntoIterator<Item = (I, U)>) -> Self
    where
        I: Into<MemberId>,
        U: Into<String>,
    {
        let members = members.into_iter().map(|(id, url)| (id.into(), url.into()));
        self.settings.addresses = members.collect();
        self
    }

    /// Enables TLS with these PEM files, which are reloaded when they change.
    ///
    /// Each member needs a certificate signed by the CA that is valid for both server and client authentication. The
    /// certificate must include the host in the member's URL and the address that the member connects from.
    #[cfg(feature = "tls-light")]
    pub fn tls_files(
        self,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        ca: impl Into<PathBuf>,
    ) -> Self {
        self.tls(TlsSettings {
            cert_file: Some(cert.into()),
            key_file: Some(key.into()),
            trusted_ca_file: Some(ca.into()),
            ..TlsSettings::default()
        })
    }

    /// Like [`tls_files`](Builder::tls_files), but takes the PEM contents instead of paths.
    #[cfg(feature = "tls-light")]
    pub fn tls_pem(
        mut self,
        cert: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
        ca: impl Into<Vec<u8>>,
    ) -> Self {
        let cert = cert.into();
        let key = key.into();
        let ca = ca.into();
        self.network.tls = Some(Box::new(move |recorder| {
            Tls::from_pem(&cert, &key, &ca, recorder)
        }));
        self.settings.has_tls = true;
        self
    }

    /// Like [`tls_files`](Builder::tls_files), but exposes all settings, such as allowed names and a revocation list.
    #[cfg(feature = "tls-light")]
    pub fn tls(mut self, settings: TlsSettings) -> Self {
        self.network.tls = Some(Box::new(move |recorder| Tls::load(settings, recorder)));
        self.settings.has_tls = true;
        self
    }

    /// Sets the timeout for requests to the replica, and for joining a cluster at startup. Defaults to 10 s.
    ///
    /// A member that cannot apply any command for this long (but at least 7 s) is reported as
    /// [stuck](crate::Fault::Stuck) until it catches up. Choose a timeout that is longer than a snapshot takes, or
    /// retry after [transient](crate::Error::is_transient) errors.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// Sets the election timeout. An election starts after one to two times this duration without a leader, or sooner if
    /// the leader refuses connections. Defaults to 1 s, and should be the same on all members.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.settings.election_timeout = timeout;
        self
    }

    /// Takes a snapshot after this many commands or this many bytes of commands, whichever comes first. Defaults to
    /// 100,000 commands and 128 MiB.
    ///
    /// Commands since the last snapshot are kept in memory and replayed after a restart. Raise these limits if your
    /// snapshots are large.
    pub fn snapshot_after(mut self, commands: u64, bytes: u64) -> Self {
        self.settings.snapshot_commands = commands;
        self.settings.snapshot_bytes = bytes;
        self
    }

    /// Sets how many commands preceding a snapshot are kept for slow followers. A member that returns further behind
    /// receives the snapshot instead.
    ///
    /// By default, 5000 commands are kept in memory. Older ones are sent from the log on disk, if it still has them and
    /// they are smaller than the snapshot.
    pub fn catch_up_commands(mut self, commands: u64) -> Self {
        self.settings.catch_up_commands = Some(commands);
        self
    }

    /// Sets the maximum total size of the [`catch_up_commands`](Self::catch_up_commands) in memory. Defaults to 64 MiB.
    /// In a container, set this to 1/32 of the memory limit.
    pub fn catch_up_bytes(mut self, bytes: u64) -> Self {
        self.settings.catch_up_bytes = bytes;
        self
    }

    /// Limits the combined rate at which this member sends snapshots, measured after compression. The limit must be at
    /// least 64 KiB per second. Defaults to 0, which means unlimited.
    pub fn snapshot_bytes_per_second(mut self, bytes: u64) -> Self {
        self.settings.snapshot_bytes_per_second = bytes;
        self
    }

    /// Sets how often members compare their states, if the state provides a [hash](crate::Replicated::state_hash).
    /// Defaults to 60 s.
    ///
    /// When states differ, all members log an error and set the `replica_states_differ` metric. A member whose hash
    /// differs from that of most others reports [`Fault::Diverged`](crate::Fault::Diverged) but keeps serving
    /// requests. It also gives up leadership, and sends no snapshots until it restarts or the members that disagree
    /// with it are removed. In a tie, the members on all sides report `Diverged`.
    ///
    /// **The majority is not necessarily right.** A bug in `restore` affects every member that restarts. In addition, a
    /// snapshot copies the leader's state to other members, which can make the difference disappear. Each member that
    /// detects a difference therefore saves its state as `diverged.backup` in its directory, pausing commands while it
    /// does so. Until you delete that file, [`backup`](Replica::backup) refuses to overwrite existing files.
    ///
    /// If hashing is slow, the interval is extended to 20 times the time that it takes to compute the hash.
    pub fn compare_states_every(mut self, interval: Duration) -> Self {
        self.settings.compare_states_interval = interval;
        self
    }

    /// Lists command fields that existed in earlier versions of the application and that this version should ignore.
    /// Any other unknown field in a command shuts the member down; see [`Codec`](crate::Codec). Names match at any
    /// nesting depth.
    pub fn dropped_fields(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings.dropped_fields = names.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the size of a WAL segment file. Space for two segments is preallocated. Defaults to 64 MB.
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.settings.segment_bytes = bytes;
        self
    }

    /// Records metrics with your own recorder from the `metrics` crate. Pass `SharedRecorder::default()` to use the
    /// global recorder. See [`declared_metrics`](crate::declared_metrics) for the histogram buckets.
    pub fn recorder(mut self, recorder: SharedRecorder) -> Self {
        self.settings.recorder = Some(recorder);
        self
    }

    /// Stores the directory on a custom file system instead of the operating system's.
    pub fn disk(mut self, disk: impl Disk) -> Self {
        self.settings.disk = Arc::new(disk);
        self
    }

    /// Uses a custom network instead of TCP. The connector and the acceptor both run on the replica's own runtime.
    pub fn network(mut self, connector: Arc<dyn Connector>, acceptor: impl Acceptor) -> Self {
        self.network.custom = Some((connector, Listener::new(acceptor)));
        self
    }

    /// Starts the member, and returns once it has applied all commands that its log marks as committed. This does not
    /// wait for a leader to be elected. Instead, requests to the replica wait for one.
    ///
    /// On an initial member, `state` is the state before the first command. The cluster saves this initial state, and
    /// uses it instead of the `state` that is passed on a restart or by a member that joins later. Initial members with
    /// different states reject each other. If the state persists itself, pass it exactly as it was opened.
    pub async fn start(self, state: S) -> Result<Replica<S>, StartError> {
        let url = self.settings.check()?;
        let runtime = RaftRuntime::start(self.network.uses_sockets())
            .map_err(StartError::io("start a thread"))?;
        let start_task =
            runtime
                .handle()
                .spawn(start::start(self.settings, url, self.network, state));
        let running = match start_task
            .await
            .unwrap_or_else(|panic| Err(StartError::failed(panic)))
        {
            Ok(running) => running,
            Err(error) => {
                runtime.shutdown().await;
                return Err(error);
            }
        };
        let shutdown_reason = running.shared.shutdown_reason();
        let has_lost_data = running.has_lost_data.load(Relaxed);
        let replica = Replica::new(running, runtime);
        let Some(shutdown_reason) = shutdown_reason else {
            return Ok(replica);
        };
        // `close` would only return the same failure again.
        let _ = replica.close().await;
        Err(match shutdown_reason {
            ShutdownReason::Failed(reason) if has_lost_data => StartError::LostData(reason),
            ShutdownReason::Failed(reason) => StartError::Failed(reason),
            ShutdownReason::Removed | ShutdownReason::Stopped => StartError::Removed,
        })
    }
}

impl<S> fmt::Debug for Builder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Settings { id, dir, url, .. } = &self.settings;
        f.debug_struct("Builder")
            .field("id", &id.0)
            .field("dir", dir)
            .field("url", url)
            .finish_non_exhaustive()
    }
}
