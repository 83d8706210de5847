//! Cluster-wide unique request IDs (etcd: pkg/idutil/id.go).
//!
//! Invariant: two members never generate the same ID, because the ID is what matches a result to its waiting request.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{SystemTime, UNIX_EPOCH},
};

use transport_core::MemberId;

const SUFFIX_BITS: u32 = 48;
const SUFFIX_MASK: u64 = (1 << SUFFIX_BITS) - 1;
const MILLIS_MASK: u64 = (1 << 40) - 1;

/// Generates request IDs. An ID consists of 16 bits of the member ID followed by a 48-bit counter, which is initialized
/// to the start time in milliseconds times 256.
#[derive(Debug)]
pub struct RequestIds {
    prefix: u64,
    suffix: AtomicU64,
}

impl RequestIds {
    /// A generator for a member that started at `started`.
    pub fn new(member: MemberId, started: SystemTime) -> RequestIds {
        let millis = started
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_millis() as u64;
        RequestIds {
            prefix: member.0 << SUFFIX_BITS,
            suffix: AtomicU64::new((millis & MILLIS_MASK) << 8),
        }
    }

    /// Whether `member` may have generated this ID.
    pub fn is_of(member: MemberId, id: u64) -> bool {
        id & !SUFFIX_MASK == member.0 << SUFFIX_BITS
    }

    /// Returns the next ID.
    pub fn next(&self) -> u64 {
        let suffix = self.suffix.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        self.prefix | (suffix & SUFFIX_MASK)
    }

    /// Returns the next ID as a lease ID, which is always greater than zero.
    pub fn next_lease(&self) -> i64 {
        loop {
            let id = (self.next() & i64::MAX as u64) as i64;
            if id != 0 {
                return id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn an_id_contains_member_time_and_counter() {
        // etcd's own test: member 0x12, started at 0x3456 ms.
        let ids = RequestIds::new(MemberId(0x12), UNIX_EPOCH + Duration::from_millis(0x3456));
        assert_eq!(ids.next(), 0x0012_0000_0034_5601);
        assert_eq!(ids.next(), 0x0012_0000_0034_5602);
        assert!(RequestIds::is_of(MemberId(0x7_0012), ids.next()));
        assert!(!RequestIds::is_of(MemberId(0x13), ids.next()));
    }

    #[test]
    fn the_counter_does_not_overflow_into_the_member() {
        let ids = RequestIds {
            prefix: 0xab << SUFFIX_BITS,
            suffix: AtomicU64::new(SUFFIX_MASK),
        };
        assert_eq!(ids.next(), 0xab << SUFFIX_BITS);
        assert_eq!(ids.next(), 0xab << SUFFIX_BITS | 1);
    }

    #[test]
    fn lease_ids_are_positive() {
        let ids = RequestIds::new(MemberId(0xffff), UNIX_EPOCH);
        assert!((0..10).all(|_| ids.next_lease() > 0));
        let ids = RequestIds {
            prefix: 0,
            suffix: AtomicU64::new(SUFFIX_MASK),
        };
        assert_eq!(ids.next_lease(), 1);
    }
}
