//! The open file limit, which is raised at startup and then divided among storage, peers and clients.
//!
//! Every connection uses a file descriptor. Without separate shares, a flood of connections could exhaust the
//! descriptors that the WAL needs, which would terminate the process.
//!
//! Invariant: the shares never add up to more than the limit (etcd: server/embed/serve.go and etcd.go,
//! `reservedInternalFDNum`; in etcd, each listener may use the whole limit).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the WAL, the store, snapshots, and outgoing connections to eight peers.
const OWN: u64 = 90;
/// Minimum number of descriptors for incoming peer connections. This is enough for the Raft streams, probes and
/// pipeline requests of eight peers.
const PEERS_MIN: u64 = 50;
/// Maximum number of descriptors for incoming peer connections.
const PEERS_MAX: u64 = 1024;
/// Minimum number of descriptors for `--listen-metrics-urls`, so that probes still work when clients have used up all
/// of their descriptors.
const MONITORING_MIN: u64 = 10;
/// Maximum number of descriptors for `--listen-metrics-urls`. A large cluster may run a scraper on every node.
const MONITORING_MAX: u64 = 1024;
/// The peer and metrics ports get more than their minimum only once clients have this many descriptors. Up to that
/// point, clients get as many descriptors as they would in etcd.
const CLIENTS_FIRST: u64 = 8192;
/// Number of descriptors for client connections if the system sets no open file limit.
const CLIENTS_MAX: u64 = 1 << 20;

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
        ConnectionShares::of(getrlimit(Resource::Nofile).current)
    }

    /// Divides `limit` among the port types. `None` means that there is no limit.
    fn of(limit: Option<u64>) -> Result<ConnectionShares, TooFewFiles> {
        let needed = OWN + PEERS_MIN + MONITORING_MIN;
        let limit = limit.unwrap_or(needed + PEERS_MAX + MONITORING_MAX + CLIENTS_MAX);
        let spare = match limit.checked_sub(needed) {
            Some(spare) if spare > 0 => spare,
            _ => return Err(TooFewFiles { limit, needed }),
        };
        let ample = spare.saturating_sub(CLIENTS_FIRST);
        let more_peers = (ample / 32).min(PEERS_MAX - PEERS_MIN);
        let more_monitoring = (ample / 32).min(MONITORING_MAX - MONITORING_MIN);
        let count = |files: u64| usize::try_from(files).unwrap_or(usize::MAX);
        Ok(ConnectionShares {
            peers: count(PEERS_MIN + more_peers),
            monitoring: count(MONITORING_MIN + more_monitoring),
            clients: count((spare - more_peers - more_monitoring).min(CLIENTS_MAX)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_leave_files_for_the_disk() {
        let shares = |limit| {
            let shares = ConnectionShares::of(limit).unwrap();
            (shares.peers, shares.monitoring, shares.clients)
        };
        assert_eq!(shares(Some(151)), (50, 10, 1));
        assert_eq!(shares(Some(200)), (50, 10, 50));
        assert_eq!(shares(Some(1024)), (50, 10, 874));
        assert_eq!(shares(Some(65_536)), (1024, 1024, 63_398));
        assert_eq!(shares(None), (1024, 1024, 1 << 20));
        for limit in (151..3000).chain([65_536, 1 << 20]) {
            let (peers, monitoring, clients) = shares(Some(limit));
            assert!((peers + monitoring + clients) as u64 + OWN <= limit);
        }
    }

    #[test]
    fn a_limit_without_files_for_clients_is_refused() {
        for limit in [0, 20, 150] {
            let needed = 150;
            let refused = ConnectionShares::of(Some(limit));
            assert_eq!(refused, Err(TooFewFiles { limit, needed }));
        }
    }
}
