//! Prints what `undelete` has done, or would do.
//!
//! A dry run lists every key that differs from the source. A real run lists only the keys that need attention.

use base64::{Engine, engine::general_purpose::STANDARD};
use kvstore::offline::ListedKey;
use node_cli::{
    failure::{Outcome, print},
    names::{hex, quoted_key},
    output,
};

use super::verdict::Verdict;

/// Each verdict with its name, and its line in the summary.
#[rustfmt::skip]
const VERDICTS: [(Verdict, &str, &str); 11] = [
    (Verdict::Create, "create", "created"),
    (Verdict::Overwrite, "overwrite", "reverted"),
    (Verdict::Unmark, "unmark", "reverted to the value before they were marked for deletion"),
    (Verdict::Unchanged, "unchanged", "unchanged"),
    (Verdict::Changed, "changed", "kept with a newer value; add --overwrite to revert changes made before this command started"),
    (Verdict::Unreadable, "unreadable", "kept with a newer value that is unreadable and may be marked for deletion"),
    (Verdict::LeaseExpired, "lease_ended", "skipped: the lease has expired or was revoked"),
    (Verdict::Lock, "lock", "skipped: lock and election keys are never restored"),
    (Verdict::HeldByOtherLease, "held", "kept: the key is now attached to another lease"),
    (Verdict::TooLarge, "too_large", "rejected: too large"),
    (Verdict::Denied, "denied", "rejected: permission denied"),
];

pub(super) struct Report<'a> {
    pub keys: &'a [ListedKey],
    /// One verdict for each key, in order. If the command stopped early, there are fewer verdicts than keys.
    pub verdicts: &'a [Verdict],
    pub revision: i64,
    /// The estimated database space used by all writes.
    pub bytes: u64,
    pub exceeds_quota: bool,
    /// Why a run with `--yes` would write nothing.
    pub rejection: Option<&'a str>,
    pub is_dry_run: bool,
}

impl Report<'_> {
    pub(super) fn print(&self, is_hex: bool) -> Outcome {
        for (key, name) in self.listed() {
            print(format!("{name:<11} {}\n", format_key(key, is_hex)))?;
        }
        let keys = output::pluralize(self.keys.len(), "key");
        let mut text = format!("Revision {} has {keys}:\n", self.revision);
        for (verdict, _, line) in VERDICTS {
            let verb_prefix = if self.is_dry_run && verdict.writes() {
                "would be "
            } else {
                ""
            };
            match self.count(verdict) {
                0 => {}
                count => text += &format!("  {count} {verb_prefix}{line}\n"),
            }
        }
        if self.count(Verdict::Unchanged) == self.keys.len() {
            text += "No key is missing. To undo a deletion, use a revision or snapshot file from before it.\n";
        } else if let Some(rejection) = self.rejection {
            text += &format!("Nothing was written. --yes would fail, because {rejection}.\n");
        } else if self.is_dry_run {
            if self.bytes > 0 {
                let size = output::bytes(self.bytes);
                text += &format!("The writes would take about {size} in the database.\n");
            }
            text += if self.verdicts.iter().any(|verdict| verdict.writes()) {
                "Nothing was written. Add --yes to write.\n"
            } else {
                "There is nothing to write.\n"
            };
        }
        print(text)
    }

    /// Prints one JSON object, with keys in base64 as in other commands. Keys are streamed, because there may be many.
    pub(super) fn print_json(&self) -> Outcome {
        let counts =
            VERDICTS.map(|(verdict, name, _)| format!(r#""{name}":{}"#, self.count(verdict)));
        print(format!(
            r#"{{"revision":{},"dry_run":{},"total":{},"bytes":{},"exceeds_quota":{},"counts":{{{}}},"keys":["#,
            self.revision,
            self.is_dry_run,
            self.keys.len(),
            self.bytes,
            self.exceeds_quota,
            counts.join(",")
        ))?;
        for (index, (key, name)) in self.listed().enumerate() {
            let comma = if index == 0 { "" } else { "," };
            let key = STANDARD.encode(key);
            print(format!(r#"{comma}{{"key":"{key}","verdict":"{name}"}}"#))?;
        }
        print("]}\n")
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.verdicts
            .iter()
            .filter(|candidate| **candidate == verdict)
            .count()
    }

    /// The keys to print, each with the name of its verdict.
    fn listed(&self) -> impl Iterator<Item = (&[u8], &'static str)> {
        let entries = self.keys.iter().zip(self.verdicts);
        let listed = entries.filter(|(_, verdict)| match verdict {
            Verdict::Unchanged => false,
            Verdict::TooLarge | Verdict::Denied | Verdict::Unreadable => true,
            _ => self.is_dry_run,
        });
        listed.filter_map(|(listed_key, verdict)| {
            let (_, name, _) = VERDICTS
                .iter()
                .find(|(candidate, ..)| candidate == verdict)?;
            Some((&*listed_key.key, *name))
        })
    }
}

/// Formats a key so that it contains no terminal control characters.
pub(super) fn format_key(key: &[u8], is_hex: bool) -> String {
    if is_hex { hex(key) } else { quoted_key(key) }
}
