//! Decides whether a member had a reason to exit.

use super::{DataLoss, Machine};
use crate::{disk::Drive, ledger::FILE_ERROR_PREFIX, member::Exit};

/// Whether a member with a members file has exited because its data is corrupt and no listed member has a copy.
pub(super) fn found_no_copy(exit: &Exit) -> bool {
    matches!(exit, Exit::CannotStart(message) if message.contains("no other listed member can supply a copy"))
}

impl Machine {
    /// Returns the rule that its member's exit violates, if any.
    pub(super) fn check_exit(&mut self, exit: &Exit, drive: &Drive) -> Option<&'static str> {
        self.has_rejected_disks |=
            self.data_loss != DataLoss::None && !self.is_exit_explained(exit, drive);
        match (exit, self.data_loss) {
            (Exit::Failed(_), DataLoss::Undetected) => self.data_loss = DataLoss::Detected,
            (Exit::Failed(_), DataLoss::Detected) => {
                return Some("liveness: a member that has lost entries starts again");
            }
            (Exit::CannotStart(_), DataLoss::Undetected | DataLoss::Detected) => {}
            _ if self.is_exit_explained(exit, drive) => {}
            _ => return Some("liveness: a member ends by itself"),
        }
        None
    }

    /// Whether a fault explains its member's exit.
    fn is_exit_explained(&self, exit: &Exit, drive: &Drive) -> bool {
        match exit {
            Exit::Stopped => true,
            // This reason is verified against the history after the run.
            _ if found_no_copy(exit) => true,
            Exit::StopTimedOut => self.was_slow,
            Exit::Removed => self.is_leaving,
            // A self-healing member cannot tell who removed it.
            Exit::CannotStart(message) if message.contains("was removed") => self.is_leaving,
            Exit::Failed(message) => {
                let is_file_error = [FILE_ERROR_PREFIX, "while preparing this member"]
                    .map(|text| message.contains(text));
                drive.has_failed() || (drive.was_full() && is_file_error.contains(&true))
            }
            Exit::CannotStart(message) => {
                // A new member needs a response from another member that already knows it.
                let join_errors = [
                    "cannot fetch cluster info",
                    "error validating peerURLs",
                    "incompatible with current",
                    "cannot reach the cluster to join",
                    "the cluster has no member",
                ];
                drive.has_failed()
                    || drive.was_full()
                    || join_errors.iter().any(|text| message.contains(text))
            }
        }
    }
}
