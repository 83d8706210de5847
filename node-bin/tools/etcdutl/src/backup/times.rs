//! Parses and formats times, which are represented internally as Unix timestamps in milliseconds.

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use node_backup::unix_ms;
use node_go::duration;

/// Parses a duration.
pub(super) fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    duration::parse(text)
        .ok_or("expected a duration such as 30m or 168h; hours are the largest unit")
}

/// Parses a time in the past, given as a timestamp or as an age.
pub(super) fn parse_past_time(text: &str) -> Result<u64, String> {
    if let Some(age) = duration::parse(text) {
        return Ok(unix_ms_ago(age));
    }
    let now_ms = unix_ms_ago(Duration::ZERO);
    // The member, the bucket and the operator may all be in different time zones, so the zone must be explicit.
    let time: Timestamp = text.parse().map_err(|_| {
        let now = format_timestamp(now_ms);
        format!("expected a timestamp with Z or an offset, such as {now}, or an age, such as 30m")
    })?;
    match time.as_millisecond().max(0) as u64 {
        time_ms if time_ms <= now_ms => Ok(time_ms),
        _ => Err(format!(
            "this time is in the future; the current time is {}",
            format_timestamp(now_ms)
        )),
    }
}

pub(super) fn unix_ms_ago(age: Duration) -> u64 {
    unix_ms(SystemTime::now()).saturating_sub(age.as_millis() as u64)
}

/// Formats a timestamp, rounding down. As a result, an export at the time that `backup log` shows for an entry does not
/// include that entry.
pub(super) fn format_timestamp(unix_ms: u64) -> String {
    let time = Timestamp::from_second((unix_ms / 1000) as i64);
    time.map_or_else(|_| "?".into(), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timestamp_needs_a_time_zone_and_must_be_in_the_past() {
        for text in [
            &format_timestamp(1_700_000_040_999),
            "2023-11-14 23:14+01:00",
        ] {
            assert_eq!(parse_past_time(text), Ok(1_700_000_040_000), "{text}");
        }
        assert!(parse_past_time("1h").unwrap() <= unix_ms_ago(Duration::from_secs(3600)));
        for (text, reason) in [
            ("2023-11-14T22:14:00", "with Z or an offset"),
            ("22:14", "with Z or an offset"),
            ("9000-01-01T00:00:00Z", "in the future"),
        ] {
            assert!(
                parse_past_time(text).unwrap_err().contains(reason),
                "{text}"
            );
        }
    }
}
