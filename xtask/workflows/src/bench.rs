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
//! | `all` | all of these, and writes the performance page | `all` |
//!
//! With `--against PROGRAM` it compares our server with another one, such as an earlier build of it. `--server PROGRAM`
//! measures a server that is already built, such as that of `pgo` or `dist`. `--case TEXT` selects the cases whose names
//! contain the text.
//!
//! Both servers take turns, so that other load on the machine slows both. The figures are medians over the rounds and
//! ratios of these medians. The module `report` judges each ratio.

mod all;
mod backup;
mod calls;
mod clients;
mod figure;
mod generator;
mod kubernetes;
mod lease;
mod links;
mod page;
mod ranges;
mod reading;
mod replica;
mod report;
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

pub use self::{
    links::wire::{Shape, Wires},
    storms::container::Container,
    usage::{cpu_seconds, own_bytes},
};
use self::{
    report::{Reference, Report},
    rounds::Programs,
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
    let case: Option<String> = args.option("--case")?;
    let names_no_other = case.is_none() && programs.against.is_none();
    let has_no_options = names_no_other && programs.server.is_none();
    if has_no_options && json.is_none() && args.flag("all") {
        let text = args.word().unwrap_or_default();
        return args.end().and_then(|()| all::bench(&text));
    }
    let storms = args
        .flag("storms")
        .then(|| storms::Options::take(&mut args));
    let store = args.flag("store").then(|| store::Options::take(&mut args));
    let (storms, store) = (storms.transpose()?, store.transpose()?);
    let what = match (&storms, &store) {
        (Some(_), None) => "storms".into(),
        (None, Some(_)) => "store".into(),
        (None, None) => args.word().unwrap_or_default(),
        _ => return Err("takes `storms` or `store`, not both".into()),
    };
    args.end()?;

    let is_on_page = store.as_ref().is_none_or(store::Options::has_default_size);
    let page = workspace::read(&page::path())?;
    let table = page::read(&page, format!("bench {what}").trim_end());
    let mut report = Report::new(match &*what {
        "backup" => Reference::WithoutBackup,
        _ if programs.against.is_some() => Reference::OtherBuild,
        _ => Reference::Page(table.ok().filter(|_| is_on_page).unwrap_or_default()),
    });
    let part = case.as_deref().unwrap_or_default();
    let measure = |cases, secure, report| rounds::measure(cases, part, secure, &programs, report);
    match (&*what, storms, store) {
        (_, Some(options), _) => storms::bench(&options, part, &programs, &mut report),
        (_, _, Some(options)) if case.is_none() => store::bench(&options, &programs, &mut report),
        ("", ..) => measure(calls::CASES, false, &mut report),
        ("tls", ..) => measure(calls::CASES, true, &mut report),
        ("generator", ..) => measure(generator::CASES, false, &mut report),
        ("ranges", ..) => measure(ranges::CASES, false, &mut report),
        ("watch", ..) => measure(watch::CASES, false, &mut report),
        ("lease", ..) => measure(lease::CASES, false, &mut report),
        ("kubernetes", ..) if case.is_none() => kubernetes::bench(&programs, &mut report),
        ("backup", ..) if names_no_other => backup::bench(&programs, &mut report),
        ("links", ..) => links::bench(part, &programs, &mut report),
        ("tools", ..) if has_no_options => tools::bench(&mut report),
        ("transport", ..) if has_no_options => transport::bench(&mut report),
        ("replica", ..) if has_no_options => replica::bench(&mut report),
        _ => Err(format!("does not take `{what}`, or not with these options")),
    }?;
    // With a case missing, `bench all` would take the file for the whole table.
    if let Some(path) = json.filter(|_| workspace::first_skip().is_none()) {
        workspace::write(&path, format!("{:#}\n", Value::from(&*report.cases)))?;
    }
    report.conclude()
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
