//! Rules for the cluster version, downgrades and the storage version.
//!
//! Invariant: the cluster version only decreases during a downgrade, and then by one minor version.

pub use transport_core::handshake::{MIN_CLUSTER_VERSION, Version, VersionError};

/// The first cluster version in which the membership in the database is authoritative. In earlier versions, the
/// membership in the v2store document takes precedence.
pub const BACKEND_MEMBERSHIP_SINCE: Version = Version::new(3, 6, 0);

/// The first version whose databases record their storage version.
pub const STORAGE_VERSION_SINCE: Version = Version::new(3, 6, 0);

/// The storage version assumed for databases that do not record one.
pub(crate) const UNVERSIONED_STORAGE: Version = Version::new(3, 5, 0);

/// Members before this version crash on the entries that start and end a downgrade.
const DOWNGRADE_SINCE: Version = Version::new(3, 5, 0);

/// Returns whether a downgrade to `target` may begin in a cluster at `cluster_version` (etcd:
/// etcdserver/version/version.go, `DowngradeValidate`).
pub fn may_start_downgrade(cluster_version: Version, target: Version) -> bool {
    target >= DOWNGRADE_SINCE && can_downgrade(cluster_version, target)
}

/// Returns whether a cluster can be downgraded from one version to another (etcd: etcdserver/version/downgrade.go).
fn can_downgrade(from: Version, to: Version) -> bool {
    from.minor > 0 && to == Version::new(from.major, from.minor - 1, 0)
}

/// The cluster cannot be downgraded to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot downgrade from {from} to {target}")]
pub struct InvalidDowngrade {
    /// The cluster version, or the lowest version of all members.
    pub from: Version,
    /// The target of the downgrade.
    pub target: Version,
}

/// Returns the cluster version that the leader should set, or `None` if it should stay the same.
///
/// `members` yields the version of every member, including learners, with `None` for a member that did not respond.
/// `downgrade` is the target version of a downgrade in progress.
///
/// etcd: server/etcdserver/version/monitor.go, `decideClusterVersion`.
pub fn decide_cluster_version(
    current: Option<Version>,
    members: impl IntoIterator<Item = Option<Version>>,
    downgrade: Option<Version>,
) -> Result<Option<Version>, InvalidDowngrade> {
    let lowest = lowest_version(members);
    let Some(current) = current else {
        return Ok(Some(lowest.unwrap_or(MIN_CLUSTER_VERSION).to_minor()));
    };
    let Some(lowest) = lowest else {
        return Ok(None);
    };
    if let Some(target) = downgrade {
        if target == current {
            return Ok(None);
        }
        for from in [current, lowest] {
            if !can_downgrade(from, target) {
                return Err(InvalidDowngrade { from, target });
            }
        }
        return Ok(Some(target));
    }
    let lowest = lowest.to_minor();
    let is_upgrade = current.major == lowest.major && current.to_minor() < lowest;
    Ok(is_upgrade.then_some(lowest))
}

/// Returns whether a downgrade can be marked as finished because all members run the target version.
///
/// etcd: server/etcdserver/version/monitor.go, `versionsMatchTarget`.
pub fn downgrade_is_done(
    target: Version,
    members: impl IntoIterator<Item = Option<Version>>,
) -> bool {
    let runs_target = |version: Version| version.to_minor() == target.to_minor();
    let mut members = members.into_iter();
    target >= DOWNGRADE_SINCE && members.all(|version| version.is_some_and(runs_target))
}

/// Returns the storage version of databases in a cluster at `cluster_version`, or `None` if they have none.
///
/// Each member sets it locally; it is not replicated (etcd: etcdserver/version/monitor.go,
/// `UpdateStorageVersionIfNeeded`; storage/schema/schema.go).
pub fn storage_version(cluster_version: Option<Version>) -> Option<Version> {
    cluster_version
        .map(Version::to_minor)
        .filter(|version| *version >= STORAGE_VERSION_SINCE)
}

/// Returns the storage version that members report at `cluster_version`, or `None` if the cluster version is not set
/// yet.
///
/// etcd: storage/schema/schema.go, `UnsafeDetectSchemaVersion`.
pub fn reported_storage_version(cluster_version: Option<Version>) -> Option<Version> {
    cluster_version.map(|version| version.to_minor().max(UNVERSIONED_STORAGE))
}

/// The cluster version is higher than this member's version, so the member must not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid downgrade; server version is lower than determined cluster version \
     (current-server-version: {own}, determined-cluster-version: {}.{}); \
     wait until `etcdctl downgrade enable` has lowered the cluster version",
    cluster.major, cluster.minor
)]
pub struct Downgraded {
    /// The version of this member.
    pub own: Version,
    /// The cluster version.
    pub cluster: Version,
}

/// Checks whether a member of version `local` may run in a cluster at `cluster_version`.
///
/// etcd: server/etcdserver/version/downgrade.go, `MustDetectDowngrade`.
pub fn detect_downgrade(
    local: Version,
    cluster_version: Option<Version>,
) -> Result<(), Downgraded> {
    match cluster_version {
        Some(cluster) if local.to_minor() < cluster => Err(Downgraded {
            own: local,
            cluster,
        }),
        _ => Ok(()),
    }
}

