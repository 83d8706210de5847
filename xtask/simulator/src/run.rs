//! Runs a plan in this process: starts the members, injects faults while clients run, and checks the history.

use std::{mem, sync::Arc, thread, time::Duration};

use anyhow::Result;
use kvstore::pb::etcdserverpb::{HashKvRequest, StatusRequest};
use node_embed::{Metrics, ServerError};
use tokio::{
    runtime::Builder,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{
    audit,
    check::{check, checked_seconds, intact_machines},
    client::{Client, query_readiness},
    cluster::Cluster,
    disk::{Drive, empty_disks},
    exports,
    history::{RECOVERY_TIMEOUT, Survivor},
    journal::Journal,
    operator::Operator,
    plan::{Plan, What},
    recovery, replicas,
    report::{self, RunResult},
    scheduler::Clock,
    system::{self, Process},
    work::{clear_alarm, put_request, read_all, run_client},
};

/// Time for clients and the operator to finish after the end of the plan.
const GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Longer, because mistakes wait for each other, and a rollout waits for each member.
const MISTAKES_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// The timeout of requests that are sent after all faults.
const FINAL_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs a plan. Call it only once per process. It can print each scheduler step, and the full log.
pub fn run(plan: Plan, print_steps: bool, print_log: bool) -> Result<RunResult> {
    let journal = Journal::install().map_err(anyhow::Error::msg)?;
    audit::install(&journal);
    let ((), summary) = system::simulate(plan.settings.seed, print_steps, || {
        calibrate_metrics_clock();
        let runtime = Builder::new_current_thread().enable_time().build();
        let runtime = runtime.expect("a runtime without sockets needs nothing of the system");
        runtime.block_on(execute_plan(plan, journal.clone()));
        journal.lock().history.end = system::now();
    });
    let mut state = mem::take(&mut *journal.lock());
    if print_log {
        state.lines.iter().for_each(|line| println!("{line}"));
    }
    let service_seconds = Some(checked_seconds(&state.history))
        .filter(|seconds| *seconds > 0 && !state.history.settings.members_file);
    let service_count =
        service_seconds.map(|seconds| ("seconds of service beside a fault".into(), seconds));
    state.counts.extend(service_count);
    let failure = check(&state.history).err();
    let failure = failure.map(|violation| report::describe_failure(violation, &state.lines));
    Ok(RunResult {
        summary,
        counts: state.counts,
        failure,
    })
}

/// The first metrics recorder calibrates the CPU clock against the system clock in a loop of varying length. With a
/// very fast clock, that loop finishes immediately.
fn calibrate_metrics_clock() {
    let clock = Clock {
        rate: 1e8,
        ..Clock::default()
    };
    let drive = Arc::new(Drive::new(empty_disks()));
    Process::start(clock, drive, || drop(Metrics::new()));
    thread::sleep(Duration::from_millis(1));
}

async fn execute_plan(plan: Plan, journal: Journal) {
    if plan.settings.recovery {
        return recovery::run(plan.settings, journal).await;
    }
    let cluster = Cluster::start(plan.settings, journal.clone());
    let operator = Arc::new(Operator::new(cluster.clone()));
    let end = plan
        .steps
        .iter()
        .map(|step| step.start() + step.duration())
        .max();
    let grace_period = if cluster.settings.mistakes {
        MISTAKES_GRACE_PERIOD
    } else {
        GRACE_PERIOD
    };
    let deadline = end.unwrap_or_default() + grace_period;
    let mut steps = JoinSet::new();
    for step in plan.steps {
        let cluster = cluster.clone();
        let operator = operator.clone();
        let journal = journal.clone();
        steps.spawn(async move {
            let run_step = async {
                sleep(step.start()).await;
                match step.what.clone() {
                    What::Fault(planned_fault) => {
                        operator
                            .run_planned_fault(planned_fault, step.duration())
                            .await
                    }
                    What::Client(workload) if cluster.settings.replica => {
                        replicas::run_client(cluster, workload, step.duration()).await
                    }
                    What::Client(workload) => run_client(cluster, workload, step.duration()).await,
                }
            };
            if timeout(deadline, run_step).await.is_err() {
                journal
                    .record_violation("liveness: a step does not end", format!("{:?}", step.what));
            }
        });
    }
    steps.join_all().await;
    journal.lock().history.traffic = cluster.network.traffic();
    if cluster.settings.mistakes {
        return check_intact_voters(&cluster).await;
    }
    let serving_members = if cluster.settings.members_file {
        operator.converge().await
    } else {
        cluster.machine_ids()
    };
    let faults_end = journal.lock().history.faults_end();
    sleep((faults_end + RECOVERY_TIMEOUT).saturating_sub(system::now())).await;
    if cluster.settings.replica {
        replicas::check_members_serve(&cluster, FINAL_REQUEST_TIMEOUT).await;
        return replicas::recover(&cluster, FINAL_REQUEST_TIMEOUT).await;
    }
    for member in serving_members {
        let survivor = check_member(&cluster, member).await;
        journal.lock().history.survivors.push(survivor);
    }
    if cluster.settings.backup {
        exports::record_exports(&cluster).await;
    }
}

/// Checks the voters that have not lost their data to a mistake, provided that they form a majority.
async fn check_intact_voters(cluster: &Arc<Cluster>) {
    let journal = &cluster.journal;
    sleep(RECOVERY_TIMEOUT).await;
    let intact = intact_machines(&journal.lock().history);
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
    if 2 * voters.len() <= cluster.machine_ids().len() {
        return;
    }
    journal.lock().count("intact majorities");
    for member in voters {
        let survivor = check_member(cluster, member).await;
        journal.lock().history.survivors.push(survivor);
    }
}

/// Sends a member a put, a read of all keys, a hash request and a readiness probe.
async fn check_member(cluster: &Arc<Cluster>, member: usize) -> Survivor {
    let client = &mut Client::new(cluster.clone(), 0);
    client.member = member;
    client.timeout = FINAL_REQUEST_TIMEOUT;
    client.is_flaky = false;
    let health_check = async {
        // Fails if auth is disabled.
        let _ = client.log_in().await;
        // A request that got no response may have raised the alarm late.
        clear_alarm(client).await?;
        let request = put_request(client, "last".into(), 0);
        client.call(request).await?;
        client.call(read_all()).await?;
        client.call(HashKvRequest { revision: 0 }).await?;
        query_readiness(client)
            .await?
            .ok_or_else(|| ServerError::Other("it says that it is not ready".into()))
    };
    Survivor {
        member,
        health: health_check.await,
        memory_bytes: cluster
            .member(member)
            .map_or(0, |member| member.process.allocated_bytes()),
    }
}
