//! Runs a restore: plans it, checks that it is safe, writes the keys, and reports the result.
//!
//! Invariant: unless the user forces it, nothing is written if the keys would exceed the quota. For a Kubernetes
//! namespace, the same holds if an object may be marked for deletion but would be kept, or if a controller manager
//! renews its leader lease.

use futures_util::future::OptionFuture;
use kvstore::offline::ListedKey;
use node_cli::{
    client::LONG_TIMEOUT,
    failure::{Failure, Outcome},
    output::pluralize,
    progress::{self, note},
    shutdown_signal,
};

use super::{
    batches::BatchWriter,
    kubernetes::{
        controllers,
        layout::{Namespace, Registry},
        revision,
    },
    report::Report,
    source::Source,
    space,
    verdict::{Rules, Verdict},
};
use crate::Context;

pub(super) struct Restore<'a> {
    pub cx: &'a Context,
    pub keys: Vec<ListedKey>,
    pub source: Source,
    pub registry: Registry,
    pub rules: Rules,
    /// The Kubernetes namespace that the keys belong to, if one is being restored.
    pub namespace: Option<&'a Namespace>,
    pub is_dry_run: bool,
    pub is_forced: bool,
}

/// What is known about a restore so far. It outlives an error or an interruption, so that it can be reported.
#[derive(Default)]
struct Findings {
    verdicts: Vec<Verdict>,
    bytes: u64,
    exceeds_quota: bool,
    /// Why nothing may be written.
    rejection: Option<String>,
}

