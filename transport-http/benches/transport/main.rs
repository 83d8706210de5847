//! Measures the transport under load, and plain TCP with the same bytes. `cargo xtask bench transport` runs this
//! binary.
//!
//! Two transports in one process exchange single-entry appends over loopback. A message is counted when the receiver's
//! `process` is called. The first argument is `transport` or `tcp`. Each line on stdin, `SIZE WINDOW MILLISECONDS`,
//! starts one run, whose result is a line of JSON. `xtask/peers/bench` has the same workload for etcd's transport; keep
//! the two in sync.

mod allocator;
mod load;
mod pair;
mod tcp;

use std::{
    io::{self, BufRead},
    process::ExitCode,
    sync::Arc,
    time::Duration,
};

use load::{BenchTransport, run};

#[global_allocator]
static ALLOCATOR: allocator::CountingAllocator = allocator::CountingAllocator;

fn main() -> ExitCode {
    // `cargo bench` and `cargo test` run this binary without arguments, in which case there is nothing to measure.
    let Some(transport_name) = std::env::args().nth(1).filter(|arg| !arg.starts_with("--")) else {
        return ExitCode::SUCCESS;
    };
    match serve(&transport_name) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(transport_name: &str) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| format!("cannot start a runtime: {error}"))?;
    match transport_name {
        "transport" => {
            let pair = runtime.block_on(pair::TransportPair::start())?;
            run_from_stdin(&runtime, &Arc::new(pair))
        }
        "tcp" => {
            let tcp = runtime
                .block_on(tcp::Tcp::start())
                .map_err(|error| error.to_string())?;
            run_from_stdin(&runtime, &Arc::new(tcp))
        }
        other => Err(format!("nothing is called `{other}`")),
    }
}

fn run_from_stdin<C: BenchTransport>(
    runtime: &tokio::runtime::Runtime,
    transport: &Arc<C>,
) -> Result<(), String> {
    for line in io::stdin().lock().lines() {
        let line = line.map_err(|error| error.to_string())?;
        let numbers: Vec<u64> = line
            .split(' ')
            .filter_map(|word| word.parse().ok())
            .collect();
        let [size, window, milliseconds] = numbers[..] else {
            return Err(format!("cannot read `{line}`"));
        };
        let duration = Duration::from_millis(milliseconds);
        // The sender is a task, as in Go. The thread that blocks here is not a worker of the runtime.
        let sender_task =
            runtime.spawn(run(Arc::clone(transport), size as usize, window, duration));
        let report = runtime
            .block_on(sender_task)
            .map_err(|error| error.to_string())??;
        println!("{report}");
    }
    Ok(())
}
