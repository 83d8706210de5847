//! What clients and the operator do when the members are replicas.
//!
//! With `--replica`, each member is a `Replica` that holds a list of numbers. It goes through the same faults and
//! membership changes as the server does with that seed. In plans with a second disk, the list is stored in its own
//! file there. Clients append, with and without tokens, and read. Snapshots take up to 250 ms, and half of them come
//! from a view. Members compare their hashes. At the end, all members but one are lost; the survivor recovers the
//! cluster, interrupted by power losses.
//!
//! Each response carries the length and a hash of the list, and must be consistent with the final list and with real
//! time. No command may appear in the list twice, nor may any command whose error said that it cannot be applied. The
//! agreement and liveness checks also apply; the checks of memory and of service during a fault do not run.

use std::{mem, sync::Arc, time::Duration};

use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    client::{Client, MAX_BURST_DELAY},
    cluster::Cluster,
    history::{InjectedFault, LedgerRpc, NO_CONNECTION},
    ledger::{Failure, Request, Response},
    plan::{Fault, Task, Work},
    system,
};

/// Clients start their requests at multiples of this interval, so that requests often overlap.
const TICK: Duration = Duration::from_millis(250);
/// Delay after an error.
const BACKOFF: Duration = Duration::from_millis(100);
/// Longer than a replica's own timeout, so that its errors are checked too.
const LONG_TIMEOUT: Duration = Duration::from_secs(13);

/// Appends and reads, spread over `duration`. Faults can make it take longer.
pub async fn run_client(cluster: Arc<Cluster>, workload: Work, duration: Duration) {
    let client = &mut Client::new(cluster, workload.seed.into());
    if client.rng.random_ratio(1, 4) {
        client.timeout = LONG_TIMEOUT;
    }
    let bytes = match workload.client {
        Task::Keys { bytes } => bytes,
        Task::Burst { ms } => return burst(client, Duration::from_millis(ms)).await,
        _ => 0,
    };
    let started = Instant::now();
    let ticks = duration.div_duration_f64(TICK) as u32;
    let mut starts: Vec<_> = (0..workload.times)
        .map(|_| started + TICK * client.rng.random_range(0..=ticks))
        .collect();
    starts.sort();
    for start in starts {
        sleep_until(start).await;
        if client.rng.random_ratio(1, 4) {
            client.switch_to_random_member();
        }
        loop {
            let request = match client.rng.random_range(0..10) {
                0 => Request::ReadLocal,
                1..4 => Request::Read,
                kind => append_request(client.rng.random_range(0..=bytes), kind > 6),
            };
            if send_and_record(client, request).await.is_ok() {
                break;
            }
        }
    }
}

/// For `duration`, appends without a token and reads on random members. The history records the errors.
async fn burst(client: &mut Client, duration: Duration) {
    client.backoff = Duration::ZERO;
    let end = system::now() + duration;
    while system::now() < end {
        client.switch_to_random_member();
        let request = if client.rng.random_ratio(1, 3) {
            Request::Read
        } else {
            append_request(0, false)
        };
        drop(send_and_record(client, request).await);
        client.sleep_up_to(MAX_BURST_DELAY).await;
    }
}

/// Checks that, after all faults, each member serves an `Append` and a `List` request.
pub async fn check_members_serve(cluster: &Arc<Cluster>, request_timeout: Duration) {
    let client = &mut Client::new(cluster.clone(), 0);
    client.timeout = request_timeout;
    client.is_flaky = false;
    for member in cluster.machine_ids() {
        for request in [append_request(0, false), Request::List] {
            client.member = member;
            if let Err(failure) = send_and_record(client, request).await {
                let evidence = format!("n{member} answers: {}", failure.cause);
                cluster.journal.record_violation(
                    "liveness: a member does not serve after the faults",
                    evidence,
                );
            }
        }
    }
}

/// Destroys all members but one, just after that one has acknowledged a command. The survivor recovers the cluster, and
/// loses power while doing so.
pub async fn recover(cluster: &Arc<Cluster>, request_timeout: Duration) {
    let client = &mut Client::new(cluster.clone(), rand::random());
    client.timeout = request_timeout;
    client.is_flaky = false;
    client.switch_to_random_member();
    let survivor = client.member;
    if send_and_record(client, append_request(0, false))
        .await
        .is_err()
    {
        return;
    }
    // Terms restart, so only the responses count from here on.
    let before = mem::take(&mut cluster.journal.lock().history);
    cluster.remove_all_except(survivor);
    let power_loss = InjectedFault::new(Fault::PowerLoss, vec![survivor]);
    for _ in 0..3 {
        cluster.inject_fault(&power_loss, sleep(BACKOFF)).await;
        sleep(Duration::from_micros(
            2f64.powf(client.rng.random_range(7.0..19.0)) as u64,
        ))
        .await;
    }
    let deadline = Instant::now() + request_timeout;
    while Instant::now() < deadline
        && !cluster
            .member(survivor)
            .is_some_and(|member| member.is_ready())
    {
        sleep(BACKOFF).await;
    }
    check_members_serve(cluster, request_timeout).await;
    let mut journal = cluster.journal.lock();
    journal.count("recoveries");
    let after = mem::replace(&mut journal.history, before);
    journal.history.ledger_rpcs.extend(after.ledger_rpcs);
    journal.history.violations.extend(after.violations);
    journal
        .history
        .raft_violations
        .extend(after.raft_violations);
}

/// Sends the request to one member after another until it succeeds.
pub async fn retry_until_ok(client: &mut Client, request: Request) {
    while send_request(client, request.clone()).await.is_err() {
        fail_over(client).await;
    }
}

/// Sends the request to the client's member once, without recording it.
pub async fn send_request(client: &mut Client, request: Request) -> Response {
    let failure = |cause: &str, may_still_apply| {
        Err(Failure {
            cause: cause.into(),
            may_still_apply,
        })
    };
    let member = client.cluster.member(client.member);
    let Some(member) = member.filter(|member| member.is_ready()) else {
        return failure(NO_CONNECTION, false);
    };
    let request_timeout = client.next_timeout().await;
    let mut response_rx = member.request(request);
    let response = timeout(
        request_timeout,
        member.exited.run_until_cancelled(response_rx.receive()),
    )
    .await;
    response
        .ok()
        .flatten()
        .flatten()
        .unwrap_or_else(|| failure("no answer", true))
}

fn append_request(bytes: usize, has_token: bool) -> Request {
    // No two reads of the clock are equal.
    let number = system::now().as_nanos() as u64;
    Request::Append {
        number,
        bytes,
        has_token,
    }
}

/// Sends a request and records it. A command with a token is retried until it gets a response.
async fn send_and_record(client: &mut Client, request: Request) -> Response {
    let sent_at = system::now();
    let mut response = send_request(client, request.clone()).await;
    while response.is_err()
        && matches!(
            request,
            Request::Append {
                has_token: true,
                ..
            }
        )
    {
        client.cluster.journal.lock().count("repeated commands");
        fail_over(client).await;
        response = send_request(client, request.clone()).await;
    }
    let ledger_call = LedgerRpc {
        member: client.member,
        time: sent_at..system::now(),
        request,
        response: response.clone(),
    };
    client
        .cluster
        .journal
        .lock()
        .history
        .ledger_rpcs
        .push(ledger_call);
    if response.is_ok() {
        client.cluster.journal.lock().count("answered requests")
    } else {
        fail_over(client).await
    }
    response
}

async fn fail_over(client: &mut Client) {
    client.switch_to_random_member();
    sleep(client.backoff).await;
}