/// Returns the lowest version, or `None` if one is unknown or there are no members.
fn lowest_version(members: impl IntoIterator<Item = Option<Version>>) -> Option<Version> {
    let versions: Option<Vec<Version>> = members.into_iter().collect();
    versions?.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn v(text: &str) -> Version {
        text.parse().unwrap()
    }

    #[test]
    fn cluster_version_is_raised_to_the_lowest_member_version() {
        // (current version, member versions, expected result)
        type Case<'a> = (Option<&'a str>, &'a [Option<&'a str>], Option<&'a str>);
        let cases: &[Case<'_>] = &[
            // Not set yet: the lowest of all members, or the minimum if one is unknown.
            (None, &[Some("3.6.16"), Some("3.6.4")], Some("3.6.0")),
            (
                None,
                &[Some("3.4.23"), Some("3.5.30"), Some("3.5.30")],
                Some("3.4.0"),
            ),
            (None, &[Some("3.6.16"), None], Some("3.0.0")),
            (None, &[], Some("3.0.0")),
            // Already set: it is raised if the versions of all members are known.
            (
                Some("3.0.0"),
                &[Some("3.6.16"), Some("3.5.1")],
                Some("3.5.0"),
            ),
            (
                Some("3.5.0"),
                &[Some("3.6.16"), Some("3.6.1")],
                Some("3.6.0"),
            ),
            (
                Some("3.5.0"),
                &[Some("3.7.0"), Some("3.7.1")],
                Some("3.7.0"),
            ),
            (Some("3.5.0"), &[Some("3.6.16"), None], None),
            // Patch versions do not matter, and the version never decreases.
            (Some("3.6.0"), &[Some("3.6.16")], None),
            (Some("3.6.0"), &[Some("3.5.1"), Some("3.6.0")], None),
            (Some("3.6.0"), &[Some("4.0.0")], None),
        ];
        for (current, members, expected) in cases {
            let members = members.iter().map(|member| member.map(v));
            let actual = decide_cluster_version(current.map(v), members, None).unwrap();
            assert_eq!(actual, expected.map(v), "{current:?}");
        }
    }

    #[test]
    fn downgrade_lowers_the_cluster_version_and_completes_at_the_target() {
        let decide = |current, members: &[&str], target| {
            let members = members.iter().map(|member| Some(v(member)));
            decide_cluster_version(Some(v(current)), members, Some(v(target)))
        };
        assert_eq!(
            decide("3.6.0", &["3.6.16", "3.6.2"], "3.5.0"),
            Ok(Some(v("3.5.0")))
        );
        assert_eq!(decide("3.5.0", &["3.6.16"], "3.5.0"), Ok(None));
        assert!(decide("3.6.0", &["3.6.16"], "3.4.0").is_err());
        assert!(decide("3.6.0", &["3.7.0"], "3.5.0").is_err());
        let without_response = decide_cluster_version(Some(v("3.6.0")), [None], Some(v("3.5.0")));
        assert_eq!(without_response, Ok(None));
        assert!(downgrade_is_done(
            v("3.5.0"),
            [Some(v("3.5.9")), Some(v("3.5.1"))]
        ));
        assert!(!downgrade_is_done(
            v("3.5.0"),
            [Some(v("3.5.9")), Some(v("3.6.1"))]
        ));
        assert!(!downgrade_is_done(v("3.5.0"), [None]));
        assert!(!downgrade_is_done(v("3.4.0"), [Some(v("3.4.23"))]));
    }

    #[test]
    fn a_downgrade_must_target_the_previous_minor_version() {
        for (cluster, target, may_start) in [
            ("3.6.0", "3.5.0", true),
            ("3.7.0", "3.6.0", true),
            ("3.6.0", "3.6.0", false),
            ("3.7.0", "3.5.0", false),
            ("3.5.0", "3.4.0", false),
            ("4.0.0", "3.7.0", false),
        ] {
            let actual = may_start_downgrade(v(cluster), v(target));
            assert_eq!(actual, may_start, "{cluster} to {target}");
        }
    }

    #[test]
    fn storage_version_follows_the_cluster_version_since_3_6() {
        assert_eq!(storage_version(None), None);
        assert_eq!(storage_version(Some(v("3.5.0"))), None);
        assert_eq!(storage_version(Some(v("3.6.0"))), Some(v("3.6.0")));
        assert_eq!(storage_version(Some(v("3.7.0"))), Some(v("3.7.0")));
        let reported = |cluster: &str| reported_storage_version(Some(v(cluster))).unwrap();
        for (cluster, storage) in [("3.4.0", "3.5.0"), ("3.5.0", "3.5.0"), ("3.6.0", "3.6.0")] {
            assert_eq!(reported(cluster), v(storage));
        }
        assert_eq!(reported_storage_version(None), None);
    }

    #[test]
    fn a_member_older_than_the_cluster_may_not_run() {
        let detect =
            |local: &str, cluster: Option<&str>| detect_downgrade(v(local), cluster.map(v));
        assert_eq!(detect("3.6.2", None), Ok(()));
        assert_eq!(detect("3.6.2", Some("3.6.0")), Ok(()));
        assert_eq!(detect("3.6.0", Some("3.5.0")), Ok(()));
        assert_eq!(
            detect("3.6.9", Some("3.7.0")).unwrap_err().to_string(),
            "invalid downgrade; server version is lower than determined cluster version \
             (current-server-version: 3.6.9, determined-cluster-version: 3.7); \
             wait until `etcdctl downgrade enable` has lowered the cluster version"
        );
    }
}
