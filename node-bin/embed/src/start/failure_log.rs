//! Reproduces the messages that etcd logs when it cannot start, for tools and runbooks that match on them.
//!
//! etcd: server/etcdmain/etcd.go, embed/etcd.go and etcdserver/bootstrap.go.

use std::{fmt::Display, fs, io, path::Path};

use go_fmt::quoted_list;
use node_config::{Audience, Config, cluster::ClusterError, discovery::Discovery, srv::SrvError};
use node_member_core::bootstrap::boot::BootError;
use raft_node::{
    DurableLogError,
    wal::{RECOVERY_ADVICE, WalError},
};
use transport_http::tls::TlsError;

use super::StartError;

/// Logs that the certificates of a port cannot be loaded or generated. This is a separate function because
/// [`StartError`] does not say which port is affected.
pub(super) fn tls_failed(config: &Config, audience: Audience, error: &TlsError) {
    match audience {
        Audience::Peers if config.peer_tls.auto => {
            tracing::error!(fatal = true, %error, "failed to get peer self-signed certs");
        }
        Audience::Peers => tracing::error!(%error, "creating peer listener failed"),
        Audience::Clients if config.client_tls.auto => {
            tracing::error!(fatal = true, %error, "failed to get client self-signed certs");
        }
        Audience::Clients => {}
    }
}

/// Logs that `--force-new-cluster` has failed because the database has applied entries that are missing from the WAL.
/// This is a separate function because [`StartError`] does not carry the two indexes.
pub(super) fn database_ahead_of_wal(applied: u64, last_index: u64, error: &DurableLogError) {
    tracing::error!(
        adjusted_commit_index = applied,
        last_wal_entry_index = last_index,
        "adjusted commit index is ahead of the last WAL entry"
    );
    bootstrap_failed(error);
}

/// Logs the messages that etcd would log before exiting with the same error. Logs nothing if etcd would instead start,
/// hang or panic.
pub(crate) fn startup_failed(config: &Config, error: &StartError) {
    // etcd first checks that it can list the data directory. In node-bin, an unreadable directory only surfaces as an
    // error in a later step.
    if let Err(error) = fs::read_dir(&config.data_dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        let dir = config.data_dir.display();
        return tracing::error!(fatal = true, %dir, %error, "failed to list data directory");
    }
    match error {
        StartError::Files(limit_error) => tracing::error!(
            fatal = true,
            limit = limit_error.limit,
            recommended_limit = limit_error.needed,
            "file descriptor limit of etcd process is too low; please set higher"
        ),
        StartError::Listen(listen_error) => {
            let mut peer_urls = config.listen_peer_urls.iter();
            if peer_urls.any(|url| url.address() == listen_error.address) {
                tracing::error!(%error, "creating peer listener failed");
            }
            discovery_failed(error);
        }
        StartError::Tokens(_) => {
            tracing::warn!(%error, "failed to create token provider");
            discovery_failed(error);
        }
        StartError::Tls(_) | StartError::Inconsistent(_) => discovery_failed(error),
        StartError::Boot(cause) => log_boot_error(config, cause, error),
        StartError::Log(DurableLogError::Wal(cause)) => log_wal_error(cause, error),
        _ => {}
    }
}

fn log_boot_error(config: &Config, cause: &BootError, error: &StartError) {
    match cause {
        BootError::Srv(SrvError::Lookup(_)) => {
            tracing::warn!(%error, "failed to resolve during SRV discovery");
            discovery_failed(error);
        }
        BootError::Srv(_) | BootError::Cluster(ClusterError::Url(_)) => discovery_failed(error),
        BootError::Registry(_) => {
            tracing::error!(%error, "bootstrap failed");
            if let Some(Discovery::Service(service)) = &config.discovery {
                tracing::warn!(
                    discovery_token = service.token,
                    discovery_endpoints = %quoted_list(&service.endpoints),
                    %error,
                    "failed to bootstrap; discovery token was already used"
                );
                tracing::warn!(
                    "do not reuse discovery token; generate a new one to bootstrap a cluster"
                );
            }
        }
        BootError::Directory { path, source } if config.snap_dir() == Path::new(path) => {
            tracing::error!(fatal = true, path, error = %source, "failed to create snapshot directory");
        }
        BootError::Cluster(_)
        | BootError::Join(_)
        | BootError::Bootstrapped(_)
        | BootError::Directory { .. }
        | BootError::V2Data(_) => bootstrap_failed(error),
        BootError::Log(DurableLogError::Wal(cause)) => log_wal_error(cause, error),
        _ => {}
    }
}

fn log_wal_error(cause: &WalError, error: &StartError) {
    // The library's generic advice is destructive. The last line of the log gives a safe next step instead.
    let error = &error
        .to_string()
        .replace(&format!("; {RECOVERY_ADVICE}"), "");
    match cause {
        // etcd finds these while it scans the whole WAL for snapshot records, before it opens the WAL.
        WalError::Corrupt { .. } | WalError::SegmentMissing { .. } | WalError::Io { .. } => {
            bootstrap_failed(error)
        }
        WalError::SegmentNotFound { .. } => {
            tracing::error!(fatal = true, %error, "failed to open WAL")
        }
        WalError::SnapshotNotFound { .. } | WalError::SnapshotMismatch { .. } => {
            tracing::error!(fatal = true, %error, "failed to read WAL, cannot be repaired");
        }
        _ => {}
    }
}

fn bootstrap_failed(error: &impl Display) {
    tracing::error!(%error, "bootstrap failed");
    discovery_failed(error);
}

/// Logs "discovery failed". Despite the wording, this is etcd's last log line after most failed starts, whether or not
/// discovery is configured.
fn discovery_failed(error: &impl Display) {
    tracing::error!(fatal = true, %error, "discovery failed");
}
