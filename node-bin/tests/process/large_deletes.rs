//! A delete whose watch events do not fit in the member's memory.

use std::{fs, process::Command};

use testkit::request;

use crate::{
    member::{MemberProcess, Ports, command},
    tool::etcdctl,
};

#[test]
#[ignore = "needs namespaces"]
fn the_tools_tell_a_delete_that_is_too_large_to_watch_from_a_compaction() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let meminfo = data.path().join("meminfo");
    fs::write(&meminfo, "MemTotal: 49152 kB\n").unwrap();
    let server = command("m", &data.path().join("m"), ports);
    let script = "mount --bind \"$0\" /proc/meminfo && exec \"$@\"";
    let mut small = Command::new("unshare");
    small.args(["--mount", "--map-root-user", "sh", "-c", script]);
    small.arg(meminfo).arg(server.get_program());
    small.args(server.get_args());
    let mut member = MemberProcess::serving(small, ports);

    let padding = "k".repeat(100_000);
    for number in 0..200 {
        member.put(&format!("/big/{number}/{padding}"), "").unwrap();
    }
    member.call(request::delete("/big/", "/big0")).unwrap();
    assert_eq!(member.revision(), 202);

    let search = etcdctl(ports, "undelete --prefix /big/").output().unwrap();
    let error = String::from_utf8_lossy(&search.stderr);
    let is_explained = !search.status.success() && error.contains("--rev 201");
    assert!(is_explained, "{error}");
    member.until("canceled watchers because the events of one revision do not fit in memory");

    let narrower = member.etcdctl("undelete --prefix /big/7/");
    assert!(narrower.contains("--rev 201 --yes"), "{narrower}");

    let writers = member.etcdctl("doctor --writers");
    assert!(writers.contains("contain 200 changes"), "{writers}");
    assert!(writers.contains("Revision 202 is not counted"), "{writers}");
}
