//! Logging of entries that were slow to apply or were rejected (etcd: etcdserver/txn/util.go).

use std::time::{Duration, Instant};

use kvstore::{ApplyError, Response};
use node_go::duration;
use node_schema::text;
use prost::Message;

/// Minimum interval between logged out-of-space errors, which would otherwise be logged for every write.
const NO_SPACE_INTERVAL: Duration = Duration::from_secs(10);

/// Logs rejected and slow entries.
pub struct ApplyLog {
    /// Entries that take longer than this to apply count as slow.
    warning_threshold: Duration,
    /// When an out-of-space error was last logged.
    no_space_logged_at: Option<Instant>,
}

impl ApplyLog {
    /// Creates a logger. `warning_threshold` is `--warning-apply-duration`.
    pub fn new(warning_threshold: Duration) -> ApplyLog {
        ApplyLog {
            warning_threshold,
            no_space_logged_at: None,
        }
    }

    /// Logs the entry `data` if it was slow or rejected. `took` is how long it took to apply.
    pub fn applied(&mut self, data: &[u8], outcome: &Result<Response, ApplyError>, took: Duration) {
        let error = outcome.as_ref().err();
        // A new leader's first entry has no request.
        if took > self.warning_threshold && !data.is_empty() {
            tracing::warn!(
                took = duration::format(took),
                expected_duration = duration::format(self.warning_threshold),
                prefix = "",
                request = text::entry(data),
                response = format_size(outcome),
                error = error.map(ToString::to_string),
                "apply request took too long"
            );
        }
        if let Some(error) = error
            && self.should_log(error)
        {
            tracing::warn!(
                took = duration::format(took),
                request = text::entry(data),
                response = "",
                %error,
                "failed to apply request"
            );
        }
    }

    fn should_log(&mut self, error: &ApplyError) -> bool {
        match error {
            // This is a normal response, not a failure.
            ApplyError::Compacted => false,
            ApplyError::NoSpace => {
                let is_due = self
                    .no_space_logged_at
                    .is_none_or(|last| last.elapsed() > NO_SPACE_INTERVAL);
                if is_due {
                    self.no_space_logged_at = Some(Instant::now());
                }
                is_due
            }
            _ => true,
        }
    }
}

/// Formats the response size for the log. Empty for response types that cannot contain keys.
fn format_size(outcome: &Result<Response, ApplyError>) -> String {
    let bytes = match outcome {
        Ok(Response::Range(response)) => response.encoded_len(),
        Ok(Response::Put(response)) => response.encoded_len(),
        Ok(Response::DeleteRange(response)) => response.encoded_len(),
        Ok(Response::Txn(response)) => response.encoded_len(),
        _ => return String::new(),
    };
    format!("size:{bytes}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_not_logged_for_each_write() {
        let mut log = ApplyLog::new(Duration::MAX);
        let errors = [
            ApplyError::NoSpace,
            ApplyError::NoSpace,
            ApplyError::LeaseNotFound,
            ApplyError::LeaseNotFound,
            ApplyError::Compacted,
        ];
        let logged = errors.map(|error| log.should_log(&error));
        assert_eq!(logged, [true, false, true, true, false]);
    }
}
