//! Decides whether a batch of spans is sent again after a failed export, following the OTLP specification.

use std::time::Duration;

use node_client::{Code, Error};
use prost::Message;

/// Maximum number of times that a batch may be rejected. A batch that the collector never accepts would otherwise block
/// all later spans. Attempts during an outage do not count.
pub(super) const MAX_REJECTIONS: u32 = 6;
/// Maximum retry delay that a collector can request.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// What the failure of an export means for its batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The collector is down or unreachable, and any other batch would fail too.
    Outage,
    /// The collector has rejected the batch, but may accept it later.
    Retryable,
    /// The collector would reject the batch again.
    Permanent,
}

impl Failure {
    /// Classifies an error. `has_delay` says whether the collector has sent a [`requested_delay`].
    pub(super) fn classify(error: &Error, has_delay: bool) -> Failure {
        match error {
            _ if error.is_transient() => Failure::Outage,
            Error::Status { code, .. } => match code {
                Code::Aborted
                | Code::Cancelled
                | Code::DataLoss
                | Code::DeadlineExceeded
                | Code::OutOfRange => Failure::Retryable,
                // Without a delay, this code can also mean that the batch is too large.
                Code::ResourceExhausted if has_delay => Failure::Retryable,
                _ => Failure::Permanent,
            },
            _ => Failure::Permanent,
        }
    }
}

/// Returns the delay in the `RetryInfo` of an encoded `google.rpc.Status`, which is how a collector throttles.
pub(super) fn requested_delay(status: &[u8]) -> Option<Duration> {
    let mut details = Status::decode(status).ok()?.details.into_iter();
    let detail = details.find(|detail| detail.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let info = RetryInfo::decode(&*detail.value).ok()?;
    let delay = info.retry_delay.unwrap_or_default();
    let seconds = Duration::from_secs(delay.seconds.try_into().unwrap_or_default());
    let fraction = Duration::from_nanos(delay.nanos.try_into().unwrap_or_default());
    Some(seconds.saturating_add(fraction).min(MAX_DELAY))
}

/// The part of `google.rpc.Status` that is not also in the trailers.
#[derive(Message)]
struct Status {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Detail>,
}

/// `google.protobuf.Any`.
#[derive(Message)]
struct Detail {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<Delay>,
}

/// `google.protobuf.Duration`.
#[derive(Message)]
struct Delay {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Encodes a status that requests this retry delay.
    pub(crate) fn throttling_status(seconds: i64) -> Vec<u8> {
        let retry_delay = Some(Delay { seconds, nanos: 0 });
        let detail = Detail {
            type_url: "type.googleapis.com/google.rpc.RetryInfo".into(),
            value: RetryInfo { retry_delay }.encode_to_vec(),
        };
        Status {
            details: vec![detail],
        }
        .encode_to_vec()
    }

    #[test]
    fn the_retry_delay_requested_by_the_collector_is_capped_at_a_minute() {
        for (requested, expected) in [(7, 7), (0, 0), (-1, 0), (i64::MAX, 60)] {
            assert_eq!(
                requested_delay(&throttling_status(requested)),
                Some(Duration::from_secs(expected))
            );
        }
        assert_eq!(requested_delay(b""), None);
        assert_eq!(requested_delay(b"\xff"), None);
    }
}
