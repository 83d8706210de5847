//! The thresholds used by the checks. Times are in seconds.

/// Threshold for a slow WAL fsync; etcd's recommendation for the 99th percentile.
pub const FSYNC: f64 = 0.01;
/// Threshold for a slow backend commit in etcd; its recommendation for the 99th percentile.
pub const COMMIT: f64 = 0.025;
/// Threshold for a slow round trip. The election timeout should be at least ten times the round-trip time.
pub const ROUND_TRIP: f64 = 0.05;
/// Minimum uptime of a member before round-trip times to it are evaluated. Probes are delayed while a member starts,
/// and the smoothed round-trip time takes this long to recover.
pub const ROUND_TRIP_AGE: f64 = 120.0;
/// The heartbeat interval. An fsync or round trip that takes this long is a problem, not just a warning.
pub const HEARTBEAT: f64 = 0.1;
/// Maximum fraction of time that a node-bin member may spend waiting for its database while applying entries. The
/// database commits in the background.
pub const STORE_WAIT_SHARE: f64 = 0.1;
/// A member is an outlier if it is this many times slower than the others.
pub const OUTLIER: f64 = 3.0;
/// Threshold for the mean apply or read time: half the duration at which etcd warns about a single request.
pub const WORK: f64 = 0.05;
/// Threshold for pending proposals on a member.
pub const PENDING: f64 = 100.0;
/// Threshold for the average number of requests that admission control holds back.
pub(crate) const ADMISSION_QUEUE: f64 = 1.0;
/// Threshold for late heartbeats per second.
pub const LATE_RATE: f64 = 0.1;
/// Threshold for failed sends per second, as in etcd's own alert.
pub const DROP_RATE: f64 = 0.01;
/// Maximum number of entries that a member may lag behind.
pub const LAG: f64 = 1000.0;
/// The lag at which a member may need a full snapshot to catch up.
pub const LAG_PROBLEM: f64 = 5000.0;
/// The number of leader changes in 15 minutes that counts as a problem, as in etcd's own alert.
pub const ELECTIONS: f64 = 4.0;
/// The fraction of the leader's log that a learner needs before it can be promoted, as in etcd.
pub const LEARNER_READY: f64 = 0.9;
/// The fraction of the quota above which a warning is reported.
pub const QUOTA: f64 = 0.8;
/// The fraction of the quota at which writes are about to be rejected.
pub const QUOTA_PROBLEM: f64 = 0.95;
/// Maximum fraction of the database file that may be free space, as in etcd's own alert.
pub const FREE_SHARE: f64 = 0.5;
/// Minimum free space, in bytes, that makes defragmentation worthwhile.
pub const FREE_BYTES: f64 = 100e6;
/// The number of uncompacted revisions above which compaction is recommended.
pub const HISTORY_REVISIONS: f64 = 1e6;
/// Maximum time without a compaction. Kubernetes compacts every 5 minutes.
pub const HISTORY_TIME: f64 = 3600.0;
/// A certificate gets a warning when its remaining validity is less than this fraction of its lifetime, and also less
/// than a year. For a one-year certificate, that is about a month. Automatic renewal normally happens before then.
pub(crate) const CERTIFICATE_FRACTION: f64 = 0.08;
/// The certificate warning becomes a problem when less than this fraction of the lifetime is left. For a one-year
/// certificate, that is about a week.
pub(crate) const CERTIFICATE_FRACTION_PROBLEM: f64 = 0.02;
/// A certificate with more than this much time left is never a problem, regardless of its lifetime.
pub const CERTIFICATE: f64 = 30.0 * 86_400.0;
/// Maximum clock skew.
pub const CLOCK: f64 = 2.0;
/// Maximum fraction of the file descriptor limit that may be in use.
pub const FILES: f64 = 0.8;
/// Maximum time without a backup: one day, plus some slack.
pub const BACKUP: f64 = 26.0 * 3600.0;
/// Maximum age of the latest write in a continuous backup. It is normally a few seconds.
pub(crate) const BACKUP_LAG: f64 = 900.0;
/// Minimum uptime of the other members before a member may be stopped.
pub const SETTLED: f64 = 60.0;
