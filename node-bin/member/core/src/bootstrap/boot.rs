//! The first phase of startup: determines the member ID and cluster ID, then opens or creates the WAL.
//!
//! Invariant: nothing is written until every possible check has passed, and an existing WAL is never overwritten.

use std::io;

use go_fmt::quoted;
use kvstore::membership::{Member, json};
use node_config::{
    ClusterState, Config,
    cluster::{ClusterError, InitialCluster, SystemResolver},
    discovery::Discovery,
    srv::{self, SrvError},
};
use node_go::url;
use raft_node::{DurableLog, DurableLogError, DurableLogOptions, wal::Metadata};
use transport_core::{ClusterId, MemberId};

use super::{
    cluster_version::Incompatible,
    history,
    join::{self, JoinError, MEMBERS_TIMEOUT, RemoteCluster},
    lost_data,
    peer_check::{Objection, PeerCheck, StartKind},
    plan::BootPlan,
    registry::{self, RegistryError},
    v2_data::{self, V2DataError},
};
use crate::peers::peer_client::PeerClient;

/// The identity and WAL of a starting member.
pub struct Boot {
    /// The WAL, whose metadata holds the member ID and cluster ID.
    pub log: DurableLog,
    /// Whether the log existed before this start.
    pub restarted: bool,
    /// When joining a cluster, the other members and their peer URLs. They are used until the Raft log provides the
    /// membership.
    pub remotes: Vec<(MemberId, Vec<String>)>,
}

