//! Starts that make a member the only voter of its cluster: a staged recovery, and `--force-new-cluster`.
//!
//! Invariant: no file of the member is changed before its peers have been asked.

use std::{io, sync::Arc};

use kvstore::membership::{Member, json};
use node_config::{Config, url};
use node_member_core::bootstrap::{
    boot::{self, BootError},
    peer_check::{Objection, PeerCheck, Takeover},
};
use node_recovery as recovery;
use raft_node::{DurableLogError, DurableLogOptions, wal::Metadata};
use transport_core::MemberId;

use super::StartError;

/// Installs the result of `etcdutl recover`, if there is one and the cluster has no quorum. Returns whether it did.
pub(super) async fn install_recovery(
    config: &Arc<Config>,
    options: &DurableLogOptions,
    check: &PeerCheck,
) -> Result<bool, BootError> {
    let ask = async |plan: recovery::Plan| {
        let members = json::parse_members(plan.old_members.as_bytes());
        let members = members.map_err(|error| file_error(config, error.into()))?;
        Ok::<_, BootError>(ask_peers(config, check, plan.ids(), &members, &[]).await)
    };
    // The peers may have returned since an earlier start asked them. That start may have moved some files, so this one
    // cannot fall back to them.
    if let Some(plan) = change_files(config, recovery::interrupted).await? {
        let objection = match ask(plan).await? {
            Ok(Takeover::Proceed) => None,
            Ok(Takeover::QuorumExists) => Some(
                "other members of the cluster are running again. If they serve clients, replace this member; otherwise, \
                 stop them and start it again"
                    .to_owned(),
            ),
            Err(objection) => Some(objection.to_string()),
        };
        if let Some(objection) = objection {
            let reason = format!("cannot resume the interrupted recovery: {objection}");
            return Err(DurableLogError::Lost(reason).into());
        }
    } else if let Some(plan) = change_files(config, recovery::staged).await? {
        let takeover = ask(plan).await?;
        if takeover == Ok(Takeover::Proceed) {
            change_files(config, recovery::accept).await?;
        } else {
            // If it stayed, a later restart would install it while the peers happen to be down.
            let kept =
                change_files(config, |config| recovery::set_aside(&config.snap_dir())).await?;
            takeover.map_err(|objection| {
                DurableLogError::Lost(format!(
                    "{objection}. The recovery is canceled; run `etcdutl recover` again with the same copies if you still need it"
                ))
            })?;
            tracing::warn!(kept = %kept.display(), "ignoring the staged recovery, because the cluster has a quorum");
        }
    }
    let options = options.clone();
    change_files(config, move |config| recovery::install(config, &options)).await
}

/// Checks that `--force-new-cluster` may take effect.
pub(super) async fn check_forced_start(
    config: &Config,
    check: &PeerCheck,
    ids: Metadata,
    members: &[Member],
    removed: &[MemberId],
) -> Result<(), StartError> {
    match ask_peers(config, check, ids, members, removed).await {
        Ok(Takeover::Proceed) => Ok(()),
        Ok(Takeover::QuorumExists) => Err(StartError::QuorumExists),
        Err(objection) => {
            let reason = format!("{objection}, or remove --force-new-cluster");
            Err(BootError::from(DurableLogError::Lost(reason)).into())
        }
    }
}

async fn ask_peers(
    config: &Config,
    check: &PeerCheck,
    ids: Metadata,
    members: &[Member],
    removed: &[MemberId],
) -> Result<Takeover, Objection> {
    let advertised = url::strings(&config.advertise_peer_urls);
    let listed = node_lifecycle::listed_urls(config).await;
    (check.before_takeover(ids, members, removed, &advertised, listed)).await
}

async fn change_files<T: Send + 'static>(
    config: &Arc<Config>,
    work: impl FnOnce(&Config) -> io::Result<T> + Send + 'static,
) -> Result<T, BootError> {
    let owned_config = config.clone();
    let result = boot::blocking(move || work(&owned_config)).await?;
    result.map_err(|error| file_error(config, error))
}

fn file_error(config: &Config, error: io::Error) -> BootError {
    let text = format!("cannot complete the recovery: {error}; the next start tries again");
    BootError::Directory {
        path: config.data_dir.display().to_string(),
        source: io::Error::new(error.kind(), text),
    }
}
