//! `undelete`: restores keys in a running cluster to their values at a past revision or in a snapshot file.
//!
//! If neither a revision nor a file is specified, `search` finds the most recent deletions under the prefixes, or
//! `kubernetes` finds the deletion of the namespace. Then `source` lists the keys, `verdict` decides what to do
//! with each, `batches` writes them, and `report` prints the result.
//!
//! Invariants:
//! - Nothing is written without `--yes`, and nothing is ever deleted.
//! - Each put succeeds only if its key has not been modified since it was read. No concurrent write is lost unless its
//!   object is marked for deletion, and the command is idempotent.
//! - Keys are written in their original creation order.
//! - Values are copied from the history before the first write, so a compaction cannot stop the restore halfway.
//! - The checks that `--force` overrides all run before the first write; see `restore`.
//! - All keys are held in memory, but only one batch of values is in memory at a time.
//!
//! This crate is internal to `node-bin`. Its API may change in any version.

#![forbid(unsafe_code)]

mod batches;
mod deletions;
mod errors;
mod history;
mod kubernetes;
mod report;
mod restore;
mod search;
mod source;
mod space;
mod spool;
mod verdict;

use bytes::Bytes;
use kvstore::pb::etcdserverpb::RangeRequest;
use node_cli::{
    client::{Connection, LONG_TIMEOUT},
    failure::{Failure, Outcome},
};
use node_client::{Client, keys::prefix};

use self::{
    kubernetes::{
        layout::{Namespace, Registry},
        revision,
    },
    restore::Restore,
    source::Source,
    verdict::Rules,
};

/// Builds the shell command for a dry run with these prefixes and the user's other options.
pub type CommandLine = Box<dyn Fn(&[Bytes]) -> String>;

/// The cluster to restore keys in, and how to report to the user.
pub struct Context {
    /// The connection options, which set the timeouts.
    pub connection: Connection,
    /// A client for the cluster.
    pub client: Client,
    /// Whether the report is printed as JSON.
    pub is_json: bool,
    /// Whether keys are printed in hexadecimal.
    pub is_hex: bool,
    /// Builds the commands that the report suggests.
    pub command_line: CommandLine,
}

/// What to restore. An option that the user did not set is empty or 0.
pub struct Options {
    /// The prefixes of the keys to restore.
    pub prefixes: Vec<Bytes>,
    /// The namespace to restore instead of prefixes.
    pub kubernetes_namespace: String,
    /// The prefix under which Kubernetes stores its objects.
    pub kubernetes_prefix: String,
    /// The revision to read the keys at.
    pub revision: i64,
    /// The snapshot file to read instead of the cluster's history.
    pub file: String,
    /// Whether existing keys are overwritten.
    pub overwrites: bool,
    /// Whether to only report what would be restored.
    pub is_dry_run: bool,
    /// Whether to continue even if a safety check fails.
    pub is_forced: bool,
}

/// Runs the command and prints its report.
pub async fn undelete(mut cx: Context, options: Options) -> Outcome {
    let registry = Registry::new(&options.kubernetes_prefix);
    let mut prefixes = disjoint(options.prefixes);
    let namespace = match (options.kubernetes_namespace.as_str(), &prefixes[..]) {
        ("", []) => {
            let message =
                "undelete needs --prefix or --kubernetes-namespace; use --prefix='' for all keys";
            return Err(Failure::arguments(message));
        }
        ("", _) => None,
        (name, []) => Some(Namespace::new(&registry, name)?),
        _ => {
            let message = "--prefix and --kubernetes-namespace cannot be combined; run the command once for each";
            return Err(Failure::arguments(message));
        }
    };
    if namespace.is_some() {
        prefixes.push(registry.prefix());
    }
    let requested_revision = match options.revision {
        ..0 => return Err(Failure::arguments("--rev must not be negative")),
        0 => None,
        revision => Some(revision),
    };
    let file = options.file.as_str();
    let is_search = requested_revision.is_none() && file.is_empty() && namespace.is_none();
    if is_search && !options.is_dry_run {
        let message = "--yes needs --rev or --from to select what to restore; run the command without --yes to list \
            recent deletions and their revisions";
        return Err(Failure::arguments(message));
    }
    // Probe with a key from the first prefix, because the user may have no permissions outside the prefixes.
    let probe = RangeRequest {
        key: prefix(&prefixes[0]).0,
        count_only: true,
        ..RangeRequest::default()
    };
    let probe_result = cx.client.call(probe).await;
    let probe_result =
        probe_result.map_err(|error| errors::with_prefix_advice(error, &prefixes[0]));
    let header = probe_result?.header;
    let start_revision = header.unwrap_or_default().revision;
    // The probe has shown that the endpoint works, so use a longer timeout from here on. The remaining requests are
    // large, and may have to wait for a leader election.
    let timeout = cx
        .connection
        .effective_command_timeout()
        .unwrap_or(LONG_TIMEOUT);
    cx.client = cx.client.with_timeout(timeout);
    if is_search {
        return search::search(&cx, &prefixes, &registry, start_revision).await;
    }
    let mut source = match file {
        "" => Source::history(
            &cx.client,
            requested_revision.unwrap_or(start_revision),
            start_revision,
        )?,
        _ => Source::file(file, requested_revision)?,
    };
    match (&namespace, requested_revision) {
        (Some(namespace), Some(_)) => revision::check(&cx, namespace, &source, file).await?,
        (Some(namespace), None) => {
            let found_revision = revision::find(&cx, namespace, &source, file).await?;
            source.set_revision(found_revision);
        }
        (None, _) => {}
    }
    let is_wanted = |key: &[u8]| {
        namespace
            .as_ref()
            .is_none_or(|namespace| namespace.contains(key))
    };
    let restore = Restore {
        cx: &cx,
        keys: source.keys(&prefixes, is_wanted).await?,
        source,
        registry,
        rules: Rules {
            overwrites_up_to: options.overwrites.then_some(start_revision),
            overwrites_marked: namespace.is_some(),
        },
        namespace: namespace.as_ref(),
        is_dry_run: options.is_dry_run,
        is_forced: options.is_forced,
    };
    restore.run().await
}

/// Removes prefixes covered by another prefix, so that no key is listed twice.
fn disjoint(mut prefixes: Vec<Bytes>) -> Vec<Bytes> {
    prefixes.sort();
    prefixes.dedup_by(|later, earlier| later.starts_with(earlier));
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_covered_by_a_shorter_prefix_are_removed() {
        let deduplicate = |prefixes: &[&'static str]| {
            disjoint(prefixes.iter().copied().map(Into::into).collect())
        };
        assert_eq!(
            deduplicate(&["b", "a/x", "a/", "a/y", "b", "a0"]),
            ["a/", "a0", "b"]
        );
        assert_eq!(deduplicate(&["a", ""]), [""]);
    }
}