/// Why a member cannot start.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// `--initial-cluster` is invalid.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The running cluster is unreachable, or this member does not match it.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Discovery through the discovery service failed.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// Discovery through DNS SRV records failed.
    #[error(transparent)]
    Srv(#[from] SrvError),
    /// The cluster is already running, and this member has already been part of it.
    #[error("member {0} has already been bootstrapped")]
    Bootstrapped(MemberId),
    /// The running cluster has no member with this name. With `--self-heal`, this error means that the member must
    /// query the other members before it can start.
    #[error("couldn't find local name {} among the members of the cluster", quoted(.0))]
    Unlisted(String),
    /// The data directory belongs to a member with another name.
    #[error(
        "data directory {path} belongs to member {found}, {}, but the member named {} is {own}",
        describe_name(.name),
        quoted(.given_name)
    )]
    OtherMember {
        /// The data directory.
        path: String,
        /// The member that the directory belongs to.
        found: MemberId,
        /// The name of that member; empty if it never published one.
        name: String,
        /// The name given with `--name`.
        given_name: String,
        /// The member that has this name in the cluster.
        own: MemberId,
    },
    /// The data directory contains v2 data that this server would lose.
    #[error(transparent)]
    V2Data(#[from] V2DataError),
    /// An earlier, interrupted start created the WAL for a different member ID.
    #[error(
        "data directory {path} holds the empty WAL of member {found}, but the flags describe member {own}; \
         delete it if member {found} is not needed"
    )]
    LogOfOtherMember {
        /// The data directory.
        path: String,
        /// The member ID in the WAL.
        found: MemberId,
        /// The member ID derived from the flags.
        own: MemberId,
    },
    /// A blocking operation panicked.
    #[error("a startup task panicked: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    /// The log cannot be opened or created.
    #[error(transparent)]
    Log(#[from] DurableLogError),
    /// A directory cannot be created.
    #[error("cannot access data directory {path}: {source}")]
    Directory {
        /// The directory.
        path: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl From<Objection> for BootError {
    fn from(objection: Objection) -> BootError {
        match objection {
            Objection::Started(id) => BootError::Bootstrapped(id),
            other => DurableLogError::Lost(other.to_string()).into(),
        }
    }
}

fn describe_name(name: &str) -> String {
    if name.is_empty() {
        "which has no name yet".into()
    } else {
        format!("named {}", quoted(name))
    }
}

/// Runs a long operation, such as name resolution, on a blocking thread, so that signals are still handled.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, BootError> {
    Ok(tokio::task::spawn_blocking(work).await?)
}

/// Determines this member's identity and opens its log, or creates one according to `plan`. With a `check`, a bootstrap
/// waits for a majority of the initial members.
pub async fn boot(
    config: &Config,
    plan: &BootPlan,
    options: &DurableLogOptions,
    peers: &PeerClient,
    check: Option<&PeerCheck>,
) -> Result<Boot, BootError> {
    // Do not create an empty directory: it would get in the way of a restore, or of moving the original files back.
    if let (Ok(false), BootPlan::Restart | BootPlan::RestartMoved(_)) =
        (DurableLog::exists(options), plan)
    {
        return Err(BootError::Unlisted(config.name.clone()));
    }
    for dir in [&config.data_dir, &config.member_dir(), &config.snap_dir()] {
        options
            .disk
            .create_dir(dir)
            .map_err(|source| BootError::Directory {
                path: dir.display().to_string(),
                source,
            })?;
    }
    if !DurableLog::exists(options)? {
        return first_start(config, plan, peers, check, None, options).await;
    }
    let open_options = options.clone();
    let log = blocking(move || DurableLog::open_from_record(&open_options)).await??;
    let Metadata {
        node_id,
        cluster_id,
    } = log.metadata();
    check_owner(config, node_id, &initial_members(config))?;
    v2_data::check(config.drop_v2_data, log.snapshot(), log.entries())?;
    if log.is_empty() {
        // Ignore a read error here. An unreadable database is reported later, when the store is opened.
        if let Ok(Some(index)) = history::index_beyond_planned_log(config, plan) {
            let reason = format!("the WAL is empty, but the database has applied index {index}");
            return Err(history::mismatch_error(config, reason).into());
        }
        return first_start(config, plan, peers, check, Some(log), options).await;
    }
    if matches!(config.discovery, Some(Discovery::Service(_))) {
        let wal_dir = config.wal_dir();
        tracing::warn!(
            wal_dir = %wal_dir.display(),
            "discovery token is ignored since cluster already initialized; valid logs are found"
        );
    }
    tracing::info!(
        local_member_id = %node_id, %cluster_id, last_index = log.last_index(), "restarting local member"
    );
    Ok(Boot {
        log,
        restarted: true,
        remotes: Vec::new(),
    })
}

/// Performs a member's first start, which bootstraps or joins a cluster. `leftover_log` is the empty WAL left by an
/// earlier attempt, if any.
async fn first_start(
    config: &Config,
    plan: &BootPlan,
    peers: &PeerClient,
    check: Option<&PeerCheck>,
    leftover_log: Option<DurableLog>,
    options: &DurableLogOptions,
) -> Result<Boot, BootError> {
    let mut members = Vec::new();
    let mut remotes = Vec::new();
    let metadata;
    match plan {
        BootPlan::FromFlags => match config.initial_cluster_state {
            ClusterState::New => {
                check_not_rescued(config)?;
                (metadata, members) = bootstrap_new(config, peers, check).await?;
            }
            ClusterState::Existing => (metadata, remotes) = join_existing(config, peers).await?,
        },
        BootPlan::Bootstrap {
            members: initial,
            token,
        } => {
            let mut flags = config.clone();
            flags.initial_cluster = initial.clone();
            flags.initial_cluster_token = token.clone();
            (metadata, members) = bootstrap_new(&flags, peers, check).await?;
        }
        BootPlan::Join(ids, members) => {
            let id = ids.cluster_id;
            let members = members.clone();
            let cluster = RemoteCluster { id, members };
            match check_versions(config, peers, &cluster, ids.node_id).await {
                // Join even if no cluster version is known. The cluster may need this initial member's vote to commit
                // its first entries and set a version.
                Err(JoinError::Incompatible(Incompatible::Unknown)) => {}
                result => result?,
            }
            (metadata, remotes) = finish_join(config, &cluster, ids.node_id)?;
        }
        BootPlan::Restart | BootPlan::RestartMoved(_) => {
            return Err(BootError::Unlisted(config.name.clone()));
        }
    }
    let mut log = match leftover_log {
        Some(log) if log.metadata() == metadata => log,
        Some(log) => {
            return Err(BootError::LogOfOtherMember {
                path: config.data_dir.display().to_string(),
                found: log.metadata().node_id,
                own: metadata.node_id,
            });
        }
        None => DurableLog::create(options, metadata)?,
    };
    if !members.is_empty() {
        let contexts = members
            .iter()
            .map(|member| (member.id, json::member(member).into()));
        log.bootstrap(&contexts.collect::<Vec<_>>())?;
    }
    Ok(Boot {
        log,
        restarted: false,
        remotes,
    })
}

/// Makes this member the only member of its cluster, for `--force-new-cluster`. The entries up to `applied`
/// count as committed, and `stored_member` is this member's record after them.
pub fn force_new_cluster(
    config: &Config,
    log: &mut DurableLog,
    applied: u64,
    stored_member: Option<&Member>,
) -> Result<(), DurableLogError> {
    let id = log.metadata().node_id;
    let context = if stored_member.is_some_and(|member| member.is_learner) {
        json::promotion(id)
    } else {
        json::member(&Member {
            id,
            name: config.name.clone(),
            peer_urls: url::strings(&config.advertise_peer_urls),
            ..Member::default()
        })
    };
    log.force_new_cluster(applied, &context.into())?;
    tracing::warn!(
        local_member_id = %id, cluster_id = %log.metadata().cluster_id, commit_index = log.last_index(),
        "forcing restart member"
    );
    Ok(())
}

/// Returns the members in `--initial-cluster` or in the SRV records. With a discovery service, the list only contains
/// this member.
async fn listed_members(config: &Config) -> Result<InitialCluster, BootError> {
    let Some(Discovery::Dns(dns)) = &config.discovery else {
        return Ok(InitialCluster::parse(&config.initial_cluster)?);
    };
    let records = srv::lookup(dns, srv::PEERS).await?;
    let name = config.name.clone();
    let advertised_urls = config.advertise_peer_urls.clone();
    let build_cluster =
        move || srv::initial_cluster(&name, &advertised_urls, &records, &SystemResolver::start());
    Ok(blocking(build_cluster).await??)
}

/// Returns the cluster's initial members, from the flags, the SRV records or the discovery service.
pub async fn resolve_initial_cluster(config: &Config) -> Result<InitialCluster, BootError> {
    let mut initial_cluster = listed_members(config).await?;
    if config.initial_cluster_state == ClusterState::New {
        let cluster_to_verify = initial_cluster.clone();
        let name = config.name.clone();
        let advertised_urls = config.advertise_peer_urls.clone();
        blocking(move || {
            cluster_to_verify.verify_bootstrap(&name, &advertised_urls, &SystemResolver::start())
        })
        .await??;
    }
    let members = initial_cluster.members(&config.initial_cluster_token)?;
    if let Some(Discovery::Service(service)) = &config.discovery {
        let id = local_id(&members, &config.name)?;
        initial_cluster = registry::join(service, id, &initial_cluster.to_string()).await?;
    }
    initial_cluster.verify_join(&config.name)?;
    Ok(initial_cluster)
}

/// Bootstraps a new cluster, unless the other members report that this member has already been bootstrapped.
async fn bootstrap_new(
    config: &Config,
    peers: &PeerClient,
    check: Option<&PeerCheck>,
) -> Result<(Metadata, Vec<Member>), BootError> {
    let initial_cluster = resolve_initial_cluster(config).await?;
    let members = initial_cluster.members(&config.initial_cluster_token)?;
    let node_id = local_id(&members, &config.name)?;
    let cluster_id = InitialCluster::cluster_id(&members);
    let ids = Metadata {
        node_id,
        cluster_id,
    };
    let urls = initial_cluster.remote_urls(&config.name);
    if let Some(check) = check {
        (check.before_first_start(StartKind::Empty, ids, &members)).await?;
    } else if join::is_bootstrapped(peers, &urls, node_id).await {
        return Err(BootError::Bootstrapped(node_id));
    }
    tracing::info!(local_member_id = %node_id, %cluster_id, members = members.len(), "starting local member");
    Ok((ids, members))
}

/// This member's member and cluster IDs, and the peer URLs of the other members.
type JoinInfo = (Metadata, Vec<(MemberId, Vec<String>)>);

/// Joins the running cluster that the flags describe.
async fn join_existing(config: &Config, peers: &PeerClient) -> Result<JoinInfo, BootError> {
    let initial_cluster = listed_members(config).await?;
    initial_cluster.verify_join(&config.name)?;
    let urls = initial_cluster.remote_urls(&config.name);
    let cluster = join::remote_cluster(peers, &urls, MEMBERS_TIMEOUT).await?;
    let members = cluster.peers();
    let members =
        blocking(move || initial_cluster.join(&members, &SystemResolver::start())).await??;
    let node_id = local_id(&members, &config.name)?;
    // This member has no WAL, so it has lost its data. A replacement has a new ID, even next to a rescued snapshot.
    if cluster.has_started(node_id) {
        check_not_rescued(config)?;
        return Err(BootError::Bootstrapped(node_id));
    }
    check_versions(config, peers, &cluster, node_id).await?;
    finish_join(config, &cluster, node_id)
}

/// Fails if the member's files were deleted while it ran. It must then neither bootstrap an empty cluster in place of the
/// lost one, nor vote again under its old ID.
fn check_not_rescued(config: &Config) -> Result<(), DurableLogError> {
    lost_data::rescued_snapshot(config).map_or(Ok(()), |path| Err(DurableLogError::Rescued(path)))
}

async fn check_versions(
    config: &Config,
    peers: &PeerClient,
    cluster: &RemoteCluster,
    id: MemberId,
) -> Result<(), JoinError> {
    let supported = config.server_version..=config.highest_version();
    join::check_version_range(peers, cluster, id, supported, config.request_timeout()).await
}

fn finish_join(
    config: &Config,
    cluster: &RemoteCluster,
    node_id: MemberId,
) -> Result<JoinInfo, BootError> {
    cluster.check_learners(config.max_learners)?;
    let cluster_id: ClusterId = cluster.id;
    tracing::info!(local_member_id = %node_id, %cluster_id, "joining an existing cluster");
    let remotes = cluster
        .peers()
        .into_iter()
        .filter(|(id, _)| *id != node_id)
        .collect();
    Ok((
        Metadata {
            node_id,
            cluster_id,
        },
        remotes,
    ))
}

fn local_id(members: &[Member], name: &str) -> Result<MemberId, BootError> {
    let local = members.iter().find(|member| member.name == name);
    local
        .map(|member| member.id)
        .ok_or_else(|| BootError::Unlisted(name.into()))
}

/// The members of `--initial-cluster`; empty if the flag is invalid, because a restart does not need it.
fn initial_members(config: &Config) -> Vec<Member> {
    InitialCluster::parse(&config.initial_cluster)
        .and_then(|initial| initial.members(&config.initial_cluster_token))
        .unwrap_or_default()
}

/// Checks that the data directory was not mixed up with that of another member.
///
/// The member ID comes from the WAL, so `--name` may change between starts. If the new name belongs to another member,
/// however, two processes would run as the same member. Call this with the members of `--initial-cluster`, and again
/// with the members recorded in the store, which include those added later.
pub fn check_owner(
    config: &Config,
    wal_member_id: MemberId,
    members: &[Member],
) -> Result<(), BootError> {
    // The URLs in the flags may differ from the member's original ones, so it is not an error if the ID is not listed.
    let Some(member) = members.iter().find(|member| member.id == wal_member_id) else {
        return Ok(());
    };
    let same_name_member = members.iter().find(|member| member.name == config.name);
    match same_name_member {
        Some(other) if member.name != config.name => Err(BootError::OtherMember {
            path: config.data_dir.display().to_string(),
            found: wal_member_id,
            name: member.name.clone(),
            given_name: config.name.clone(),
            own: other.id,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_dir_is_rejected_if_the_given_name_belongs_to_another_member() {
        let config = Config::from_flags(&["--name=n2", "--data-dir=/d"]).unwrap();
        let member = |id, name: &str| Member {
            id: MemberId(id),
            name: name.into(),
            ..Member::default()
        };
        let check = |wal_member_id, members: &[Member]| {
            check_owner(&config, MemberId(wal_member_id), members)
        };
        let cluster = [member(1, "n1"), member(2, "n2"), member(4, "")];
        assert!(check(2, &cluster).is_ok());
        let error = check(1, &cluster).unwrap_err().to_string();
        assert_eq!(
            error,
            "data directory /d belongs to member 1, named \"n1\", but the member named \"n2\" is 2"
        );
        let error = check(4, &cluster).unwrap_err().to_string();
        assert!(
            error.contains("member 4, which has no name yet, but"),
            "{error}"
        );
        // A new name, a previously empty name and a shared name are all accepted, as in etcd.
        assert!(check(1, &cluster[..1]).is_ok());
        assert!(check(4, &[member(1, "n1"), member(4, "")]).is_ok());
        assert!(check(3, &[member(1, "n2"), member(3, "n2")]).is_ok());
        assert!(check(9, &cluster).is_ok());
    }
}
