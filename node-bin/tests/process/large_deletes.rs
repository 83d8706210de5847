//! Tests a delete whose watch events do not fit in the member's memory.

use std::{fs, process::Command};

use testkit::request;

use crate::{
    member::{MemberProcess, Ports, command},
    tool::etcdctl,
};

#[test]
#[ignore = "needs namespaces"]
fn the_tools_distinguish_a_delete_too_large_to_watch_from_a_compaction() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let meminfo = temp_dir.path().join("meminfo");
    fs::write(&meminfo, "MemTotal: 49152 kB\n").unwrap();
    let server = command("m", &temp_dir.path().join("m"), ports);
    let script = "mount --bind \"$0\" /proc/meminfo && exec \"$@\"";
    let mut low_memory_command = Command::new("unshare");
    low_memory_command.args(["--mount", "--map-root-user", "sh", "-c", script]);
    low_memory_command.arg(meminfo).arg(server.get_program());
    low_memory_command.args(server.get_args());
    let mut member = MemberProcess::start(low_memory_command, ports);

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
    member
        .wait_for_log("canceled watchers because the events of one revision do not fit in memory");

    let narrow_search = member.etcdctl("undelete --prefix /big/7/");
    assert!(narrow_search.contains("--rev 201 --yes"), "{narrow_search}");

    let writers = member.etcdctl("doctor --writers");
    assert!(writers.contains("contain 200 changes"), "{writers}");
    assert!(writers.contains("Revision 202 is not counted"), "{writers}");
}
