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
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) async fn grant(cx: Context) -> Outcome {
    let text = cx.args.positional_text(0);
    let ttl = text.parse().map_err(|error| {
        let problem = not_a_number(&text, &error);
        Failure::arguments(format!("bad TTL ({problem}); expected seconds, such as 60"))
    })?;
    let rpc = cx.call(LeaseGrantRequest { ttl, id: 0 }, |lease| {
        format!("lease {:016x} granted with TTL({}s)\n", lease.id, lease.ttl)
    });
    rpc.await
        .map_err(|failure| failure.context("failed to grant lease"))
}

pub(crate) async fn revoke(cx: Context) -> Outcome {
    let id = lease_id(&cx.args.positional_text(0))?;
    let text = format!("lease {id:016x} revoked\n");
    let rpc = cx.call(LeaseRevokeRequest { id }, |_| text);
    rpc.await
        .map_err(|failure| failure.context("failed to revoke lease"))
}

pub(crate) async fn time_to_live(cx: Context) -> Outcome {
    let id = lease_id(&cx.args.positional_text(0))?;
    let keys = cx.args.is_set(Switch::Keys);
    let rpc = cx.call(LeaseTimeToLiveRequest { id, keys }, |lease| {
        let granted_ttl = lease.granted_ttl;
        let remaining = lease.ttl;
        if (granted_ttl, remaining) == (0, -1) {
            return format!("lease {id:016x} already expired\n");
        }
        let mut text =
            format!("lease {id:016x} granted with TTL({granted_ttl}s), remaining({remaining}s)");
        if keys {
            let keys = lease.keys.iter().map(|key| String::from_utf8_lossy(key));
            let keys = keys.collect::<Vec<_>>().join(" ");
            text += &format!(", attached keys([{keys}])");
        }
        text + "\n"
    });
    rpc.await.map_err(with_bad_connection_status)
}

pub(crate) async fn list(cx: Context) -> Outcome {
    let rpc = cx.call(LeaseLeasesRequest {}, |response| {
        let count = response.leases.len();
        let ids = response.leases.iter();
        let ids: String = ids.map(|lease| format!("{:016x}\n", lease.id)).collect();
        format!("found {count} leases\n{ids}")
    });
    rpc.await.map_err(with_bad_connection_status)
}

pub(crate) async fn keep_alive(cx: Context) -> Outcome {
    let id = lease_id(&cx.args.positional_text(0))?;
    let stream = &mut KeepAliveStream::default();
    let first = if cx.args.is_set(Switch::Once) {
        cx.client.renew(id, 0).await
    } else {
        cx.client.renew_on(stream, id, 0).await
    };
    let mut last = Some(first.map_err(|error| with_bad_connection_status(error.into()))?);
    while let Some(response) = last.filter(|response| response.ttl > 0) {
        cx.print_response(LeaseKeepAliveRequest::PATH, &response, |lease| {
            let id = lease.id;
            let ttl = lease.ttl;
            format!("lease {id:016x} keepalived with TTL({ttl})\n")
        })?;
        if cx.args.is_set(Switch::Once) {
            return Ok(());
        }
        last = next_renewal(&cx.client, stream, id, response.ttl).await;
    }
    match cx.format {
        _ if cx.args.is_set(Switch::Once) => {
            let text = "etcdserver: requested lease not found";
            Err(with_bad_connection_status(Failure::new(1, text)))
        }
        Format::Simple => print(format!("lease {id:016x} expired or revoked.\n")),
        _ => Ok(()),
    }
}

/// Renews a lease when due, retrying until it expires. As in upstream etcdctl, `--command-timeout` does not apply.
async fn next_renewal(
    client: &Client,
    stream: &mut KeepAliveStream,
    id: i64,
    ttl: i64,
) -> Option<LeaseKeepAliveResponse> {
    let client = client.with_timeout(RENEWAL_TIMEOUT);
    let interval = Lease::interval(ttl);
    sleep(interval).await;
    let mut cause = String::from("no response");
    let renewal = async {
        loop {
            match client.renew_on(stream, id, ttl).await {
                Ok(response) => return response,
                Err(error) => cause = error.cause().to_string(),
            }
            sleep(RENEWAL_RETRY_DELAY).await;
        }
    };
    let remaining = Duration::from_secs(ttl.unsigned_abs()) - interval;
    let response = timeout(remaining, renewal).await.ok();
    if response.is_none() {
        eprintln!("Warning: the lease could not be renewed within its TTL of {ttl}s: {cause}");
    }
    response
}

/// Sets the exit status that lease commands use when a request fails.
fn with_bad_connection_status(failure: Failure) -> Failure {
    Failure {
        status: 2,
        ..failure
    }
}
