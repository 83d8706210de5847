//! Decides whether a member had a reason to exit.

use super::{Loss, Machine};
use crate::{disk::Drive, ledger::FILE_ERROR, member::Exit};

/// Whether a member with a members file has exited because its data is corrupt and no listed member has a copy.
pub(super) fn found_no_copy(exit: &Exit) -> bool {
    matches!(exit, Exit::CannotStart(why) if why.contains("no other listed member can supply a copy"))
}

impl Machine {
    /// The rule that the end of its member breaks.
    pub(super) fn judge(&mut self, exit: &Exit, drive: &Drive) -> Option<&'static str> {
        self.has_refused |= self.loss != Loss::None && !self.excuses(exit, drive);
        match (exit, self.loss) {
            (Exit::Failed(_), Loss::Unnoticed) => self.loss = Loss::Noticed,
            (Exit::Failed(_), Loss::Noticed) => {
                return Some("liveness: a member that has lost entries starts again");
            }
            (Exit::CannotStart(_), Loss::Unnoticed | Loss::Noticed) => {}
            _ if self.excuses(exit, drive) => {}
            _ => return Some("liveness: a member ends by itself"),
        }
        None
    }

    /// Whether a fault explains the end of its member.
    fn excuses(&self, exit: &Exit, drive: &Drive) -> bool {
        match exit {
            Exit::Stopped => true,
            // The claim is checked against the history after the run.
            _ if found_no_copy(exit) => true,
            Exit::StopTimedOut => self.was_slow,
            Exit::Removed => self.is_leaving,
            // A member that heals cannot tell who has removed it.
            Exit::CannotStart(why) if why.contains("was removed") => self.is_leaving,
            Exit::Failed(why) => {
                let is_of_file =
                    [FILE_ERROR, "while preparing this member"].map(|text| why.contains(text));
                drive.has_failed() || (drive.was_full() && is_of_file.contains(&true))
            }
            Exit::CannotStart(why) => {
                // A new member needs an answer of another one that knows it already.
                let joins = [
                    "cannot fetch cluster info",
                    "error validating peerURLs",
                    "incompatible with current",
                    "cannot reach the cluster to join",
                    "the cluster has no member",
                ];
                drive.has_failed()
                    || drive.was_full()
                    || joins.iter().any(|text| why.contains(text))
            }
        }
    }
}
