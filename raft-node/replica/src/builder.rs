//! The settings of a member, and its start.

use std::{
    fmt,
    marker::PhantomData,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use raft_node::{MemberId, SharedRecorder, disk::Disk};
use transport_http::net::{Acceptor, Connector};
#[cfg(feature = "tls-light")]
use transport_http::tls::{Tls, TlsSettings};

use crate::{
    error::{Ended, StartError},
    port::{Listener, Network},
    raft_runtime::RaftRuntime,
    replica::Replica,
    settings::{FirstState, Origin, Settings},
    start,
    state::Application,
};

/// Configures and starts a [`Replica`]. [`Replica::builder`] makes one.
///
/// The same settings serve for the first start and for each restart: [`bootstrap`](Builder::bootstrap) and
/// [`join`](Builder::join) say what to do with an empty directory.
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
    /// Begins to configure the member `id`, which keeps its log and its snapshots in `dir`.
    ///
    /// The id is any number but 0. It belongs to this directory for good: a member that has lost its directory comes back
    /// with a new id.
    pub fn builder(id: impl Into<MemberId>, dir: impl Into<PathBuf>) -> Builder<S> {
        Builder {
            settings: Settings::new(id.into(), dir.into()),
            network: Network::default(),
            state: PhantomData,
        }
    }
}

impl<S: Application> Builder<S> {
    /// The URL at which the other members reach this one: `http://host:port`, or `https://host:port` with TLS. By default
    /// it is this member's URL in [`bootstrap`](Builder::bootstrap). To change it, call [`Replica::set_url`] first.
    pub fn listen(mut self, url: impl Into<String>) -> Self {
        self.settings.url = Some(url.into());
        self
    }

    /// Listens on this address, such as `0.0.0.0:2380`, instead of the host and port of the URL.
    pub fn bind(mut self, address: impl Into<SocketAddr>) -> Self {
        self.settings.bind = Some(address.into());
        self
    }

    /// With an empty directory, founds a cluster of these voters, each with its id and URL. Each of them needs the same
    /// list, which includes itself. Later changes of the members leave the list as it is.
    ///
    /// A first member takes no part until another one has answered that it has not run before.
    pub fn bootstrap<I, U>(mut self, members: impl IntoIterator<Item = (I, U)>) -> Self
    where
        I: Into<MemberId>,
        U: Into<String>,
    {
        let members = members.into_iter().map(|(id, url)| (id.into(), url.into()));
        self.settings.origin = Origin::Bootstrap(members.collect());
        self
    }

    /// Names the cluster that [`bootstrap`](Builder::bootstrap) founds, as etcd's `--initial-cluster-token` does. All first
    /// members need the same name; by default it is empty. A directory stays in the cluster that it was made for.
    ///
    /// Choose a new name whenever you found a cluster with the ids and URLs of an earlier one. The members of the two then
    /// refuse each other.
    pub fn cluster_name(mut self, name: impl Into<String>) -> Self {
        self.settings.cluster_name = name.into();
        self
    }

    /// With an empty directory, joins the cluster of the member at this URL, instead of founding one. Call it again for
    /// more URLs; one must answer. [`Replica::add_learner`] must add this member before the [timeout](Builder::timeout).
    pub fn join(mut self, url: impl Into<String>) -> Self {
        match &mut self.settings.origin {
            Origin::Join(urls) => urls.push(url.into()),
            origin => *origin = Origin::Join(vec![url.into()]),
        }
        self
    }

    /// Founds the cluster with the state of a [backup](Replica::backup), in place of the one that [`start`](Builder::start)
    /// gets. Each first member needs the file, an empty directory and a new [`cluster_name`](Builder::cluster_name). Later
    /// starts do not read the file.
    pub fn restore_from(mut self, backup: impl Into<PathBuf>) -> Self {
        self.settings.first_state = FirstState::Backup(backup.into());
        self
    }

