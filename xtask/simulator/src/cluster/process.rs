//! Starts the process on a machine, and restarts it when it exits.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{Cluster, DataLoss, Machine, exits, flags};
use crate::{
    channel::Receiver,
    disk::Drive,
    history::{InjectedFault, MembersFileEvent, Observation},
    member::{Exit, Member, Setup},
    plan::Fault,
    scheduler::Clock,
    system,
};

/// Delay before restarting a member that has exited on its own.
const RESTART_DELAY: Duration = Duration::from_millis(500);

impl Cluster {
    /// Moves a machine from another cluster's network to this one, and starts it once. It is not one of this cluster's
    /// machines, so no fault affects it.
    pub fn start_foreign_member(&self, other: &Cluster, machine_id: usize) -> Member {
        other.kill(machine_id);
        let machine = other.state.lock().machines.remove(&machine_id);
        let machine = machine.expect("the other cluster has this machine");
        let (member, _) = self.launch(machine_id, &machine, Clock::default());
        let mut journal = self.journal.lock();
        journal.members.insert(member.process, machine_id);
        journal.outsiders.insert(member.process);
        member
    }

    fn launch(
        &self,
        machine_id: usize,
        machine: &Machine,
        clock: Clock,
    ) -> (Member, Receiver<Exit>) {
        // Closes any connections left from before a power loss.
        self.network.leave(machine_id);
        machine.mount_files();
        let drive = Drive::new(machine.disks.clone()).with_bucket(machine.bucket.clone());
        let drive = Arc::new(drive);
        let network = self.network.clone();
        if self.settings.replica {
            let initial_members = machine.initial_members.clone();
            let settings = self.settings.clone();
            Member::start_replica(
                Setup {
                    machine_id,
                    initial_members,
                    is_survivor: machine.is_survivor,
                    settings,
                    network,
                },
                clock,
                drive,
            )
        } else {
            let flags = flags::server_flags(&self.settings, machine_id, machine);
            Member::start(machine_id, flags, clock, drive, network)
        }
    }

    pub(super) fn start_member(
        self: &Arc<Self>,
        machine_id: usize,
        machine: &mut Machine,
        clock: Clock,
    ) {
        let (member, exits) = self.launch(machine_id, machine, clock);
        let mut journal = self.journal.lock();
        journal.members.insert(member.process, machine_id);
        let may_bootstrap = machine.data_loss != DataLoss::None
            && machine.initial_members.len() == 1
            && !self.settings.heals;
        if may_bootstrap || (machine.is_foreign && self.settings.members_file) {
            journal.outsiders.insert(member.process);
        }
        journal.history.starts.push((system::now(), machine_id));
        drop(journal);
        let member = machine.member.insert(Arc::new(member));
        machine.was_slow = false;
        tokio::spawn(self.clone().supervise(machine_id, member.clone(), exits));
    }

    /// Waits until a member exits on its own, checks its reason, and restarts it.
    async fn supervise(
        self: Arc<Self>,
        machine_id: usize,
        member: Arc<Member>,
        mut exits: Receiver<Exit>,
    ) {
        let Some(Some(exit)) = member.exited.run_until_cancelled(exits.receive()).await else {
            return;
        };
        if member.exited.is_cancelled() {
            return;
        }
        let text = format!("n{machine_id} {exit}");
        if self.settings.mistakes && !matches!(exit, Exit::Stopped) {
            let observation = match exit {
                Exit::Removed => Observation::EndsAsRemoved,
                _ => Observation::Fails,
            };
            self.journal
                .lock()
                .record_observation(machine_id, observation);
        } else if exits::found_no_copy(&exit) {
            let event = (system::now(), machine_id, MembersFileEvent::FindsNoCopy);
            self.journal.lock().history.members_file_events.push(event);
        }
        let check_exit = |machine: &mut Machine| {
            if self.settings.mistakes {
                None
            } else {
                machine.check_exit(&exit, &member.drive)
            }
        };
        let violated_rule = self
            .state
            .lock()
            .machines
            .get_mut(&machine_id)
            .and_then(check_exit);
        match violated_rule {
            None => self.journal.record_event(text),
            Some(rule) => self.journal.record_violation(rule, text),
        }
        let downtime = InjectedFault::new(Fault::Kill, vec![machine_id]);
        self.inject_fault(&downtime, sleep(RESTART_DELAY)).await;
    }
}
