//! The server process: reads the command line, runs a member, and stops it on a signal.

#![forbid(unsafe_code)]

mod allocator;
mod notify;

use std::{env, ffi::OsString, fmt::Display, io, process::ExitCode};

use go_fmt::duration;
use node_admission::offload::keep_blocking_thread;
use node_bin::{process, tools};
use node_config::{self as config, Config, Outcome};
use node_embed::{
    EmbedError, PeerNetwork, StartError,
    internal::{Failure, SHUTDOWN_TIMEOUT},
};
use node_host::{open_files, systemd, threads};
use node_member_core::bootstrap::{boot::BootError, join::JoinError};
use node_telemetry::log;
use raft_node::wal::RECOVERY_ADVICE;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    signal::unix::{SignalKind, signal},
};
use tokio_util::task::AbortOnDropHandle;

fn main() -> ExitCode {
    config::version::set_commit(node_embed::internal::COMMIT);
    let code = run_binary();
    log::flush();
    code
}

fn run_binary() -> ExitCode {
    let mut args: Vec<_> = env::args_os().collect();
    // Containers often repeat the program name after the image's entry point, as in `run IMAGE /usr/local/bin/etcd`.
    let repeats_name = (args.get(1)).is_some_and(|first| node_tools::is_binary_name(first, "etcd"));
    if repeats_name {
        args.remove(1);
    }
    if let Some(code) = tools::run(&args) {
        return code;
    }
    allocator::disable_huge_pages();
    allocator::tune_for_memory_limit(node_host::memory::limit());
    let to_string = |arg: OsString| arg.to_string_lossy().into_owned();
    let args: Vec<String> = args.into_iter().map(to_string).collect();
    let variables = env::vars_os().map(|(name, value)| (to_string(name), to_string(value)));
    let variables: Vec<(String, String)> = variables.collect();
    let mut notes = Vec::new();
    let flags = args.get(1..).unwrap_or_default();
    // Earlier releases mistook a leading flag for the program name and dropped it. If the name is repeated, they
    // dropped the name instead, so the check is not needed.
    if !repeats_name && let Err(error) = config::dropped_flag::check(flags, &variables) {
        return ExitCode::from(log::report(&error, &notes, &args));
    }
    let config = match config::load(flags, &variables, &mut notes) {
        Ok(Outcome::Run(config)) => *config,
        Ok(Outcome::Print(text)) => {
            print!("{}", node_tools::fit_terminal(&text));
            return ExitCode::SUCCESS;
        }
        Err(error) => return ExitCode::from(log::report(&error, &notes, &args)),
    };
    if let Err(error) = log::init_queued(&config.log) {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    log::log_panics();
    log::announce(&notes, &args);
    log::warn_about_config_file(&config);
    #[cfg(feature = "failpoints")]
    let _listener = match node_failpoints::start() {
        Ok(listener) => listener,
        Err(error) => return report_fatal("cannot set up the failpoints", error),
    };
    open_files::raise_limit();
    match build_client_runtime() {
        Ok(runtime) => {
            let code = runtime.block_on(run(config));
            // Any threads that are still blocked have exceeded their deadline, so do not wait for them.
            runtime.shutdown_background();
            code
        }
        Err(error) => report_fatal("cannot start the runtime", error),
    }
}

/// Builds the runtime that serves clients. It leaves one core for the Raft, WAL and apply threads.
fn build_client_runtime() -> io::Result<Runtime> {
    let worker_threads = env::var("TOKIO_WORKER_THREADS").ok();
    let worker_threads = worker_threads.and_then(|threads| threads.parse().ok());
    Builder::new_multi_thread()
        .thread_name("clients")
        .worker_threads(worker_threads.unwrap_or(threads::cores() - 1).max(1))
        .enable_all()
        .build()
}

async fn run(config: Config) -> ExitCode {
    let signal = match shutdown_signal() {
        Ok(signal) => signal,
        Err(error) => return report_fatal("cannot install signal handlers", error),
    };
    let process = process::run(config, PeerNetwork::default, signal, |running| {
        Box::pin(notify::when_ready(running))
    });
    let _purge_task = AbortOnDropHandle::new(tokio::spawn(allocator::return_freed_memory()));
    let _keep_task = AbortOnDropHandle::new(tokio::spawn(keep_blocking_thread(Handle::current())));
    let Err(error) = process.await else {
        return ExitCode::SUCCESS;
    };
    let (reason, help) = explain(&error);
    log::mark_exiting();
    match error {
        Failure::Start(_) | Failure::Healing(_) => {
            tracing::error!(
                fatal = true,
                error = reason,
                help,
                "failed to start the member"
            );
        }
        Failure::Running { .. } => {
            tracing::error!(fatal = true, reason, help, "the member failed");
        }
        Failure::Stopping(_) => {
            tracing::error!(fatal = true, reason, "the member failed while stopping");
        }
        Failure::StopTimedOut => {
            tracing::error!(fatal = true, deadline = %duration::format(SHUTDOWN_TIMEOUT), "stopping took too long");
        }
    }
    ExitCode::FAILURE
}

/// Returns the reason for a failure and a hint, such that the two do not give competing advice.
fn explain(failure: &Failure) -> (String, Option<&'static str>) {
    // Two layers each report that the file is corrupt. Their wording is fixed, because gRPC statuses include it.
    let reason = failure.to_string().replace(
        "the file is damaged: the database file",
        "the database file",
    );
    let boot_error = match failure {
        Failure::Start(EmbedError::Start(StartError::Boot(error))) => Some(error),
        _ => None,
    };
    let help = match boot_error {
        Some(BootError::Bootstrapped(_)) => Some(
            "this member has run in the cluster before, but its data directory is empty; check that the correct \
             volume is mounted. Runbook: node-bin/docs/runbooks/lost-data.md#empty-or-outdated-data-directory",
        ),
        Some(BootError::Join(JoinError::NoResponse)) => Some(
            "check that --initial-cluster lists the peer URLs of running members; the preceding warnings give the \
             error for each URL. Runbook: node-bin/docs/runbooks/cannot-join.md",
        ),
        _ => failure.recovery_advice(),
    };
    if let Some(help) = help {
        // The libraries append generic advice, because they do not know about the server's recovery tools.
        return (
            reason.replace(&format!("; {RECOVERY_ADVICE}"), ""),
            Some(help),
        );
    }
    (reason, systemd::sandbox_advice(failure))
}

/// Returns a future that resolves to the name of the first termination signal.
fn shutdown_signal() -> io::Result<impl Future<Output = &'static str>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => "terminated",
            _ = interrupt.recv() => "interrupt",
        }
    })
}

fn report_fatal(message: &str, error: impl Display) -> ExitCode {
    tracing::error!(fatal = true, %error, "{message}");
    ExitCode::FAILURE
}
