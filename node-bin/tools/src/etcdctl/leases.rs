//! `lease`: grants, renews and lists leases.

use std::time::Duration;

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        LeaseRevokeRequest, LeaseTimeToLiveRequest,
    },
};
use tokio::time::sleep;

use super::{Context, Failure, Format, Outcome, lease_id, print};
use crate::{client::ClientError, cluster::Cluster};

pub(crate) async fn grant(mut cx: Context) -> Outcome {
    let ttl = cx.given.text(0).parse();
    let ttl = ttl.map_err(|error| Failure::arguments(format!("bad TTL ({error})")))?;
    let done = cx.call(LeaseGrantRequest { ttl, id: 0 }, |lease| {
        format!("lease {:016x} granted with TTL({}s)\n", lease.id, lease.ttl)
    });
    done.await
        .map_err(|failure| failure.within("failed to grant lease"))
}

pub(crate) async fn revoke(mut cx: Context) -> Outcome {
    let id = lease_id(&cx.given.text(0))?;
    let text = format!("lease {id:016x} revoked\n");
    let done = cx.call(LeaseRevokeRequest { id }, |_| text);
    done.await
        .map_err(|failure| failure.within("failed to revoke lease"))
}

pub(crate) async fn time_to_live(mut cx: Context) -> Outcome {
    let (id, keys) = (lease_id(&cx.given.text(0))?, cx.given.is("keys"));
    let done = cx.call(LeaseTimeToLiveRequest { id, keys }, |lease| {
        let (granted, left) = (lease.granted_ttl, lease.ttl);
        if (granted, left) == (0, -1) {
            return format!("lease {id:016x} already expired\n");
        }
        let mut text = format!("lease {id:016x} granted with TTL({granted}s), remaining({left}s)");
        if keys {
            let keys = lease.keys.iter().map(|key| String::from_utf8_lossy(key));
            let keys = keys.collect::<Vec<_>>().join(" ");
            text += &format!(", attached keys([{keys}])");
        }
        text + "\n"
    });
    done.await.map_err(no_connection)
}

pub(crate) async fn list(mut cx: Context) -> Outcome {
    let done = cx.call(LeaseLeasesRequest {}, |found| {
        let (count, ids) = (found.leases.len(), found.leases.iter());
        let ids: String = ids.map(|lease| format!("{:016x}\n", lease.id)).collect();
        format!("found {count} leases\n{ids}")
    });
    done.await.map_err(no_connection)
}

pub(crate) async fn keep_alive(mut cx: Context) -> Outcome {
    let id = lease_id(&cx.given.text(0))?;
    loop {
        let renewed = renew(&mut cx.cluster, id)
            .await
            .map_err(|error| no_connection(error.into()))?;
        if renewed.ttl <= 0 {
            break;
        }
        cx.show(LeaseKeepAliveRequest::PATH, &renewed, |lease| {
            let (id, ttl) = (lease.id, lease.ttl);
            format!("lease {id:016x} keepalived with TTL({ttl})\n")
        })?;
        if cx.given.is("once") {
            return Ok(());
        }
        sleep(interval(renewed.ttl)).await;
    }
    match cx.format {
        _ if cx.given.is("once") => {
            let text = "etcdserver: requested lease not found";
            Err(no_connection(Failure::new(1, text)))
        }
        Format::Simple => print(format!("lease {id:016x} expired or revoked.\n")),
        _ => Ok(()),
    }
}

/// Renews a lease. The answer has no TTL if the lease has ended.
pub(crate) async fn renew(
    cluster: &mut Cluster,
    id: i64,
) -> Result<LeaseKeepAliveResponse, ClientError> {
    cluster.call(LeaseKeepAliveRequest { id }).await
}

/// Time between two renewals of a lease with this TTL in seconds.
pub(crate) fn interval(ttl: i64) -> Duration {
    Duration::from_secs(ttl.unsigned_abs()) / 3
}

/// The status that these commands have when their call fails.
fn no_connection(failure: Failure) -> Failure {
    Failure {
        status: 2,
        ..failure
    }
}
