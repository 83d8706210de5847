//! Tests of `etcdctl undelete` on keys that are written as Kubernetes writes them. `cargo xtask soak kubernetes` runs
//! the same command against a real API server and controller manager.

use std::{
    assert_matches,
    collections::BTreeMap,
    fs,
    path::Path,
    process::{Command, Output, Stdio},
};

use testkit::request;

use crate::{
    member::{MemberProcess, eventually},
    tool::etcdctl,
};

const ACTIVE: &str = r#"{"metadata":{}}"#;
const UPDATED: &str = r#"{"metadata":{"generation":2}}"#;
const TERMINATING: &str = r#"{"metadata":{"deletionTimestamp":"2026-12-29T06:12:07Z"}}"#;
const NAMESPACE: &str = "namespaces/shop";
const OBJECTS: [&str; 3] = [
    "pods/shop/web",
    "services/specs/shop/web",
    "example.com/widgets/shop/blue",
];
const LEASE: &str = "leases/kube-system/kube-controller-manager";

/// A member that stores the namespace `shop`.
struct Kubernetes {
    member: MemberProcess,
    prefix: &'static str,
}

impl Kubernetes {
    fn new(prefix: &'static str, flags: &[&str]) -> Kubernetes {
        let member = MemberProcess::start_in_temp_dir(flags);
        let kubernetes = Kubernetes { member, prefix };
        kubernetes.put(&[NAMESPACE], ACTIVE);
        kubernetes.put(&OBJECTS, ACTIVE);
        kubernetes
    }

    fn put(&self, paths: &[&str], value: &str) {
        for path in paths {
            let key = format!("{}/{path}", self.prefix);
            self.member.put(&key, value).unwrap();
        }
    }

    fn delete(&self, paths: &[&str]) {
        for path in paths {
            let key = format!("{}/{path}", self.prefix);
            self.member.call(request::delete(key, "")).unwrap();
        }
    }

    /// Marks the namespace and deletes its objects, but leaves it terminating.
    fn empty_namespace(&self) {
        self.put(&[NAMESPACE], TERMINATING);
        self.delete(&OBJECTS);
        self.put(&[NAMESPACE], TERMINATING);
    }

    fn compact(&self) {
        self.put(&["minions/node"], ACTIVE);
        self.delete(&["minions/node"]);
        let compaction = request::physical_compaction(self.member.revision());
        self.member.call(compaction).unwrap();
    }

    fn state(&self) -> BTreeMap<String, String> {
        let records = self.member.call(request::all_keys()).unwrap().kvs;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let pairs = records.iter().map(|kv| (text(&kv.key), text(&kv.value)));
        pairs.collect()
    }

    fn command(&self, options: &str) -> Command {
        let line = format!("undelete --kubernetes-namespace shop {options}");
        etcdctl(self.member.ports, &line)
    }

    /// Runs a command that must succeed, and returns its warnings.
    fn undelete(&self, options: &str) -> String {
        let result = self.command(options).output().unwrap();
        assert!(result.status.success(), "{result:?}");
        String::from_utf8(result.stderr).unwrap()
    }

    /// Runs a command that must fail for this reason without writing anything, and returns its error.
    fn expect_error(&self, options: &str, reason: &str) -> String {
        let revision = self.member.revision();
        let result = self.command(options).output().unwrap();
        let error = String::from_utf8(result.stderr).unwrap();
        assert!(
            !result.status.success() && error.contains(reason),
            "{error}"
        );
        assert_eq!(self.member.revision(), revision);
        error
    }
}

/// The commands that a message suggests.
fn suggested_commands(message: &str) -> Vec<&str> {
    let lines = message.lines();
    lines.filter_map(|line| line.strip_prefix("  ")).collect()
}

fn run_in_shell(command: &str, dir: &Path, variables: &[(&str, &str)]) -> Output {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).current_dir(dir);
    shell.envs(variables.iter().copied()).output().unwrap()
}

#[test]
fn exactly_the_objects_of_the_namespace_are_restored_from_either_source() {
    let kubernetes = Kubernetes::new("/k8s", &[]);
    let dir = tempfile::tempdir().unwrap();
    let member = &kubernetes.member;
    let file = dir.path().join("now.db");
    let others = ["namespaces/shop2", "pods/shop2/web", "minions/shop"];
    kubernetes.put(&["secrets/shop/old"], ACTIVE);
    kubernetes.delete(&["secrets/shop/old"]);
    let expected = kubernetes.state();
    kubernetes.put(&others, ACTIVE);
    member.call(request::grant_lease(1, 900)).unwrap();
    let event = request::leased_put("/k8s/events/shop/web.17a3", ACTIVE, 1);
    member.call(event).unwrap();
    kubernetes.empty_namespace();
    kubernetes.delete(&[NAMESPACE]);
    kubernetes.delete(&others);
    member.etcdctl("lease revoke 1");
    member.etcdctl(&format!("snapshot save {}", file.display()));

    kubernetes.expect_error("--yes", "--kubernetes-prefix matches");
    kubernetes.undelete("--kubernetes-prefix /k8s");
    for source in ["", &format!("--from {}", file.display())] {
        assert!(kubernetes.state().is_empty());
        let warnings = kubernetes.undelete(&format!("--kubernetes-prefix /k8s --yes {source}"));
        assert!(warnings.contains("no leader lease"), "{warnings}");
        assert_eq!(kubernetes.state(), expected);
        member.call(request::delete("\0", "\0")).unwrap();
        kubernetes.compact();
    }
}

