//! Keys, transactions, compaction and watches.

use anyhow::Result;

use crate::etcdctl::{Etcdctl, parse_revision};

/// Puts, gets, deletions and transactions. The cluster must be new, so that the first put has revision 2.
pub fn check_keys(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect_all(&[
        ("put fruit/apple red", "OK\n"),
        ("put fruit/banana green", "OK\n"),
        (
            "put --prev-kv fruit/banana yellow",
            "OK\nfruit/banana\ngreen\n",
        ),
        ("put fruit/cherry red", "OK\n"),
        ("put --ignore-value fruit/cherry", "OK\n"),
        ("put vegetable/leek green", "OK\n"),
        ("get fruit/apple", "fruit/apple\nred\n"),
        ("get fruit/missing", ""),
        ("get fruit/banana --rev=3", "fruit/banana\ngreen\n"),
        ("get fruit/a fruit/c --print-value-only", "red\nyellow\n"),
        (
            "get --prefix fruit/ --keys-only",
            "fruit/apple\n\nfruit/banana\n\nfruit/cherry\n\n",
        ),
        ("get --from-key fruit/c --print-value-only", "red\ngreen\n"),
        (
            "get --prefix fruit/ --sort-by=VALUE --order=DESCEND --limit=1",
            "fruit/banana\nyellow\n",
        ),
        (
            "get --hex fruit/apple",
            "\\x66\\x72\\x75\\x69\\x74\\x2f\\x61\\x70\\x70\\x6c\\x65\n\\x72\\x65\\x64\n",
        ),
    ])?;
    ctl.run("get --prefix fruit/ -w json")?;
    ctl.run("get --prefix fruit/ --limit=2 -w fields")?;
    ctl.expect_error(
        "get fruit/apple --rev=99",
        "required revision is a future revision",
    )?;
    ctl.expect_error("put --ignore-value nothing", "key not found")?;
    ctl.expect_with_input(
        "txn",
        "value(\"fruit/apple\") = \"red\"\nversion(\"fruit/cherry\") = \"2\"\n\n\
         put fruit/apple green\nget fruit/apple\ndel fruit/cherry\n\nget fruit/cherry\n\n",
        "SUCCESS\n\nOK\n\nfruit/apple\ngreen\n\n1\n",
    )?;
    ctl.expect_with_input(
        "txn",
        "mod(\"fruit/apple\") < \"8\"\n\nput never put\n\nget --prefix fruit/\n\n",
        "FAILURE\n\nfruit/apple\ngreen\nfruit/banana\nyellow\n",
    )?;
    ctl.expect_all(&[
        ("put fruit/date brown", "OK\n"),
        ("del --prev-kv fruit/apple", "1\nfruit/apple\ngreen\n"),
        ("del fruit/apple", "0\n"),
        ("del --prefix fruit/", "2\n"),
        ("del --from-key v", "1\n"),
        (
            "get --prefix fruit/ --rev=9 --keys-only",
            "fruit/apple\n\nfruit/banana\n\nfruit/date\n\n",
        ),
    ])
}

/// Watches, and the history after a compaction.
pub fn check_watches(ctl: &mut Etcdctl) -> Result<()> {
    let put = "put watched/a 1 -w json";
    let output = ctl.run(put)?;
    let start_revision = parse_revision(&output)?;
    ctl.expect("put watched/a 2", "OK\n")?;
    let mut history = ctl.start(&format!("watch --rev={start_revision} watched/a"))?;
    history.expect("PUT\nwatched/a\n1\nPUT\nwatched/a\n2\n")?;
    let mut prefix = ctl.start(&format!(
        "watch --prefix --prev-kv --rev={start_revision} watched/"
    ))?;
    prefix.expect("PUT\nwatched/a\n1\nPUT\nwatched/a\n1\nwatched/a\n2\n")?;
    let mut command = ctl.start(&format!(
        "watch --rev={} watched/a -- echo seen",
        start_revision + 1
    ))?;
    command.expect("PUT\nwatched/a\n2\nseen\n")?;
    let mut interactive = ctl.start("watch --interactive")?;
    interactive.write_line(&format!("watch --rev {start_revision} watched/a"))?;
    interactive.expect("PUT\nwatched/a\n1\nPUT\nwatched/a\n2\n")?;
    ctl.expect("del watched/a", "1\n")?;
    history.expect("DELETE\nwatched/a\n\n")?;
    prefix.expect("DELETE\nwatched/a\n2\nwatched/a\n\n")?;
    interactive.expect("DELETE\nwatched/a\n\n")?;
    interactive.write_line("progress")?;
    interactive.expect(&format!("progress notify: {}", start_revision + 2))?;

    let compact_revision = start_revision + 2;
    let compacted_error = "required revision has been compacted";
    ctl.expect(
        &format!("compaction --physical {compact_revision}"),
        &format!("compacted revision {compact_revision}\n"),
    )?;
    ctl.expect_error(&format!("compaction {compact_revision}"), compacted_error)?;
    ctl.expect_error(
        &format!("get watched/a --rev={start_revision}"),
        compacted_error,
    )?;
    ctl.expect_error(
        &format!("watch --rev={start_revision} watched/a"),
        compacted_error,
    )?;
    ctl.expect_error("compaction 9999", "required revision is a future revision")
}

/// Mirrors one prefix to another.
pub fn check_mirror(ctl: &mut Etcdctl) -> Result<()> {
    ctl.expect("put original/old 1", "OK\n")?;
    let destination = ctl.endpoints[0].clone();
    let mirror = ctl.start(&format!(
        "make-mirror --prefix=original/ --dest-prefix=copy/ {destination}"
    ))?;
    let get_copies = "get --prefix copy/";
    ctl.retry_until(get_copies, |output| output == "copy/old\n1\n")?;
    ctl.expect("put original/new 2", "OK\n")?;
    ctl.retry_until(get_copies, |output| output == "copy/new\n2\ncopy/old\n1\n")?;
    ctl.expect("del original/old", "1\n")?;
    ctl.retry_until(get_copies, |output| output == "copy/new\n2\n")?;
    drop(mirror);
    Ok(())
}
