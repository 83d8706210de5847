//! Tests of the key grouping rule, and of the space report against sizes computed from the records.

use std::{cmp::Reverse, collections::BTreeMap, fs, sync::Mutex};

use kvstore::{
    ApplyError, Cancellation,
    grouping::{MAX_GROUP_BYTES, first_level, group, group_below},
    pb::{
        mvccpb::KeyValue,
        nodebinpb::{NamedSizes, Sizes},
    },
    usage,
};
use proptest::{collection::vec, option, prelude::*};
use prost::Message;

use crate::common::{TestStore, get};

#[test]
fn usage_groups_keys_by_kubernetes_resource_or_leading_key_segment() {
    // `<` ends the prefix of the report, and `|` ends the group.
    for case in [
        "</registry/pods/|default/web",
        "</registry/pods/|",
        "</registry/minions/|node-1.example.com",
        "</registry/services/specs/|default/web",
        "</registry/argoproj.io/workflows/|ci/build-7",
        "</registry/apiextensions.k8s.io/customresourcedefinitions/|a.b.io",
        "</kubernetes.io/pods/|default/web",
        "</registry/foo.s3/buckets/|x",
        "</app/v1/|users/1",
        "</app/k8s/|a",
        "</jobs/|f3a2-7/status",
        "</jobs/|17",
        "</jobs/|3f2a-77/status",
        "</nodes/|10.0.0.1/load",
        "<a/b/|c/d",
        "<session|42",
        "<user:|alice",
        "<größe|7",
        "</key|",
        "</|",
        "<|",
        "/registry/<argoproj.io/workflows/|ci/build-7",
        "/registry/pods/<default/|web",
        "/registry/pods</default/|web",
        "/registry/pods/default/<web-|7d9f",
        "/jobs/<3f2a-77/|status",
        "/jobs/17<|",
    ] {
        let key = case.replace(['<', '|'], "");
        let actual = group_below(key.as_bytes(), case.find('<').unwrap());
        assert_eq!(actual.len(), case.find('|').unwrap() - 1, "{case}");
    }
}

/// A store, and the sizes that its keys should have.
struct Fixture {
    test_store: TestStore,
    keys: BTreeMap<String, Sizes>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            test_store: TestStore::new(),
            keys: BTreeMap::new(),
        }
    }

    /// Puts a value of this length, or deletes the key.
    fn change(&mut self, key: &str, length: Option<usize>) {
        let (live, tombstone) = match length {
            Some(length) => {
                self.test_store.put(key, &"v".repeat(length));
                (get(&self.test_store, key).encoded_len(), 0)
            }
            None if self.test_store.delete(key, "") == 0 => return,
            None => {
                let key = key.to_owned().into();
                (
                    0,
                    KeyValue {
                        key,
                        ..KeyValue::default()
                    }
                    .encoded_len(),
                )
            }
        };
        let sizes = self.keys.entry(key.into()).or_default();
        *sizes = Sizes {
            live_bytes: live as u64,
            history_bytes: sizes.bytes() + tombstone as u64,
            keys: length.is_some().into(),
            versions: sizes.versions + 1,
        };
    }

    fn check(&self, prefix: &str, limit: usize) {
        let mut total = Sizes::default();
        let mut groups = BTreeMap::new();
        let mut keys = BTreeMap::new();
        for (key, sizes) in self.keys.iter().filter(|(key, _)| key.starts_with(prefix)) {
            total += *sizes;
            *groups
                .entry(group_below(key.as_bytes(), prefix.len()))
                .or_default() += *sizes;
            keys.insert(key.as_bytes(), *sizes);
        }
        let reader = self.test_store.store.reader();
        let report = usage::report_store(&reader, prefix.as_bytes(), limit).unwrap();
        assert_eq!(report.total, Some(total));
        assert_rows(&report.groups, groups, prefix.len(), limit);
        assert_largest(&report.keys, keys, 5);

        let file = tempfile::NamedTempFile::new().unwrap();
        let mut snapshot_bytes = Vec::new();
        reader
            .flushed_image()
            .unwrap()
            .write_to(&mut snapshot_bytes)
            .unwrap();
        fs::write(&file, &snapshot_bytes).unwrap();
        let mut file_report = usage::report_file(file.path(), prefix.as_bytes(), limit).unwrap();
        file_report.database_bytes = report.database_bytes;
        assert_eq!(file_report, report);
        assert!(fs::read(&file).unwrap() == snapshot_bytes);
    }
}

