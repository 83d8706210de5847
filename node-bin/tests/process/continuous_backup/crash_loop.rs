//! Tests the backup of a member that is killed repeatedly.

use super::{Backup, key_count, wait_until_backed_up};
use crate::member::{MemberProcess, Ports, command};

#[test]
fn after_a_crash_loop_the_last_history_alone_holds_every_backed_up_write() {
    let backup = Backup::in_temp_dir();
    for run in 0..4 {
        let ports = Ports::free();
        let mut member =
            backup.configure_member(command("m", &backup.dir.path().join("data"), ports));
        member.arg("--unsafe-upkeep-speed=10");
        let member = MemberProcess::start(member, ports);
        member.put(&format!("k{run}"), "v").unwrap();
        wait_until_backed_up(&member);
    }
    backup.run("backup verify", "").unwrap();
    backup.run("backup prune", "--keep 0 --yes").unwrap();
    assert_eq!(backup.histories().len(), 1);
    assert_eq!(key_count(&backup.restore_member("--end")), 4);
}