    /// Continues a cluster that has lost its majority for good, from this member's old directory. It
    /// founds a new cluster: give this member an empty directory, a new [`cluster_name`](Builder::cluster_name), and a
    /// [`bootstrap`](Builder::bootstrap) of itself alone. Then add learners. The old directory stays, with a note that refuses its start and a
    /// second recovery.
    ///
    /// The state gets every command in this member's log, also those that were never acknowledged. **Acknowledged commands that
    /// only the lost members had are lost.** Leave the other survivors running: the start is refused if one of them has a newer
    /// log, or if they are a majority.
    ///
    /// If members had [differed](Builder::compare_states_every), choose one whose state you have found right.
    ///
    /// An [`OnDisk`](crate::OnDisk) state goes on with its own disk, which then belongs to the new cluster. Copy that disk first,
    /// and do not delete it with the old directory.
    ///
    /// Keep this member's URL. A member of the old cluster ends for good as soon as it reaches this one there. One of a
    /// release without this call does not: make sure that it stays down.
    pub fn recover_from(mut self, old_dir: impl Into<PathBuf>) -> Self {
        self.settings.first_state = FirstState::Survivor(old_dir.into());
        self
    }

    /// Founds the cluster with an [`OnDisk`](crate::OnDisk) state that has been in another cluster, as its disk has it. It needs
    /// an empty directory and a new [`cluster_name`](Builder::cluster_name). Any other state needs no such call.
    pub fn adopt_state(mut self) -> Self {
        self.settings.first_state = FirstState::Adopted;
        self
    }

    /// Gives members new URLs while the cluster is down. Start each member with the same list, and leave
    /// [`bootstrap`](Builder::bootstrap) as it was. Each then records its own URL in the cluster. Drop the list once
    /// [`Replica::members`] shows it everywhere; members that swap their URLs need it for good.
    pub fn addresses<I, U>(mut self, members: impl IntoIterator<Item = (I, U)>) -> Self
    where
        I: Into<MemberId>,
        U: Into<String>,
    {
        let members = members.into_iter().map(|(id, url)| (id.into(), url.into()));
        self.settings.addresses = members.collect();
        self
    }

    /// Uses TLS with these PEM files, which are read again when they change.
    ///
    /// Each member needs a certificate from the authority, for servers and for clients. It must name the host of the
    /// member's URL, and the address from which the member connects.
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

    /// As [`tls_files`](Builder::tls_files), with the contents of the files.
    #[cfg(feature = "tls-light")]
    pub fn tls_pem(
        mut self,
        cert: impl Into<Vec<u8>>,
        key: impl Into<Vec<u8>>,
        ca: impl Into<Vec<u8>>,
    ) -> Self {
        let (cert, key, ca) = (cert.into(), key.into(), ca.into());
        self.network.tls = Some(Box::new(move |recorder| {
            Tls::from_pem(&cert, &key, &ca, recorder)
        }));
        self.settings.has_tls = true;
        self
    }

    /// As [`tls_files`](Builder::tls_files), with all settings, such as allowed names and a revocation list.
    #[cfg(feature = "tls-light")]
    pub fn tls(mut self, settings: TlsSettings) -> Self {
        self.network.tls = Some(Box::new(move |recorder| Tls::load(settings, recorder)));
        self.settings.has_tls = true;
        self
    }