fn assert_rows(
    actual: &[NamedSizes],
    groups: BTreeMap<&[u8], Sizes>,
    prefix_len: usize,
    limit: usize,
) {
    let mut rows = BTreeMap::new();
    for (name, sizes) in &groups {
        let is_listed = actual.iter().any(|row| row.name == *name);
        let row = if is_listed {
            *name
        } else {
            first_level(name, prefix_len)
        };
        *rows.entry(row).or_default() += *sizes;
    }
    assert_eq!(actual.len(), limit.min(groups.len()));
    assert_largest(actual, rows, limit);
}

#[test]
fn usage_merges_small_prefixes_into_their_parent_and_can_rank_by_live_bytes() {
    let mut fixture = Fixture::new();
    for n in 0..200 {
        fixture.change(&format!("/nodes/h{n}.example.com/status"), Some(100));
        fixture.change("/app/v1/hot", Some(1000));
        fixture.change("/app/v2/warm", Some(1));
    }
    let reader = fixture.test_store.store.reader();
    let rows = usage::report_store(&reader, b"", 2).unwrap().groups;
    assert!(
        rows[0].name == "/app/v1/" && rows[1].name == "/nodes/",
        "{rows:?}"
    );
    let live = usage::report_store_by(&reader, b"", 1, |sizes| sizes.live_bytes).unwrap();
    assert_eq!(live.groups, rows[1..]);
}

fn assert_largest(actual: &[NamedSizes], mut all_sizes: BTreeMap<&[u8], Sizes>, limit: usize) {
    let mut largest: Vec<u64> = all_sizes.values().map(Sizes::bytes).collect();
    largest.sort_by_key(|bytes| Reverse(*bytes));
    assert_eq!(actual.len(), limit.min(all_sizes.len()));
    for (row, bytes) in actual.iter().zip(largest) {
        assert_eq!(row.sizes, all_sizes.remove(&row.name[..]));
        assert_eq!(row.sizes.unwrap().bytes(), bytes);
    }
}

proptest! {
    #[test]
    fn a_usage_prefix_has_bounded_length_and_ends_at_a_slash_if_the_key_has_one(key in vec(any::<u8>(), 1..300)) {
        let name = group(&key);
        prop_assert!((1..=MAX_GROUP_BYTES).contains(&name.len()));
        prop_assert_eq!(name[1..].ends_with(b"/"), key[1..key.len().min(MAX_GROUP_BYTES)].contains(&b'/'));
        // A request that lists the group's keys is attributed to the same group.
        prop_assert_eq!(group(name), name);
    }

    #[test]
    fn usage_of_a_store_and_its_snapshot_lists_exactly_the_largest_prefixes(
        keys in vec("(/|/|a|b|1|a\\.b/){1,6}", 30),
        changes in vec((0..30_usize, option::weighted(0.8, 0..300_usize)), 0..100),
        prefix in "[/a]{0,2}",
        limit in 0..20_usize,
    ) {
        let mut fixture = Fixture::new();
        // A store that has applied nothing has no snapshot.
        fixture.test_store.grant(1);
        for (key, length) in changes {
            fixture.change(&keys[key], length);
        }
        fixture.check(&prefix, limit);
    }
}

#[test]
fn usage_of_long_histories_and_keys_is_measured_without_blocking_writes() {
    let mut fixture = Fixture::new();
    for n in 0..10_000 {
        fixture.change("/hot/key", (n % 7 != 0).then_some(n % 50));
        fixture.change(&format!("/many/{}", n % 700), Some(1));
    }
    for n in 0..300 {
        fixture.change(&format!("/long/{}{n}", "x".repeat(1000)), Some(1));
    }
    fixture.check("", 10);
    fixture.check("/many/", 3);

    let reader = fixture.test_store.store.reader();
    let before = usage::report_store(&reader, b"/hot/", 10).unwrap();
    let revision = reader.revision();
    let test_store = Mutex::new(fixture.test_store);
    let writing_reader = reader.with_cancellation(Cancellation::new(move |_| {
        test_store.lock().unwrap().put("/hot/key", "new") > 0
    }));
    assert_eq!(
        usage::report_store(&writing_reader, b"/hot/", 10)
            .unwrap()
            .groups,
        before.groups
    );
    assert!(reader.revision() >= revision + 3);

    let canceled_reader = reader.with_cancellation(Cancellation::new(|_| false));
    assert_eq!(
        usage::report_store(&canceled_reader, b"", 10),
        Err(ApplyError::Interrupted)
    );
}
