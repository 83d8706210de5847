//! `snapshot restore`, `snapshot status` and `defrag --data-dir`, which work on files.
//!
//! etcd 3.6 provides these only in `etcdutl`, but scripts written for 3.4 and 3.5 still run them through `etcdctl`.

use std::path::Path;

use clap::{ArgMatches, FromArgMatches};
use node_cli::init_log;
use node_etcdutl::Snapshot;

use super::{Failure, Outcome, usage_failure};
use crate::defragment::defragment_offline;

pub(crate) fn restore(matches: &ArgMatches) -> Outcome {
    run(FromArgMatches::from_arg_matches(matches).map(Snapshot::Restore))
}

pub(crate) fn status(matches: &ArgMatches) -> Outcome {
    run(FromArgMatches::from_arg_matches(matches).map(Snapshot::Status))
}

fn run(command: Result<Snapshot, clap::Error>) -> Outcome {
    let command = command.map_err(usage_failure)?;
    init_log()?;
    Ok(command.run()?)
}

pub(crate) fn defragment(data_dir: &str) -> Outcome {
    let format_error = |error| format!("Failed to defragment etcd data[{data_dir}] ({error})");
    defragment_offline(Path::new(data_dir)).map_err(|error| Failure::new(1, format_error(error)))
}
