//! The settings collected by a [`Builder`](crate::Builder), and the lower-layer configuration derived from them.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use raft_node::{
    DurableLogOptions, MemberId, NodeConfig, SharedRecorder,
    disk::{Disk, RealDisk},
    wal::{self, Metadata},
};
use transport_http::net::PeerUrl;

use crate::{
    error::StartError,
    membership::{Change, Membership, check_url},
};

/// Number of leader heartbeats per election timeout.
const ELECTION_TICKS: u32 = 10;
const DAY: Duration = Duration::from_secs(86_400);

/// How a member with an empty directory finds its cluster.
#[derive(Clone)]
pub(crate) enum Origin {
    /// The member must have run before, so an empty directory is an error.
    Restart,
    /// Bootstrap a cluster with these members.
    Bootstrap(Vec<(MemberId, String)>),
    /// Join the cluster through the members at these URLs.
    Join(Vec<String>),
}

/// The source of a new cluster's initial state.
#[derive(Clone, PartialEq)]
pub(crate) enum InitialStateSource {
    /// The state passed to `start`. Its storage must not have belonged to a cluster.
    Provided,
    /// The state passed to `start`, even if its storage belonged to another cluster.
    Adopted,
    Backup(PathBuf),
    /// This member's directory from a cluster that has lost quorum.
    Survivor(PathBuf),
}

#[derive(Clone)]
pub(crate) struct Settings {
    pub id: MemberId,
    pub dir: PathBuf,
    pub url: Option<String>,
    pub bind: Option<SocketAddr>,
    pub origin: Origin,
    pub initial_state: InitialStateSource,
    pub addresses: BTreeMap<MemberId, String>,
    pub cluster_name: String,
    pub dropped_fields: Vec<String>,
    pub has_tls: bool,
    pub timeout: Duration,
    pub election_timeout: Duration,
    /// How long a WAL sync may take before the disk is reported as stalled, provided that the other members are
    /// committing faster. The election timeout is used instead if it is longer.
    pub disk_stall_max: Duration,
    pub snapshot_commands: u64,
    pub snapshot_bytes: u64,
    pub catch_up_commands: Option<u64>,
    pub catch_up_bytes: u64,
    /// 0 means unlimited.
    pub snapshot_bytes_per_second: u64,
    pub compare_states_interval: Duration,
    pub segment_bytes: u64,
    pub disk: Arc<dyn Disk>,
    pub recorder: Option<SharedRecorder>,
}

impl Settings {
    pub(crate) fn new(id: MemberId, dir: PathBuf) -> Settings {
        Settings {
            id,
            dir,
            url: None,
            bind: None,
            origin: Origin::Restart,
            initial_state: InitialStateSource::Provided,
            addresses: BTreeMap::new(),
            cluster_name: String::new(),
            dropped_fields: Vec::new(),
            has_tls: false,
            timeout: Duration::from_secs(10),
            election_timeout: Duration::from_secs(1),
            disk_stall_max: Duration::from_secs(1),
            snapshot_commands: 100_000,
            snapshot_bytes: 128 << 20,
            catch_up_commands: None,
            catch_up_bytes: 64 << 20,
            snapshot_bytes_per_second: 0,
            compare_states_interval: Duration::from_secs(60),
            segment_bytes: wal::SEGMENT_BYTES,
            disk: Arc::new(RealDisk),
            recorder: None,
        }
    }