#[test]
fn a_namespace_stuck_terminating_is_restored_and_a_partial_restore_can_be_repeated() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    kubernetes.put(&["configmaps/shop/held"], ACTIVE);
    let expected = kubernetes.state();
    kubernetes.empty_namespace();
    kubernetes.put(&["configmaps/shop/held"], TERMINATING);
    let current_revision_args = format!("--yes --rev {}", kubernetes.member.revision());
    kubernetes.expect_error(&current_revision_args, "already being deleted at revision");
    kubernetes.undelete("--yes");
    assert_eq!(kubernetes.state(), expected);

    kubernetes.delete(&OBJECTS[1..]);
    kubernetes.undelete("--yes");
    assert_eq!(kubernetes.state(), expected);
}

#[test]
fn undelete_keeps_new_objects_of_a_recreated_namespace_and_lists_older_deletions() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    kubernetes.expect_error("--yes", "exists, and was not deleted");
    let first_revision = kubernetes.member.revision();
    kubernetes.empty_namespace();
    kubernetes.delete(&[NAMESPACE]);
    kubernetes.put(&[NAMESPACE, OBJECTS[0]], UPDATED);
    assert!(kubernetes.undelete("--yes").contains("new UID"));
    let values: Vec<_> = kubernetes.state().into_values().collect();
    assert_eq!(values, [ACTIVE, UPDATED, UPDATED, ACTIVE]);

    kubernetes.empty_namespace();
    let notes = kubernetes.undelete("");
    let suffix = format!("--kubernetes-namespace shop --rev {first_revision}");
    assert_matches!(suggested_commands(&notes)[..], [only] if only.ends_with(&suffix));
}

#[test]
fn encrypted_objects_require_the_rev_and_overwrite_flags() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    let encrypted = [NAMESPACE, "secrets/shop/held"];
    kubernetes.put(&encrypted, "k8s:enc:aescbc:v1:key:active");
    let expected = kubernetes.state();
    let revision = kubernetes.member.revision();
    kubernetes.put(&encrypted, "k8s:enc:aescbc:v1:key:marked");
    kubernetes.delete(&OBJECTS);
    let error = kubernetes.expect_error("--yes", "pass --rev");
    let command = suggested_commands(&error).pop().unwrap();
    assert!(command.ends_with(&format!("--rev {revision}")), "{error}");
    let listing = run_in_shell(command, Path::new("/"), &[]).stdout;
    let line = "unreadable  \"/registry/secrets/shop/held\"";
    assert!(String::from_utf8(listing).unwrap().contains(line));
    kubernetes.expect_error(&format!("--rev {revision} --yes"), "Add --overwrite");
    kubernetes.undelete(&format!("--rev {revision} --yes --overwrite"));
    assert_eq!(kubernetes.state(), expected);
}

#[test]
fn the_commands_printed_after_a_compaction_export_the_right_file() {
    for is_stuck in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("bucket")).unwrap();
        let url = format!("file://{}/bucket", dir.path().display());
        let flags = [
            "--unsafe-upkeep-speed=500",
            "--backup-recipient=none",
            "--backup-url",
            &url,
        ];
        let kubernetes = Kubernetes::new("/registry", &flags);
        let covered_timestamp = || {
            kubernetes
                .member
                .metric("node_bin_backup_covered_timestamp_seconds")
        };
        eventually("the backup has a base", || covered_timestamp() > Some(0.0));
        let expected = kubernetes.state();
        kubernetes.empty_namespace();
        if !is_stuck {
            kubernetes.delete(&[NAMESPACE]);
        }
        let target_revision = kubernetes.member.revision();
        kubernetes.compact();
        let error_with_revision = kubernetes.expect_error("--rev 5", "--revision 5");
        let error = kubernetes.expect_error("--yes", "backup export");
        let mentions_revision =
            error.contains(&format!("the line with revision {target_revision}."));
        assert_eq!(mentions_revision, is_stuck, "{error}");
        let [log, export, undelete] = suggested_commands(&error)[..] else {
            panic!("{error}");
        };
        let line = eventually("the backup has the deletion", || {
            let listing = run_in_shell(log, dir.path(), &[("URL", &url)]).stdout;
            let listing = String::from_utf8(listing).unwrap();
            let has_target_revision =
                |line: &&str| line.contains(&format!(" revision {target_revision} "));
            listing.lines().find(has_target_revision).map(str::to_owned)
        });
        let fields: Vec<_> = line.split_whitespace().collect();
        let variables = [("URL", &*url), ("HISTORY", fields[2]), ("INDEX", fields[4])];
        let restore = format!("{undelete} --yes");
        let suggested = suggested_commands(&error_with_revision).into_iter();
        for command in suggested.chain([export, restore.as_str()]) {
            let result = run_in_shell(command, dir.path(), &variables);
            assert!(result.status.success(), "{command}: {result:?}");
        }
        assert_eq!(kubernetes.state(), expected);
    }
}

