//! `cargo xtask bench`: measures our server and Go's in the same run.
//!
//! | argument | measures | module |
//! |---|---|---|
//! | none, or `tls` | puts and ranges of one key | `calls` |
//! | `generator` | the same with etcd's own load generator | `generator` |
//! | `kubernetes` | three members under a real API server | `kubernetes` |
//! | `backup` | puts with a continuous backup and without | `backup` |
//! | `transport` | messages between two transports | `transport` |
//! | `links` | catching up and puts over slow links | `links` |
//! | `replica` | commands of `raft-node-replica`, beside Go's raft libraries | `replica` |
//! | `ranges` | puts during reads of all keys | `ranges` |
//! | `watch` | watches | `watch` |
//! | `lease` | leases | `lease` |
//! | `store` | one member with many keys | `store` |
//! | `storms` | busy clients that ask for too much | `storms` |
//! | `tools` | commands of `etcdctl` and `etcdutl` | `tools` |
//!
//! With `--against PROGRAM` it compares our server with another one, such as an earlier build of it. `--server PROGRAM`
//! measures a server that is already built, such as that of `pgo` or `dist`. `--case TEXT` selects the cases whose names
//! contain the text.
//!
//! Both servers take turns, so that other load on the machine slows both. The figures are medians over the rounds and
//! ratios of these medians. A ratio to Go's server that is clearly worse than in the docs is marked.

mod backup;
mod calls;
mod clients;
mod generator;
mod kubernetes;
mod lease;
mod links;
mod page;
mod ranges;
mod reading;
mod replica;
mod rounds;
mod store;
mod storms;
mod tools;
mod training;
mod transport;
pub mod usage;
mod watch;
mod writing;

use std::{path::PathBuf, time::Duration};

use serde_json::Value;
pub use training::train;

use self::rounds::Programs;
pub use self::{
    links::wire::{Shape, Wires},
    storms::container::Container,
    usage::{cpu_seconds, own_bytes},
};
use crate::{
    arguments::Arguments,
    workspace::{self, Outcome},
};

/// Runs the workflow.
pub fn bench(mut args: Arguments) -> Outcome {
    let json: Option<PathBuf> = args.option("--json")?;
    let programs = Programs {
        server: args.option("--server")?,
        against: args.option("--against")?,
    };
    let names_no_program = programs.server.is_none() && programs.against.is_none();
    let case: Option<String> = args.option("--case")?;
    let part = case.as_deref().unwrap_or_default();
    if args.flag("storms") {
        let options = storms::Options::take(&mut args)?;
        args.end()?;
        let (results, missed) = storms::bench(&options, part, &programs)?;
        save(json, results)?;
        return match missed.is_empty() {
            true => Ok(()),
            false => Err(format!("our server missed limits:\n{}", missed.join("\n"))),
        };
    }
    if case.is_none() && args.flag("store") {
        let options = store::Options::take(&mut args)?;
        args.end()?;
        return save(json, store::bench(&options, &programs)?);
    }
    let what = args.word();
    args.end()?;
    let measure = |cases, secure| rounds::measure(cases, part, secure, &programs);
    let results = match what.as_deref() {
        None => measure(calls::CASES, false),
        Some("tls") => measure(calls::CASES, true),
        Some("generator") => measure(generator::CASES, false),
        Some("ranges") => measure(ranges::CASES, false),
        Some("watch") => measure(watch::CASES, false),
        Some("lease") => measure(lease::CASES, false),
        Some("kubernetes") if case.is_none() => kubernetes::bench(&programs),
        Some("backup") if case.is_none() && programs.against.is_none() => backup::bench(&programs),
        Some("links") => links::bench(part, &programs),
        Some("tools") if case.is_none() && names_no_program => tools::bench(),
        Some("transport") if case.is_none() && names_no_program => transport::bench(),
        Some("replica") if case.is_none() && names_no_program => replica::bench(),
        Some(other) => Err(format!(
            "does not take `{other}`, or not with these options"
        )),
    }?;
    save(json, results)
}

/// Writes the figures to the file of `--json`.
fn save(json: Option<PathBuf>, results: Vec<Value>) -> Outcome {
    match json {
        Some(path) => workspace::write(&path, format!("{:#}\n", Value::from(results))),
        None => Ok(()),
    }
}

/// The median; of an even number of values the greater of the two in the middle. 0 without values.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// A quantile of times, in microseconds.
fn percentile(times: &mut [Duration], part: f64) -> f64 {
    times.sort_unstable();
    let at = (times.len() as f64 * part) as usize;
    let time = times.get(at.min(times.len().saturating_sub(1)));
    time.map_or(0.0, |time| time.as_secs_f64() * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_does_not_care_for_order() {
        assert_eq!(median(vec![9.0, 1.0, 3.0]), 3.0);
        assert_eq!(median(vec![2.0, 1.0]), 2.0);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