    /// How long a call of the replica may take, and how long a start tries to join. By default 10 s.
    ///
    /// A member that applies nothing for so long, and for 7 s, counts as [stuck](crate::Trouble::Stuck) until it has caught
    /// up. Choose more than a snapshot takes, or repeat calls after a [transient](crate::Error::is_transient) error.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.settings.timeout = timeout;
        self
    }

    /// After one to two of these times without a leader, an election begins. By default 1 s. Give all members the same.
    pub fn election_timeout(mut self, timeout: Duration) -> Self {
        self.settings.election_timeout = timeout;
        self
    }

    /// Takes a snapshot after this many commands, or after this many bytes of them. By default 100 000 and 128 MiB.
    ///
    /// The commands since the last snapshot stay in memory, and a start applies them again. Raise the numbers if
    /// snapshots are large.
    pub fn snapshot_after(mut self, commands: u64, bytes: u64) -> Self {
        (
            self.settings.snapshot_commands,
            self.settings.snapshot_bytes,
        ) = (commands, bytes);
        self
    }

    /// Keeps this many commands from before a snapshot, within `catch_up_bytes`. A member that lacks more gets the snapshot. By default
    /// 5000.
    pub fn catch_up_commands(mut self, commands: u64) -> Self {
        self.settings.catch_up_commands = commands;
        self
    }

    /// Most bytes of the [`catch_up_commands`](Self::catch_up_commands); 64 MiB by default. While a follower catches up, the
    /// leader's log in memory may grow to eight times as much. In a container, give a 32nd of its memory.
    pub fn catch_up_bytes(mut self, bytes: u64) -> Self {
        self.settings.catch_up_bytes = bytes;
        self
    }

    /// Limits the snapshots that this member sends, all together and after compression. At least 64 KiB. By default 0, which
    /// means no limit.
    pub fn snapshot_bytes_per_second(mut self, bytes: u64) -> Self {
        self.settings.snapshot_bytes_per_second = bytes;
        self
    }

    /// How often members compare their states, if those have a [hash](crate::Replicated::state_hash). By default 60 s.
    ///
    /// All members log a difference, and set the metric `replica_states_differ`. A member whose hash is not that of most others
    /// has [`Trouble::Diverged`](crate::Trouble::Diverged), and goes on serving calls; in a tie all sides have it. A member that
    /// is outvoted hands the leadership over, and sends no snapshot, until it restarts or the others are removed.
    ///
    /// **A majority proves nothing.** A faulty `restore` hits each member that restarts. A snapshot spreads the leader's state,
    /// and can end the difference in that way. So each member that sees one saves its state as `diverged.backup` in its
    /// directory, while commands wait. Until you delete that file, [`backup`](Replica::backup) replaces no file.
    ///
    /// If a hash takes long, the interval grows to 20 times that.
    pub fn compare_states_every(mut self, interval: Duration) -> Self {
        self.settings.compare_states_every = interval;
        self
    }

    /// Names the fields that commands had in earlier versions of the program, and that this version skips. A command with
    /// another unknown field ends the member; see [`Codec`](crate::Codec). A name counts at any depth.
    pub fn dropped_fields(mut self, names: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.settings.dropped_fields = names.into_iter().map(Into::into).collect();
        self
    }

    /// The size of a file of the log. Two are reserved in advance. By default 64 MB.
    pub fn segment_bytes(mut self, bytes: u64) -> Self {
        self.settings.segment_bytes = bytes;
        self
    }

    /// Records the metrics with your own recorder of the `metrics` crate; `SharedRecorder::default()` is the global one.
    /// [`declared_metrics`](crate::declared_metrics) has the buckets.
    pub fn recorder(mut self, recorder: SharedRecorder) -> Self {
        self.settings.recorder = Some(recorder);
        self
    }

    /// Keeps the directory on another file system than that of the operating system.
    pub fn disk(mut self, disk: impl Disk) -> Self {
        self.settings.disk = Arc::new(disk);
        self
    }

    /// Uses another network than TCP. Both parts run on the replica's own runtime.
    pub fn network(mut self, connector: Arc<dyn Connector>, acceptor: impl Acceptor) -> Self {
        self.network.own = Some((connector, Listener::new(acceptor)));
        self
    }

    /// Starts the member. It returns when the state has the commands that the log knows as committed. It does not wait for a
    /// leader; the calls of the replica do.
    ///
    /// At a first member, `state` is the state before the first command. It is saved, and replaces the one that a later member
    /// or a later start gets. First members with different states refuse each other. A state with its own disk is given as it
    /// was opened.
    pub async fn start(self, state: S) -> Result<Replica<S>, StartError> {
        let url = self.settings.check()?;
        let runtime = RaftRuntime::start(self.network.uses_sockets())
            .map_err(StartError::io("start a thread"))?;
        let starting =
            runtime
                .handle()
                .spawn(start::start(self.settings, url, self.network, state));
        let running = match starting
            .await
            .unwrap_or_else(|panic| Err(StartError::failed(panic)))
        {
            Ok(running) => running,
            Err(error) => {
                runtime.end().await;
                return Err(error);
            }
        };
        let (ended, has_lost_data) = (
            running.shared.end_reason(),
            running.has_lost_data.load(Relaxed),
        );
        let replica = Replica::new(running, runtime);
        let Some(ended) = ended else {
            return Ok(replica);
        };
        // Its error is the same.
        let _ = replica.close().await;
        Err(match ended {
            Ended::Failed(reason) if has_lost_data => StartError::LostData(reason),
            Ended::Failed(reason) => StartError::Failed(reason),
            Ended::Removed | Ended::Stopped => StartError::Removed,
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
