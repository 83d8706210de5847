//! A member that is killed again and again.

use std::fs;

use super::{Backup, count, wait_covered};
use crate::member::{MemberProcess, Ports, command};

#[test]
fn a_crash_loop_uploads_deltas_and_loses_no_covered_write() {
    let backup = Backup::in_folder();
    for at in 0..4 {
        let ports = Ports::free();
        let mut member = backup.sent_by(command("m", &backup.dir.path().join("data"), ports));
        // All starts must fall within what counts as ten minutes.
        member.arg("--unsafe-upkeep-speed=10");
        let member = MemberProcess::serving(member, ports);
        member.put(&format!("k{at}"), "v").unwrap();
        wait_covered(&member);
    }
    let is_delta = |history: &String| {
        let bases = fs::read_dir(backup.dir.path().join(format!("bucket/{history}/base")));
        let mut names = bases.unwrap().map(|base| base.unwrap().file_name());
        names.all(|name| name.to_string_lossy().ends_with(".delta"))
    };
    let deltas: Vec<_> = backup.histories().iter().map(is_delta).collect();
    assert_eq!(deltas, [false, false, true, true]);
    backup.run("backup verify", "").unwrap();
    backup.run("backup prune", "--keep 0 --yes").unwrap();
    assert_eq!(count(&backup.restored("--end")), 4);
}