#[test]
fn a_renewed_leader_lease_stops_the_restore_unless_it_is_forced() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    let renew = |seconds: u32| {
        let lease = format!(r#"{{"spec":{{"leaseDurationSeconds":{seconds}}}}}"#);
        kubernetes.put(&[LEASE], &lease);
    };
    renew(300);
    let expected = kubernetes.state();
    kubernetes.empty_namespace();
    let emptied_state = kubernetes.state();
    for (options, is_forced) in [("--yes", false), ("--yes --force", true)] {
        let mut command = kubernetes.command(options);
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        eventually("the command exits", || {
            renew(300);
            child.try_wait().unwrap().is_some()
        });
        let result = child.wait_with_output().unwrap();
        let error = String::from_utf8_lossy(&result.stderr);
        assert!(error.contains("is being renewed"), "{error}");
        assert_eq!(result.status.success(), is_forced);
        let expected_state = if is_forced { &expected } else { &emptied_state };
        assert_eq!(&kubernetes.state(), expected_state);
    }

    renew(0);
    let expected = kubernetes.state();
    kubernetes.empty_namespace();
    assert!(kubernetes.undelete("--yes").contains("Checking for 5 s"));
    assert_eq!(kubernetes.state(), expected);
}

#[test]
fn undelete_by_prefix_warns_and_writes_each_kubernetes_object_in_its_own_revision() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    let member = &kubernetes.member;
    for key in ["a", "b", "/registry/pods/shop/late", "c"] {
        member.put(key, "").unwrap();
    }
    let revision = member.revision();
    member.call(request::delete("\0", "\0")).unwrap();
    let line = format!("undelete --prefix= --rev {revision} --yes");
    let result = etcdctl(member.ports, &line).output().unwrap();
    assert!(result.status.success(), "{result:?}");
    assert!(String::from_utf8_lossy(&result.stderr).contains("kube-controller-manager"));
    let records = member.call(request::all_keys()).unwrap().kvs;
    assert_eq!(records.len(), 8);
    for object in records.iter().filter(|kv| kv.key.starts_with(b"/")) {
        let revisions = records.iter().map(|kv| kv.mod_revision);
        assert_eq!(
            revisions
                .filter(|mod_revision| *mod_revision == object.mod_revision)
                .count(),
            1
        );
    }
}

#[test]
fn invalid_selections_are_rejected() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    kubernetes.expect_error("--prefix /registry/", "cannot be combined");
    kubernetes.expect_error("--rev 1", "did not exist at revision 1");
    let mut command = etcdctl(
        kubernetes.member.ports,
        "undelete --kubernetes-namespace ns/shop",
    );
    assert_eq!(command.output().unwrap().status.code(), Some(128));
}

#[test]
fn restoring_a_recreated_namespace_from_a_snapshot_requires_the_rev_flag() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("now.db").display().to_string();
    let expected = kubernetes.state();
    kubernetes.empty_namespace();
    kubernetes.delete(&[NAMESPACE]);
    kubernetes.put(&[NAMESPACE], ACTIVE);
    kubernetes.member.etcdctl(&format!("snapshot save {file}"));
    let error = kubernetes.expect_error(&format!("--from {file} --yes"), "created again");
    let [before_deletion, _] = suggested_commands(&error)[..] else {
        panic!("{error}");
    };
    run_in_shell(&format!("{before_deletion} --yes"), dir.path(), &[]);
    assert_eq!(kubernetes.state(), expected);
}

#[test]
fn an_encrypted_namespace_with_compacted_history_points_to_backup_export() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    kubernetes.put(&[NAMESPACE], "k8s:enc:aescbc:v1:key:marked");
    let marked_revision = kubernetes.member.revision();
    kubernetes.compact();
    kubernetes.put(&[NAMESPACE], "k8s:enc:aescbc:v1:key:status");
    kubernetes.delete(&[NAMESPACE]);
    let error = kubernetes.expect_error("--yes", "backup export");
    assert!(error.contains(&format!("the line with revision {marked_revision}.")));
}

#[test]
fn a_restore_that_finds_nothing_missing_points_to_the_backup() {
    let kubernetes = Kubernetes::new("/registry", &[]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("now.db").display().to_string();
    kubernetes.empty_namespace();
    assert!(
        !kubernetes
            .undelete("--yes")
            .contains("nothing was restored")
    );
    assert!(
        kubernetes
            .undelete("--yes")
            .contains("nothing was restored")
    );

    kubernetes.empty_namespace();
    kubernetes.delete(&[NAMESPACE]);
    kubernetes.put(&[NAMESPACE], ACTIVE);
    kubernetes.compact();
    kubernetes.member.etcdctl(&format!("snapshot save {file}"));
    let error = kubernetes.expect_error(&format!("--from {file} --yes"), "nothing was restored");
    for part in ["recreated", "backup log", "backup export"] {
        assert!(error.contains(part), "{error}");
    }
}
