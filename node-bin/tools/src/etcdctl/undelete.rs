//! `undelete`: restores keys in a running cluster to their values at a past revision or in a snapshot file.
//!
//! If neither a revision nor a file is specified, [`search`] finds the most recent deletions. Otherwise, [`source`]
//! lists the keys, [`verdict`] decides what to do with each, [`batches`] writes them, and [`report`] prints the result.
//!
//! Invariants:
//! - Nothing is written without `--yes`, and nothing is ever deleted.
//! - Each put succeeds only if its key has not been modified since it was read. No concurrent write is lost, and the
//!   command is idempotent.
//! - Keys are written in their original creation order.
//! - Values are copied from the history before the first write, so a compaction cannot stop the restore halfway.
//! - Nothing is written if the keys would exceed the quota that the member reports; see [`space`].
//! - All keys are held in memory, but only one batch of values is in memory at a time.

mod batches;
mod command_line;
mod deletions;
mod history;
mod refusal;
mod report;
mod search;
mod source;
mod space;
mod spool;
mod verdict;

use std::io::{self, Write};

use bytes::Bytes;
use futures_util::future::OptionFuture;
use kvstore::pb::etcdserverpb::RangeRequest;
use node_client::keys::prefix;

use self::{
    batches::Batches,
    report::Report,
    source::Source,
    verdict::{Rules, Verdict},
};
use super::{
    Context, Failure, Format, Outcome,
    options::{List, Number, Switch, Text},
};
use crate::{client::LONG, interruption, progress};

pub(crate) async fn undelete(mut cx: Context) -> Outcome {
    let prefixes = disjoint(cx.given.list(List::Prefix));
    let Some(first) = prefixes.first() else {
        let text = "undelete needs --prefix; --prefix='' stands for all keys";
        return Err(Failure::arguments(text));
    };
    let revision = match cx.given.number(Number::Rev) {
        ..0 => return Err(Failure::arguments("--rev must not be negative")),
        0 => None,
        revision => Some(revision),
    };
    let file = cx.given.option(Text::From);
    if revision.is_none() && file.is_empty() && cx.given.is(Switch::Yes) {
        let text = "--yes needs --rev or --from; without all three, undelete finds the revision";
        return Err(Failure::arguments(text));
    }
    // Probe with a key from the first prefix, because the user may have no permissions outside the prefixes.
    let probe = RangeRequest {
        key: prefix(first).0,
        count_only: true,
        ..RangeRequest::default()
    };
    let header = cx.cluster.call(probe).await?.header;
    let begun = header.unwrap_or_default().revision;
    // The probe has shown that the endpoint works, so use a longer timeout from here on. The remaining requests are
    // large, and may have to wait for a leader election.
    let timeout = cx.connection.limit().unwrap_or(LONG);
    cx.cluster = cx.cluster.with_timeout(timeout);
    match (revision, file) {
        (None, "") => search::search(&cx, &prefixes, begun).await,
        (Some(revision), "") => {
            let source = Source::history(&cx.cluster, revision, begun)?;
            restore(&cx, &prefixes, source, begun).await
        }
        _ => restore(&cx, &prefixes, Source::file(file, revision)?, begun).await,
    }
}

/// Removes prefixes covered by another prefix, so that no key is listed twice.
fn disjoint(mut prefixes: Vec<Bytes>) -> Vec<Bytes> {
    prefixes.sort();
    prefixes.dedup_by(|later, kept| later.starts_with(kept));
    prefixes
}

async fn restore(cx: &Context, prefixes: &[Bytes], mut source: Source, begun: i64) -> Outcome {
    let keys = source.keys(prefixes).await?;
    let is_dry_run = !cx.given.is(Switch::Yes);
    if !is_dry_run && let Err(error) = source.spool(&keys).await {
        // Keep working even if the terminal is gone.
        let _ = writeln!(
            io::stderr(),
            "Warning: {error}; a compaction may stop this command halfway"
        );
    }
    let rules = Rules {
        overwrites_up_to: cx.given.is(Switch::Overwrite).then_some(begun),
    };
    let batches = |is_dry_run, unit| Batches {
        cluster: &cx.cluster,
        source: &source,
        rules,
        is_dry_run,
        retry_timeout: cx.connection.limit().unwrap_or(LONG),
        bar: progress::counter(unit, keys.len() as u64),
    };
    let (mut verdicts, mut bytes, mut shortage) = (Vec::with_capacity(keys.len()), 0, None);
    let work = async {
        // Always do a dry run first, to compute the total size of the writes.
        let planned = if is_dry_run {
            &mut verdicts
        } else {
            &mut Vec::new()
        };
        bytes = batches(true, "keys checked").run(&keys, planned).await?;
        shortage = space::shortage(&cx.cluster, bytes).await;
        if !is_dry_run && shortage.is_none() {
            batches(false, "keys").run(&keys, &mut verdicts).await?;
        }
        Ok::<_, Failure>(())
    };
    // A dry run installs no signal handler. The handler could not be removed again, and would keep a signal from
    // stopping the long list of keys that a dry run prints.
    let interrupted = (!is_dry_run).then(|| interruption(&[])).transpose()?;
    let ended = tokio::select! {
        ended = work => ended,
        Some(()) = OptionFuture::from(interrupted) => Err(Failure::new(1, "interrupted")),
    };
    if !is_dry_run && let Some(shortage) = &shortage {
        return Err(Failure::new(1, format!("{shortage}\nNothing was written.")));
    }
    let report = Report {
        keys: &keys,
        verdicts: &verdicts,
        revision: source.revision(),
        bytes,
        shortage: shortage.as_deref(),
        is_dry_run,
    };
    // Nothing is printed before this point, so a closed pipe cannot stop the writes halfway.
    let printed = match cx.format {
        Format::Json => report.print_json(),
        _ => report.print(cx.is_hex),
    };
    if let Err(failure) = ended {
        let (done, all) = (verdicts.len(), keys.len());
        let text = format!(
            "{}\nStopped after {done} of {all} keys. It is safe to repeat the command.",
            failure.text
        );
        return Err(Failure { text, ..failure });
    }
    if verdicts.contains(&Verdict::TooLarge) {
        let text = "some keys are too large for a transaction; raise --max-request-bytes of the \
                    members and of this command, or its --max-recv-bytes, and repeat it";
        return Err(Failure::new(1, text));
    }
    if verdicts.contains(&Verdict::Denied) {
        let text = "the user needs the right to write the refused keys, and all other keys of their leases";
        return Err(Failure::new(1, text));
    }
    printed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_covers_the_longer_ones() {
        let of = |given: &[&'static str]| disjoint(given.iter().copied().map(Into::into).collect());
        assert_eq!(of(&["b", "a/x", "a/", "a/y", "b", "a0"]), ["a/", "a0", "b"]);
        assert_eq!(of(&["a", ""]), [""]);
    }
}
