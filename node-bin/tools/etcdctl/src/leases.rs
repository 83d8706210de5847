//! `lease`: grants, renews and lists leases.

use std::time::Duration;

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
        LeaseRevokeRequest, LeaseTimeToLiveRequest,
    },
};
use node_cli::values::not_a_number;
use node_client::{Client, Lease, keep_alive::KeepAliveStream};
use tokio::time::{sleep, timeout};

use super::{Context, Failure, Format, Outcome, lease_id, options::Switch, print};

/// Timeout for one renewal attempt, and the delay after a failed one.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
const RENEWAL_PAUSE: Duration = Duration::from_millis(100);

pub(crate) async fn grant(cx: Context) -> Outcome {
    let given = cx.given.text(0);
    let ttl = given.parse().map_err(|error| {
        let problem = not_a_number(&given, &error);
        Failure::arguments(format!("bad TTL ({problem}); expected seconds, such as 60"))
    })?;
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
    let id = lease_id(&cx.given.text(0))?;
    let keys = cx.given.is(Switch::Keys);
    let done = cx.call(LeaseTimeToLiveRequest { id, keys }, |lease| {
        let granted = lease.granted_ttl;
        let left = lease.ttl;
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
        let count = found.leases.len();
        let ids = found.leases.iter();
        let ids: String = ids.map(|lease| format!("{:016x}\n", lease.id)).collect();
        format!("found {count} leases\n{ids}")
    });
    done.await.map_err(no_connection)
}

pub(crate) async fn keep_alive(cx: Context) -> Outcome {
    let id = lease_id(&cx.given.text(0))?;
    let stream = &mut KeepAliveStream::default();
    let first = match cx.given.is(Switch::Once) {
        true => cx.cluster.renew(id, 0).await,
        false => cx.cluster.renew_on(stream, id, 0).await,
    };
    let mut last = Some(first.map_err(|error| no_connection(error.into()))?);
    while let Some(renewed) = last.filter(|renewed| renewed.ttl > 0) {
        cx.show(LeaseKeepAliveRequest::PATH, &renewed, |lease| {
            let id = lease.id;
            let ttl = lease.ttl;
            format!("lease {id:016x} keepalived with TTL({ttl})\n")
        })?;
        if cx.given.is(Switch::Once) {
            return Ok(());
        }
        last = next_renewal(&cx.cluster, stream, id, renewed.ttl).await;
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

/// Renews a lease when due, retrying until it expires. As in upstream etcdctl, `--command-timeout` does not apply.
async fn next_renewal(
    cluster: &Client,
    stream: &mut KeepAliveStream,
    id: i64,
    ttl: i64,
) -> Option<LeaseKeepAliveResponse> {
    let cluster = cluster.with_timeout(RENEWAL_TIMEOUT);
    let interval = Lease::interval(ttl);
    sleep(interval).await;
    let mut cause = String::from("no response");
    let renewal = async {
        loop {
            match cluster.renew_on(stream, id, ttl).await {
                Ok(renewed) => return renewed,
                Err(error) => cause = error.cause().to_string(),
            }
            sleep(RENEWAL_PAUSE).await;
        }
    };
    let left = Duration::from_secs(ttl.unsigned_abs()) - interval;
    let renewed = timeout(left, renewal).await.ok();
    if renewed.is_none() {
        eprintln!("Warning: the lease could not be renewed within its TTL of {ttl}s: {cause}");
    }
    renewed
}

/// Sets the exit status that lease commands use when a request fails.
fn no_connection(failure: Failure) -> Failure {
    Failure {
        status: 2,
        ..failure
    }
}
