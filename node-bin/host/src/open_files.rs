//! The open file limit, which is raised at startup and then divided among storage, peers and clients.
//!
//! Every connection uses a file descriptor. Without separate shares, a flood of connections could exhaust the
//! descriptors that the WAL needs, which would terminate the process.
//!
//! Invariant: the shares never add up to more than the limit (etcd: server/embed/serve.go and etcd.go,
//! `reservedInternalFDNum`; in etcd, each listener may use the whole limit).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the WAL, the store, snapshots, and outgoing connections to eight peers.
const RESERVED_INTERNAL_FDS: u64 = 90;
/// Minimum number of descriptors for incoming peer connections. This is enough for the Raft streams, probes and
/// pipeline requests of eight peers.
const MIN_PEERS: u64 = 50;
/// Maximum number of descriptors for incoming peer connections.
const MAX_PEERS: u64 = 1024;
/// Minimum number of descriptors for `--listen-metrics-urls`, so that probes still work when clients have used up all
/// of their descriptors.
const MIN_MONITORING: u64 = 10;
/// Maximum number of descriptors for `--listen-metrics-urls`. A large cluster may run a scraper on every node.
const MAX_MONITORING: u64 = 1024;
/// The peer and metrics ports get more than their minimum only once clients have this many descriptors. Up to that
/// point, clients get as many descriptors as they would in etcd.
const CLIENTS_PRIORITY_FDS: u64 = 8192;
/// Number of descriptors for client connections if the system sets no open file limit.
const MAX_CLIENTS: u64 = 1 << 20;

/// The limit leaves no file descriptors for clients. The message is etcd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "file descriptor limit of etcd process is too low; please set higher (it is {limit}, and {needed} are reserved)"
)]
pub struct TooFewFiles {
    /// The limit.
    pub limit: u64,
    /// The number of reserved files.
    pub needed: u64,
}

/// Raises the soft limit to the hard limit, as Go's runtime does. If that fails, the limit stays as it was.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current == limit.maximum {
        return;
    }
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, limit = limit.current, "cannot raise the limit of open files");
    }
}

/// Maximum numbers of open connections, by port type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionShares {
    /// Total across all peer URLs.
    pub peers: usize,
    /// Total across all metrics URLs.
    pub monitoring: usize,
    /// Total across all client URLs.
    pub clients: usize,
}

impl ConnectionShares {
    /// Divides the process's current open file limit among the port types.
    pub fn current() -> Result<ConnectionShares, TooFewFiles> {
        ConnectionShares::from_limit(getrlimit(Resource::Nofile).current)
    }

    /// Divides `limit` among the port types. `None` means that there is no limit.
    fn from_limit(limit: Option<u64>) -> Result<ConnectionShares, TooFewFiles> {
        let needed = RESERVED_INTERNAL_FDS + MIN_PEERS + MIN_MONITORING;
        let limit = limit.unwrap_or(needed + MAX_PEERS + MAX_MONITORING + MAX_CLIENTS);
        let spare = match limit.checked_sub(needed) {
            Some(spare) if spare > 0 => spare,
            _ => return Err(TooFewFiles { limit, needed }),
        };
        let surplus = spare.saturating_sub(CLIENTS_PRIORITY_FDS);
        let extra_peers = (surplus / 32).min(MAX_PEERS - MIN_PEERS);
        let extra_monitoring = (surplus / 32).min(MAX_MONITORING - MIN_MONITORING);
        let count = |files: u64| usize::try_from(files).unwrap_or(usize::MAX);
        Ok(ConnectionShares {
            peers: count(MIN_PEERS + extra_peers),
            monitoring: count(MIN_MONITORING + extra_monitoring),
            clients: count((spare - extra_peers - extra_monitoring).min(MAX_CLIENTS)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_leave_files_for_the_disk() {
        let limits = |limit| {
            let limits = ConnectionShares::from_limit(limit).unwrap();
            (limits.peers, limits.monitoring, limits.clients)
        };
        assert_eq!(limits(Some(151)), (50, 10, 1));
        assert_eq!(limits(Some(200)), (50, 10, 50));
        assert_eq!(limits(Some(1024)), (50, 10, 874));
        assert_eq!(limits(Some(65_536)), (1024, 1024, 63_398));
        assert_eq!(limits(None), (1024, 1024, 1 << 20));
        for limit in (151..3000).chain([65_536, 1 << 20]) {
            let (peers, monitoring, clients) = limits(Some(limit));
            assert!((peers + monitoring + clients) as u64 + RESERVED_INTERNAL_FDS <= limit);
        }
    }

    #[test]
    fn a_limit_that_leaves_no_descriptors_for_clients_is_rejected() {
        for limit in [0, 20, 150] {
            let needed = 150;
            let result = ConnectionShares::from_limit(Some(limit));
            assert_eq!(result, Err(TooFewFiles { limit, needed }));
        }
    }
}