impl Restore<'_> {
    pub(super) async fn run(mut self) -> Outcome {
        if !self.is_dry_run
            && let Err(error) = self.source.spool(&self.keys).await
        {
            note(&format!(
                "Warning: {error}; a compaction may stop this command halfway"
            ));
        }
        // A dry run installs no signal handler. The handler could not be removed again, and would keep a signal from
        // stopping the long list of keys that a dry run prints.
        let interrupted = (!self.is_dry_run)
            .then(|| shutdown_signal(&[]))
            .transpose()?;
        let mut findings = Findings::default();
        let result = tokio::select! {
            result = self.plan_and_write(&mut findings) => result,
            Some(()) = OptionFuture::from(interrupted) => Err(Failure::new(1, "interrupted")),
        };
        if !self.is_dry_run
            && let Some(rejection) = &findings.rejection
        {
            return Err(Failure::new(
                1,
                format!("{rejection}\nNothing was written."),
            ));
        }
        // Nothing is printed before this point, so a closed pipe cannot stop the writes halfway.
        let print_result = self.print(&findings);
        if let Err(failure) = result {
            let processed = findings.verdicts.len();
            let total = self.keys.len();
            let text = format!(
                "{}\nStopped after {processed} of {total} keys. It is safe to repeat the command.",
                failure.message
            );
            return Err(Failure {
                message: text,
                ..failure
            });
        }
        self.check_verdicts(&findings.verdicts)
            .await
            .and(print_result)
    }

    async fn plan_and_write(&self, findings: &mut Findings) -> Outcome {
        // Always do a dry run first, so that the checks know all writes.
        let planned_verdicts = if self.is_dry_run {
            &mut findings.verdicts
        } else {
            &mut Vec::new()
        };
        let size = self
            .batch_writer(true)
            .run(&self.keys, planned_verdicts)
            .await?;
        let shortage = space::quota_shortage(&self.cx.client, size).await;
        findings.bytes = size.estimate;
        findings.exceeds_quota = shortage.is_some();
        let mut failed_checks: Vec<_> = shortage
            .into_iter()
            .chain(unreadable_advice(planned_verdicts))
            .collect();
        let mut writes = self.keys.iter().zip(planned_verdicts.iter());
        if writes.any(|(listed_key, verdict)| {
            verdict.writes() && self.registry.contains(&listed_key.key)
        }) {
            // Run this check even if another one has failed or is overridden, so that the user sees everything that
            // --force would override.
            if self.namespace.is_none() || self.is_dry_run {
                note(&format!("Warning: {}", controllers::ADVICE));
            } else if controllers::are_running(&self.cx.client, &self.registry).await? {
                failed_checks.push(format!(
                    "kube-controller-manager is running: its leader lease is being renewed. {}. To restore the \
                     namespace anyway, add --force",
                    controllers::ADVICE
                ));
            }
        }
        if self.is_forced {
            for failed_check in failed_checks.drain(..) {
                note(&format!(
                    "Warning: --force overrides this check: {failed_check}"
                ));
            }
        }
        if !failed_checks.is_empty() {
            findings.rejection = Some(failed_checks.join(".\nIn addition, "));
        } else if !self.is_dry_run {
            let writer = self.batch_writer(false);
            writer.run(&self.keys, &mut findings.verdicts).await?;
        }
        Ok(())
    }

    fn batch_writer(&self, is_dry_run: bool) -> BatchWriter<'_> {
        let unit = if is_dry_run { "keys checked" } else { "keys" };
        BatchWriter {
            client: &self.cx.client,
            source: &self.source,
            registry: &self.registry,
            rules: self.rules,
            is_dry_run,
            retry_timeout: self
                .cx
                .connection
                .effective_command_timeout()
                .unwrap_or(LONG_TIMEOUT),
            bar: progress::counter(unit, self.keys.len() as u64),
        }
    }

    fn print(&self, findings: &Findings) -> Outcome {
        let report = Report {
            keys: &self.keys,
            verdicts: &findings.verdicts,
            revision: self.source.revision(),
            bytes: findings.bytes,
            exceeds_quota: findings.exceeds_quota,
            rejection: findings.rejection.as_deref(),
            is_dry_run: self.is_dry_run,
        };
        if self.cx.is_json {
            report.print_json()
        } else {
            report.print(self.cx.is_hex)
        }
    }

    /// Fails if the user must do something about a key.
    async fn check_verdicts(&self, verdicts: &[Verdict]) -> Outcome {
        if self.namespace.is_some() && verdicts.contains(&Verdict::Changed) {
            note(
                "Warning: some objects keep their newer values. If such an object was created again, it has a new \
                 UID, and Kubernetes deletes the restored dependents of the old one. --overwrite restores the old one",
            );
        }
        let is_settled = |verdict: &Verdict| {
            matches!(
                verdict,
                Verdict::Unchanged | Verdict::Changed | Verdict::LeaseExpired
            )
        };
        if let Some(namespace) = self.namespace
            && verdicts.iter().all(is_settled)
        {
            revision::report_nothing_restored(self.cx, namespace, &self.source).await?;
        }
        let message = if verdicts.contains(&Verdict::TooLarge) {
            "some keys are too large to restore; raise --max-request-bytes on the members, and repeat this command \
             with higher --max-request-bytes and --max-recv-bytes"
        } else if verdicts.contains(&Verdict::Denied) {
            "the user needs permission to write the rejected keys, and all other keys attached to their leases"
        } else if verdicts.contains(&Verdict::Unreadable) && !self.is_dry_run && !self.is_forced {
            "some unreadable objects changed while this command ran, and may be marked for deletion; repeat it \
             with --overwrite"
        } else {
            return Ok(());
        };
        Err(Failure::new(1, message))
    }
}

/// Explains what to do about objects that may be marked for deletion, if there are any.
fn unreadable_advice(verdicts: &[Verdict]) -> Option<String> {
    let count = verdicts
        .iter()
        .filter(|verdict| **verdict == Verdict::Unreadable)
        .count();
    (count > 0).then(|| {
        format!(
            "objects that are encrypted or in an unknown format have changed since that revision, and may be marked \
             for deletion ({}, which a dry run lists as unreadable). Add --overwrite to restore the old values of all \
             changed objects, or --force to keep the new values",
            pluralize(count, "key")
        )
    })
}