    /// Validates all settings, and returns this member's URL.
    pub(crate) fn check(&self) -> Result<PeerUrl, StartError> {
        let invalid = |message: &str| Err(StartError::Settings(message.into()));
        if self.id.0 == 0 {
            return invalid("the id of a member cannot be 0");
        } else if !(Duration::from_millis(10)..=DAY).contains(&self.election_timeout) {
            return invalid("`election_timeout` must be between 10 ms and a day");
        } else if self.timeout.is_zero() || self.timeout > DAY {
            return invalid("`timeout` must be above zero, and at most a day");
        } else if !(64 << 10..=1 << 30).contains(&self.segment_bytes) {
            return invalid("`segment_bytes` must be between 64 KiB and 1 GiB");
        } else if (1..64 << 10).contains(&self.snapshot_bytes_per_second) {
            return invalid("`snapshot_bytes_per_second` must be 0, or at least 64 KiB");
        } else if !(Duration::from_millis(10)..=DAY * 365).contains(&self.compare_states_interval) {
            return invalid("`compare_states_every` must be between 10 ms and a year");
        }
        match (&self.initial_state, &self.origin) {
            (InitialStateSource::Survivor(old_dir), _) if *old_dir == self.dir => {
                return invalid(
                    "`recover_from` needs a new directory that is separate from the old one",
                );
            }
            (InitialStateSource::Survivor(_), Origin::Bootstrap(members)) if members.len() > 1 => {
                return invalid(
                    "with `recover_from`, `bootstrap` must list only this member; add the others as learners",
                );
            }
            (InitialStateSource::Provided, _) | (_, Origin::Bootstrap(_)) => {}
            _ => {
                return invalid(
                    "`restore_from`, `recover_from` and `adopt_state` create a new cluster, so they need `bootstrap`",
                );
            }
        }
        let to_start_error =
            |rejection: crate::membership::Rejection| StartError::Settings(rejection.to_string());
        let validate_url = |url: &str| check_url(url, self.has_tls).map_err(to_start_error);
        self.addresses
            .values()
            .try_for_each(|url| validate_url(url).map(drop))?;
        let mut local_url = match (&self.url, self.addresses.get(&self.id)) {
            (Some(url), Some(new_url)) if url != new_url => {
                return invalid("`listen` and `addresses` give this member different URLs");
            }
            (url, new_url) => url.as_ref().or(new_url).cloned(),
        };
        match &self.origin {
            Origin::Restart => {}
            Origin::Join(urls) => urls
                .iter()
                .try_for_each(|url| validate_url(url).map(drop))?,
            Origin::Bootstrap(members) => {
                let mut initial_membership = Membership::default();
                for (id, url) in members {
                    validate_url(url)?;
                    initial_membership = initial_membership
                        .with_change(*id, &Change::Bootstrap(url.clone()))
                        .map_err(to_start_error)?;
                }
                local_url =
                    local_url.or(initial_membership.member(self.id).map(|member| member.url));
            }
        }
        match local_url {
            Some(url) => validate_url(&url),
            None => invalid("this member has no URL; call `listen`, or list it in `bootstrap`"),
        }
    }

    pub(crate) fn log_options(&self, recorder: &SharedRecorder) -> DurableLogOptions {
        DurableLogOptions {
            segment_bytes: self.segment_bytes,
            // The application's state is stored only for the newest snapshot, so older WAL segments cannot be replayed.
            segments_max: 1,
            snapshots_max: 1,
            recorder: recorder.clone(),
            ..DurableLogOptions::new(
                self.disk.clone(),
                self.dir.join("wal"),
                self.dir.join("snap"),
            )
        }
    }

    pub(crate) fn node_config(&self, metadata: Metadata, recorder: &SharedRecorder) -> NodeConfig {
        let defaults = NodeConfig::new(metadata.node_id, metadata.cluster_id);
        NodeConfig {
            tick: self.election_timeout / ELECTION_TICKS,
            election_ticks: ELECTION_TICKS as usize,
            snapshot_count: self.snapshot_commands,
            snapshot_bytes: self.snapshot_bytes,
            catch_up_entries: self.catch_up_commands.unwrap_or(defaults.catch_up_entries),
            catch_up_bytes: self.catch_up_bytes,
            disk_stall_max: self.disk_stall_max.max(self.election_timeout),
            // The node also reports a fault if the application is blocked for this long. Never go below the node's
            // default, so that a short request timeout does not turn a normal pause into a fault.
            request_timeout: defaults.request_timeout.max(self.timeout),
            recorder: recorder.clone(),
            ..defaults
        }
    }

    pub(crate) fn is_initial_member(&self) -> bool {
        matches!(&self.origin, Origin::Bootstrap(members) if members.iter().any(|(id, _)| *id == self.id))
    }

    /// Returns how long to wait for another member's report.
    pub(crate) fn report_timeout(&self) -> Duration {
        self.election_timeout.max(Duration::from_secs(1))
    }
}
