//! `undelete`: restores keys in a running cluster to their values at a past revision or in a snapshot file.
//!
//! If neither a revision nor a file is specified, [`search`] finds the most recent deletions under the prefixes, or
//! [`kubernetes`] finds the deletion of the namespace. Then [`source`] lists the keys, [`verdict`] decides what to do
//! with each, [`batches`] writes them, and [`report`] prints the result.
//!
//! Invariants:
//! - Nothing is written without `--yes`, and nothing is ever deleted.
//! - Each put succeeds only if its key has not been modified since it was read. No concurrent write is lost unless its
//!   object is marked for deletion, and the command is idempotent.
//! - Keys are written in their original creation order.
//! - Values are copied from the history before the first write, so a compaction cannot stop the restore halfway.
//! - The checks that `--force` overrides all run before the first write; see [`restore`].
//! - All keys are held in memory, but only one batch of values is in memory at a time.

mod batches;
mod command_line;
mod deletions;
mod history;
mod kubernetes;
mod refusal;
mod report;
mod restore;
mod search;
mod source;
mod space;
mod spool;
mod verdict;

use bytes::Bytes;
use kvstore::pb::etcdserverpb::RangeRequest;
use node_client::keys::prefix;

use self::{
    kubernetes::{
        layout::{Namespace, Registry},
        revision,
    },
    restore::Restore,
    source::Source,
    verdict::Rules,
};
use super::{
    Context, Failure, Outcome,
    options::{List, Number, Switch, Text},
};
use crate::client::LONG;

pub(crate) async fn undelete(mut cx: Context) -> Outcome {
    let registry = Registry::new(cx.given.option(Text::KubernetesPrefix));
    let mut prefixes = disjoint(cx.given.list(List::Prefix));
    let namespace = match (cx.given.option(Text::KubernetesNamespace), &prefixes[..]) {
        ("", []) => {
            let text =
                "undelete needs --prefix or --kubernetes-namespace; use --prefix='' for all keys";
            return Err(Failure::arguments(text));
        }
        ("", _) => None,
        (name, []) => Some(Namespace::new(&registry, name)?),
        _ => {
            let text = "--prefix and --kubernetes-namespace cannot be combined; run the command once for each";
            return Err(Failure::arguments(text));
        }
    };
    if namespace.is_some() {
        prefixes.push(registry.prefix());
    }
    let chosen = match cx.given.number(Number::Rev) {
        ..0 => return Err(Failure::arguments("--rev must not be negative")),
        0 => None,
        revision => Some(revision),
    };
    let file = cx.given.option(Text::From);
    let is_search = chosen.is_none() && file.is_empty() && namespace.is_none();
    if is_search && cx.given.is(Switch::Yes) {
        let text = "--yes needs --rev or --from to select what to restore; run the command without --yes to list \
            recent deletions and their revisions";
        return Err(Failure::arguments(text));
    }
    // Probe with a key from the first prefix, because the user may have no permissions outside the prefixes.
    let probe = RangeRequest {
        key: prefix(&prefixes[0]).0,
        count_only: true,
        ..RangeRequest::default()
    };
    let probed = cx.cluster.call(probe).await;
    let probed = probed.map_err(|error| refusal::explained_for_prefix(error, &prefixes[0]));
    let header = probed?.header;
    let begun = header.unwrap_or_default().revision;
    // The probe has shown that the endpoint works, so use a longer timeout from here on. The remaining requests are
    // large, and may have to wait for a leader election.
    let timeout = cx.connection.limit().unwrap_or(LONG);
    cx.cluster = cx.cluster.with_timeout(timeout);
    if is_search {
        return search::search(&cx, &prefixes, &registry, begun).await;
    }
    let mut source = match file {
        "" => Source::history(&cx.cluster, chosen.unwrap_or(begun), begun)?,
        _ => Source::file(file, chosen)?,
    };
    match (&namespace, chosen) {
        (Some(namespace), Some(_)) => revision::check(&cx, namespace, &source, file).await?,
        (Some(namespace), None) => {
            let found = revision::find(&cx, namespace, &source, file).await?;
            source.set_revision(found);
        }
        (None, _) => {}
    }
    let is_wanted = |key: &[u8]| namespace.as_ref().is_none_or(|it| it.contains(key));
    let restore = Restore {
        cx: &cx,
        keys: source.keys(&prefixes, is_wanted).await?,
        source,
        registry,
        rules: Rules {
            overwrites_up_to: cx.given.is(Switch::Overwrite).then_some(begun),
            unmarks: namespace.is_some(),
        },
        namespace: namespace.as_ref(),
        is_dry_run: !cx.given.is(Switch::Yes),
        is_forced: cx.given.is(Switch::Force),
    };
    restore.run().await
}

/// Removes prefixes covered by another prefix, so that no key is listed twice.
fn disjoint(mut prefixes: Vec<Bytes>) -> Vec<Bytes> {
    prefixes.sort();
    prefixes.dedup_by(|later, kept| later.starts_with(kept));
    prefixes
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
