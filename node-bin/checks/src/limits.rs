//! The limits of the checks, each with its reason. Times are in seconds.

/// A slow sync of the log; etcd's advice for 99 of 100.
pub const FSYNC: f64 = 0.01;
/// A slow commit of Go's database; etcd's advice for 99 of 100.
pub const COMMIT: f64 = 0.025;
/// A slow round trip: the election timeout should be at least ten of them.
pub const ROUND_TRIP: f64 = 0.05;
/// The time for which a member must have run before round trips to it count. A probe waits while a member starts, and the
/// smoothed time takes this long to forget that.
pub const ROUND_TRIP_AGE: f64 = 120.0;
/// A sync or a round trip of this length is a problem: it is the time between two heartbeats.
pub const HEARTBEAT: f64 = 0.1;
/// The share of the time that apply may wait for our database, which commits in the background.
pub const STORE_WAIT_SHARE: f64 = 0.1;
/// A member stands out if it takes this many times as long as the others.
pub const OUTLIER: f64 = 3.0;
/// A slow mean time for applying or reading: half of that at which etcd warns of a single request.
pub const WORK: f64 = 0.05;
/// Proposals that wait at a member.
pub const PENDING: f64 = 100.0;
/// Late heartbeats a second.
pub const LATE_RATE: f64 = 0.1;
/// Failed sends a second, as in etcd's own alert.
pub const DROP_RATE: f64 = 0.01;
/// Entries by which a member may lag.
pub const LAG: f64 = 1000.0;
/// With this lag, a member may need a whole snapshot.
pub const LAG_PROBLEM: f64 = 5000.0;
/// Changes of the leader in 15 minutes that are a problem, as in etcd's own alert.
pub const ELECTIONS: f64 = 4.0;
/// The share of the leader's log that a learner needs for its promotion; etcd's rule.
pub const LEARNER_READY: f64 = 0.9;
/// The share of the quota that may be used.
pub const QUOTA: f64 = 0.8;
/// At this share of the quota, writes are about to stop.
pub const QUOTA_PROBLEM: f64 = 0.95;
/// The share of the database file that may be free, as in etcd's own alert.
pub const FREE_SHARE: f64 = 0.5;
/// Less free space, in bytes, is not worth a defragmentation.
pub const FREE_BYTES: f64 = 100e6;
/// Revisions of history that need a compaction.
pub const HISTORY_REVISIONS: f64 = 1e6;
/// The time without a compaction; Kubernetes compacts every 5 minutes.
pub const HISTORY_TIME: f64 = 3600.0;
/// A certificate gets a warning when less than this share of its lifetime, and less than a year, is left: a month for a
/// one-year certificate. Automatic renewals come earlier.
pub(crate) const LIFE_SHARE: f64 = 0.08;
/// The warning becomes a problem when less than this share of the lifetime is left: a week for a one-year certificate.
pub(crate) const LIFE_SHARE_PROBLEM: f64 = 0.02;
/// The end of a certificate is no problem before this time, however long it has lived.
pub const CERTIFICATE: f64 = 30.0 * 86_400.0;
/// About the time at which the end of a certificate of one year becomes a problem.
pub const CERTIFICATE_PROBLEM: f64 = 7.0 * 86_400.0;
/// The difference between two clocks.
pub const CLOCK: f64 = 2.0;
/// The share of the file descriptors that may be used.
pub const FILES: f64 = 0.8;
/// The time without a backup: one a day, with some slack.
pub const BACKUP: f64 = 26.0 * 3600.0;
/// The age of the newest write that a continuous backup covers. It is usually seconds.
pub(crate) const BACKUP_COVERED: f64 = 900.0;
/// The time for which a member must have run before another one stops.
pub const SETTLED: f64 = 60.0;
