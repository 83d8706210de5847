//! Runs a plan in this process: starts the members, lets faults happen while clients work, and checks the history.

use std::{mem, sync::Arc, thread, time::Duration};

use anyhow::Result;
use kvstore::pb::etcdserverpb::{HashKvRequest, StatusRequest};
use node_bin::{grpc::error::ServerError, metrics::Metrics};
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    audit,
    check::{check, intact_machines, watched_seconds},
    client::{Client, ask_readiness},
    cluster::Cluster,
    disk::{Drive, empty_disks},
    exports,
    history::{RECOVERY_MAX, Survivor},
    journal::Journal,
    operator::Operator,
    plan::{Plan, What},
    replicas,
    report::{self, RunResult},
    scheduler::Clock,
    system::{self, Process},
    work::{clear_alarm, put, read_all, work},
};

/// Time for clients and the operator to finish after the end of the plan.
const OVERTIME_MAX: Duration = Duration::from_secs(60);
/// Mistakes wait for each other, and a rollout for each member.
const MISTAKES_OVERTIME_MAX: Duration = Duration::from_secs(300);
/// The deadline of calls after all faults.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a plan. Call it once in a process. It can print each step of the scheduler, and the whole log.
pub fn run(plan: Plan, prints_steps: bool, prints_log: bool) -> Result<RunResult> {
    let journal = Journal::install().map_err(anyhow::Error::msg)?;
    audit::install(&journal);
    let ((), summary) = system::simulate(plan.settings.seed, prints_steps, || {
        calibrate();
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime without sockets needs nothing of the system");
        runtime.block_on(play(plan, journal.clone()));
        journal.open().history.end = system::now();
    });
    let mut pages = mem::take(&mut *journal.open());
    if prints_log {
        pages.lines.iter().for_each(|line| println!("{line}"));
    }
    let watched = Some(watched_seconds(&pages.history))
        .filter(|seconds| *seconds > 0 && !pages.history.settings.members_file);
    let watched = watched.map(|seconds| ("seconds of service beside a fault".into(), seconds));
    pages.counts.extend(watched);
    let failure = check(&pages.history).err();
    let failure = failure.map(|violation| report::failure(violation, &pages.lines));
    Ok(RunResult {
        summary,
        counts: pages.counts,
        failure,
    })
}

/// The first recorder of metrics compares the clocks of system and processor in a loop, whose length varies. With a very
/// fast clock, that loop ends at once.
fn calibrate() {
    let clock = Clock {
        rate: 1e8,
        ..Clock::default()
    };
    let drive = Arc::new(Drive::new(empty_disks()));
    Process::start(clock, drive, || drop(Metrics::new()));
    thread::sleep(Duration::from_millis(1));
}

async fn play(plan: Plan, journal: Journal) {
    let cluster = Cluster::start(plan.settings, journal.clone());
    let operator = Arc::new(Operator::new(cluster.clone()));
    let end = plan
        .steps
        .iter()
        .map(|step| step.start() + step.length())
        .max();
    let overtime = match cluster.settings.mistakes {
        true => MISTAKES_OVERTIME_MAX,
        false => OVERTIME_MAX,
    };
    let deadline = end.unwrap_or_default() + overtime;
    let mut steps = JoinSet::new();
    for step in plan.steps {
        let cluster = cluster.clone();
        let operator = operator.clone();
        let journal = journal.clone();
        steps.spawn(async move {
            let doing = async {
                sleep(step.start()).await;
                match step.what.clone() {
                    What::Fault(strike) => operator.strike(strike, step.length()).await,
                    What::Client(client) if cluster.settings.replica => {
                        replicas::work(cluster, client, step.length()).await
                    }
                    What::Client(client) => work(cluster, client, step.length()).await,
                }
            };
            if timeout(deadline, doing).await.is_err() {
                journal.trouble("liveness: a step does not end", format!("{:?}", step.what));
            }
        });
    }
    steps.join_all().await;
    journal.open().history.traffic = cluster.network.traffic();
    if cluster.settings.mistakes {
        return examine_intact(&cluster).await;
    }
    let serving = if cluster.settings.members_file {
        operator.converge().await
    } else {
        cluster.numbers()
    };
    let calm = journal.open().history.calm();
    sleep((calm + RECOVERY_MAX).saturating_sub(system::now())).await;
    if cluster.settings.replica {
        replicas::examine(&cluster, TIMEOUT).await;
        return replicas::recover(&cluster, TIMEOUT).await;
    }
    for member in serving {
        let survivor = examine(&cluster, member).await;
        journal.open().history.survivors.push(survivor);
    }
    if cluster.settings.backup {
        exports::examine(&cluster).await;
    }
}

/// Examines the voters that no mistake has left without their data, if they are a majority.
async fn examine_intact(cluster: &Arc<Cluster>) {
    let journal = &cluster.journal;
    sleep(RECOVERY_MAX).await;
    let intact = intact_machines(&journal.open().history);
    let client = &mut Client::new(cluster.clone(), 0);
    let mut voters = Vec::new();
    for member in intact {
        client.member = member;
        // A member remains a learner if its directory was erased while it was healing.
        if !client
            .call(StatusRequest {})
            .await
            .is_ok_and(|status| status.is_learner)
        {
            voters.push(member);
        }
    }
    if 2 * voters.len() <= cluster.numbers().len() {
        return;
    }
    journal.open().count("intact majorities");
    for member in voters {
        let survivor = examine(cluster, member).await;
        journal.open().history.survivors.push(survivor);
    }
}

/// Asks a member for a put, all keys, their hash, and whether it is ready.
async fn examine(cluster: &Arc<Cluster>, member: usize) -> Survivor {
    let client = &mut Client::new(cluster.clone(), 0);
    client.member = member;
    client.timeout = TIMEOUT;
    client.is_unlucky = false;
    let serves = async {
        // Fails if auth is off.
        let _ = client.log_in().await;
        // A request without an answer may have raised it late.
        clear_alarm(client).await?;
        let request = put(client, "last".into(), 0);
        client.call(request).await?;
        client.call(read_all()).await?;
        client.call(HashKvRequest { revision: 0 }).await?;
        match ask_readiness(client).await? {
            true => Ok(()),
            false => Err(ServerError::Other("it says that it is not ready".into())),
        }
    };
    Survivor {
        member,
        serves: serves.await,
        memory_bytes: cluster
            .member(member)
            .map_or(0, |member| member.process.memory()),
    }
}
