//! `lease`: grants, renews and lists leases.

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
        LeaseTimeToLiveRequest,
    },
};
use node_client::Lease;
use tokio::time::sleep;

use super::{Context, Failure, Format, Outcome, lease_id, options::Switch, print};

pub(crate) async fn grant(cx: Context) -> Outcome {
    let ttl = cx.given.text(0).parse();
    let ttl = ttl.map_err(|error| Failure::arguments(format!("bad TTL ({error})")))?;
    let done = cx.call(LeaseGrantRequest { ttl, id: 0 }, |lease| {
        format!("lease {:016x} granted with TTL({}s)\n", lease.id, lease.ttl)
    });
    done.await
        .map_err(|failure| failure.within("failed to grant lease"))
}

pub(crate) async fn revoke(cx: Context) -> Outcome {
    let id = lease_id(&cx.given.text(0))?;
    let text = format!("lease {id:016x} revoked\n");
    let done = cx.call(LeaseRevokeRequest { id }, |_| text);
    done.await
        .map_err(|failure| failure.within("failed to revoke lease"))
}

pub(crate) async fn time_to_live(cx: Context) -> Outcome {
    let (id, keys) = (lease_id(&cx.given.text(0))?, cx.given.is(Switch::Keys));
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

pub(crate) async fn list(cx: Context) -> Outcome {
    let done = cx.call(LeaseLeasesRequest {}, |found| {
        let (count, ids) = (found.leases.len(), found.leases.iter());
        let ids: String = ids.map(|lease| format!("{:016x}\n", lease.id)).collect();
        format!("found {count} leases\n{ids}")
    });
    done.await.map_err(no_connection)
}

pub(crate) async fn keep_alive(cx: Context) -> Outcome {
    let id = lease_id(&cx.given.text(0))?;
    let mut ttl = 0;
    loop {
        let renewed = cx.cluster.renew(id, ttl).await;
        let renewed = renewed.map_err(|error| no_connection(error.into()))?;
        ttl = renewed.ttl;
        if ttl <= 0 {
            break;
        }
        cx.show(LeaseKeepAliveRequest::PATH, &renewed, |lease| {
            let (id, ttl) = (lease.id, lease.ttl);
            format!("lease {id:016x} keepalived with TTL({ttl})\n")
        })?;
        if cx.given.is(Switch::Once) {
            return Ok(());
        }
        sleep(Lease::interval(ttl)).await;
    }
    match cx.format {
        _ if cx.given.is(Switch::Once) => {
            let text = "etcdserver: requested lease not found";
            Err(no_connection(Failure::new(1, text)))
        }
        Format::Simple => print(format!("lease {id:016x} expired or revoked.\n")),
        _ => Ok(()),
    }
}

/// The status that these commands have when their call fails.
fn no_connection(failure: Failure) -> Failure {
    Failure {
        status: 2,
        ..failure
    }
}
