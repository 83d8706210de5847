//! How admission control treats the calls of each method.

use tonic::Code;

use super::error::ServerError;

/// The class of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Traffic {
    /// Keeps the cluster and its leases alive, or relieves it. Never waits behind other calls.
    Urgent,
    /// A stream that is idle most of the time. It waits for memory when it has something to send.
    Events,
    /// Waits for other clients, for any time. It must not keep a share that their calls need.
    Contest,
    /// Any other call.
    Plain,
}

impl Traffic {
    /// The class of the gRPC method with this path.
    pub(crate) fn of(path: &str) -> Traffic {
        // Most calls end here.
        if let Some(method) = path.strip_prefix("/etcdserverpb.KV/") {
            return match method {
                "Compact" => Traffic::Urgent,
                _ => Traffic::Plain,
            };
        }
        match path {
            "/etcdserverpb.Watch/Watch" | "/v3electionpb.Election/Observe" => Traffic::Events,
            "/v3lockpb.Lock/Lock" | "/v3electionpb.Election/Campaign" => Traffic::Contest,
            "/etcdserverpb.Lease/LeaseKeepAlive"
            | "/etcdserverpb.Lease/LeaseRevoke"
            | "/v3lockpb.Lock/Unlock"
            | "/v3electionpb.Election/Resign"
            | "/etcdserverpb.Maintenance/Alarm"
            | "/etcdserverpb.Maintenance/Status"
            | "/etcdserverpb.Maintenance/MoveLeader" => Traffic::Urgent,
            _ if path.starts_with("/etcdserverpb.Cluster/") => Traffic::Urgent,
            _ if path.starts_with("/grpc.health.v1.Health/") => Traffic::Urgent,
            _ => Traffic::Plain,
        }
    }

    /// The error of a call that the budget refuses. After any code but `Unavailable`, etcd's client ends its watchers.
    pub(crate) fn refusal(self) -> ServerError {
        let error = ServerError::TooManyRequests;
        match self {
            Traffic::Events => ServerError::Grpc(Code::Unavailable, error.to_string()),
            _ => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::grpc::methods::METHODS;

    fn names(traffic: Traffic) -> String {
        let paths = METHODS.iter().map(|(path, _)| *path);
        let paths = paths.filter(|path| Traffic::of(path) == traffic);
        let names: Vec<_> = paths.filter_map(|path| path.rsplit('/').next()).collect();
        names.join(" ")
    }

    #[test]
    fn the_classes_name_methods_that_exist() {
        let urgent = "Compact LeaseKeepAlive LeaseRevoke MemberAdd MemberRemove MemberUpdate MemberList \
                      MemberPromote Alarm Status MoveLeader Unlock Resign Check List Watch";
        assert_eq!(names(Traffic::Urgent), urgent);
        assert_eq!(names(Traffic::Events), "Watch Observe");
        assert_eq!(names(Traffic::Contest), "Lock Campaign");
    }
}
