//! A member that is killed again and again.

use std::fs;

use super::{Backup, count, wait_covered};
use crate::member::{MemberProcess, Ports, command};

#[test]
fn the_last_history_of_a_crash_loop_holds_every_covered_write_by_itself() {
    let backup = Backup::in_folder();
    let digests = backup.dir.path().join("data/member/backup.base");
    for at in 0..4 {
        let ports = Ports::free();
        let mut member = backup.sent_by(command("m", &backup.dir.path().join("data"), ports));
        member.arg("--unsafe-upkeep-speed=10");
        let member = MemberProcess::serving(member, ports);
        member.put(&format!("k{at}"), "v").unwrap();
        wait_covered(&member);
        assert!(!digests.exists());
        fs::write(&digests, "left by 0.1.2").unwrap();
    }
    backup.run("backup verify", "").unwrap();
    backup.run("backup prune", "--keep 0 --yes").unwrap();
    assert_eq!(backup.histories().len(), 1);
    assert_eq!(count(&backup.restored("--end")), 4);
}
