//! What clients and the operator do if the members are replicas.
//!
//! With `--replica`, each member is a `Replica` with a list of numbers. It meets the same faults and changes of members
//! as the server with that seed. In plans with a second disk, the list has its own file there. Clients append with and
//! without tokens, and read. Snapshots take up to 250 ms, and half of them come from a view. Members compare their
//! hashes. At the end all members but one are lost; that one recovers the cluster, with power losses in between.
//!
//! Each answer has the length and a hash of the list. It must fit the final list and real time. No command is in the
//! list twice, and none whose error has said that it cannot apply. The checks of agreement and liveness hold, too;
//! those of memory and of service during a fault do not run.

use std::{mem, sync::Arc, time::Duration};

use rand::Rng;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    client::{BURST_PAUSE_MAX, Client},
    cluster::Cluster,
    history::{Harm, LedgerCall, NO_CONNECTION},
    ledger::{Answer, Failure, Request},
    plan::{Fault, Task, Work},
    system,
};

/// Clients begin their requests at multiples of this time, so that they often meet.
const BEAT: Duration = Duration::from_millis(250);
/// Pause after an error.
const BACKOFF: Duration = Duration::from_millis(100);
/// Longer than a replica's own timeout, so that its errors are checked too.
const LONG_TIMEOUT: Duration = Duration::from_secs(13);

/// Appends and reads, spread over `time`. Faults can make it take longer.
pub async fn work(cluster: Arc<Cluster>, work: Work, time: Duration) {
    let client = &mut Client::new(cluster, work.seed.into());
    if client.random.random_ratio(1, 4) {
        client.timeout = LONG_TIMEOUT;
    }
    let bytes = match work.client {
        Task::Keys { bytes } => bytes,
        Task::Burst { ms } => return burst(client, Duration::from_millis(ms)).await,
        _ => 0,
    };
    let begun = Instant::now();
    let beats = time.div_duration_f64(BEAT) as u32;
    let mut starts: Vec<_> = (0..work.times)
        .map(|_| begun + BEAT * client.random.random_range(0..=beats))
        .collect();
    starts.sort();
    for start in starts {
        sleep_until(start).await;
        if client.random.random_ratio(1, 4) {
            client.change_member();
        }
        loop {
            let request = match client.random.random_range(0..10) {
                0 => Request::ReadLocal,
                1..4 => Request::Read,
                kind => append(client.random.random_range(0..=bytes), kind > 6),
            };
            if call(client, request).await.is_ok() {
                break;
            }
        }
    }
}

/// Appends without a token and reads at random members for `time`. The history records the errors.
async fn burst(client: &mut Client, time: Duration) {
    client.backoff = Duration::ZERO;
    let end = system::now() + time;
    while system::now() < end {
        client.change_member();
        let request = if client.random.random_ratio(1, 3) {
            Request::Read
        } else {
            append(0, false)
        };
        drop(call(client, request).await);
        client.rest(BURST_PAUSE_MAX).await;
    }
}

/// Checks that each member takes a command and lists all numbers, after all faults.
pub async fn examine(cluster: &Arc<Cluster>, time_max: Duration) {
    let client = &mut Client::new(cluster.clone(), 0);
    client.timeout = time_max;
    client.is_unlucky = false;
    for member in cluster.numbers() {
        for request in [append(0, false), Request::List] {
            client.member = member;
            if let Err(failure) = call(client, request).await {
                let evidence = format!("n{member} answers: {}", failure.cause);
                cluster.journal.trouble(
                    "liveness: a member does not serve after the faults",
                    evidence,
                );
            }
        }
    }
}

/// Loses all members but one, just after that one has acknowledged a command. It recovers the cluster, and loses its power
/// meanwhile.
pub async fn recover(cluster: &Arc<Cluster>, time_max: Duration) {
    let client = &mut Client::new(cluster.clone(), rand::random());
    client.timeout = time_max;
    client.is_unlucky = false;
    client.change_member();
    let survivor = client.member;
    if call(client, append(0, false)).await.is_err() {
        return;
    }
    // Terms begin again, so only the answers count from here on.
    let before = mem::take(&mut cluster.journal.open().history);
    cluster.leave_only(survivor);
    let power_loss = Harm::new(Fault::PowerLoss, vec![survivor]);
    for _ in 0..3 {
        cluster.suffer(&power_loss, sleep(BACKOFF)).await;
        sleep(Duration::from_micros(
            2f64.powf(client.random.random_range(7.0..19.0)) as u64,
        ))
        .await;
    }
    let deadline = Instant::now() + time_max;
    while Instant::now() < deadline
        && !cluster
            .member(survivor)
            .is_some_and(|member| member.is_ready())
    {
        sleep(BACKOFF).await;
    }
    examine(cluster, time_max).await;
    let mut pages = cluster.journal.open();
    pages.count("recoveries");
    let after = mem::replace(&mut pages.history, before);
    pages.history.ledger.extend(after.ledger);
    pages.history.troubles.extend(after.troubles);
    pages.history.raft_violations.extend(after.raft_violations);
}

/// Asks one member after the other, until one has done it.
pub async fn insist(client: &mut Client, request: Request) {
    while ask(client, request.clone()).await.is_err() {
        turn_away(client).await;
    }
}

/// Asks the client's member once, without a record.
pub async fn ask(client: &mut Client, request: Request) -> Answer {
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
    let time_max = client.next_timeout().await;
    let mut answers = member.ask(request);
    let answer = timeout(time_max, member.gone.run_until_cancelled(answers.receive())).await;
    answer
        .ok()
        .flatten()
        .flatten()
        .unwrap_or_else(|| failure("no answer", true))
}

fn append(bytes: usize, has_token: bool) -> Request {
    // No two reads of the clock are equal.
    let number = system::now().as_nanos() as u64;
    Request::Append {
        number,
        bytes,
        has_token,
    }
}

/// Makes a call, and records it. A command with a token is repeated until it has an answer.
async fn call(client: &mut Client, request: Request) -> Answer {
    let sent = system::now();
    let mut answer = ask(client, request.clone()).await;
    while answer.is_err()
        && matches!(
            request,
            Request::Append {
                has_token: true,
                ..
            }
        )
    {
        client.cluster.journal.open().count("repeated commands");
        turn_away(client).await;
        answer = ask(client, request.clone()).await;
    }
    let call = LedgerCall {
        member: client.member,
        time: sent..system::now(),
        request,
        answer: answer.clone(),
    };
    client.cluster.journal.open().history.ledger.push(call);
    match answer.is_ok() {
        true => client.cluster.journal.open().count("answered requests"),
        false => turn_away(client).await,
    }
    answer
}

async fn turn_away(client: &mut Client) {
    client.change_member();
    sleep(client.backoff).await;
}
