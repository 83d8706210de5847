//! Starts the process on a machine, and restarts it when it exits.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use super::{Cluster, Loss, Machine, exits, flags};
use crate::{
    channel::Receiver,
    disk::Drive,
    history::{Harm, ListEvent, Sign},
    member::{Exit, Member, Setup},
    plan::Fault,
    scheduler::Clock,
    system,
};

/// Pause before a member that has ended by itself is started again.
const RESTART_PAUSE: Duration = Duration::from_millis(500);

impl Cluster {
    /// Moves a machine from another cluster's network to this one, and starts it once. It is not one of this cluster's
    /// machines, so no fault affects it.
    pub fn start_outsider(&self, other: &Cluster, number: usize) -> Member {
        other.kill(number);
        let machine = other.state.lock().machines.remove(&number);
        let machine = machine.expect("the other cluster has this machine");
        let (member, _) = self.launch(number, &machine, Clock::default());
        let mut pages = self.journal.open();
        pages.members.insert(member.process, number);
        pages.outsiders.insert(member.process);
        member
    }

    fn launch(&self, number: usize, machine: &Machine, clock: Clock) -> (Member, Receiver<Exit>) {
        // Ends the connections from before a power loss.
        self.network.leave(number);
        machine.mount_files();
        let drive = Drive::new(machine.disks.clone()).with_bucket(machine.bucket.clone());
        let drive = Arc::new(drive);
        let network = self.network.clone();
        if self.settings.replica {
            let initial = machine.initial.clone();
            let settings = self.settings.clone();
            Member::start_replica(
                Setup {
                    number,
                    initial,
                    is_survivor: machine.is_survivor,
                    settings,
                    network,
                },
                (clock, drive),
            )
        } else {
            let flags = flags::of_server(&self.settings, number, machine);
            Member::start(number, flags, (clock, drive), network)
        }
    }

    pub(super) fn start_member(
        self: &Arc<Self>,
        number: usize,
        machine: &mut Machine,
        clock: Clock,
    ) {
        let (member, exits) = self.launch(number, machine, clock);
        let mut pages = self.journal.open();
        pages.members.insert(member.process, number);
        let may_bootstrap =
            machine.loss != Loss::None && machine.initial.len() == 1 && !self.settings.heals;
        if may_bootstrap || (machine.is_stranger && self.settings.members_file) {
            pages.outsiders.insert(member.process);
        }
        pages.history.starts.push((system::now(), number));
        drop(pages);
        let member = machine.member.insert(Arc::new(member));
        machine.was_slow = false;
        tokio::spawn(self.clone().supervise(number, member.clone(), exits));
    }

    /// Waits until a member ends by itself, judges its reason, and starts it again.
    async fn supervise(
        self: Arc<Self>,
        number: usize,
        member: Arc<Member>,
        mut exits: Receiver<Exit>,
    ) {
        let Some(Some(exit)) = member.gone.run_until_cancelled(exits.receive()).await else {
            return;
        };
        if member.gone.is_cancelled() {
            return;
        }
        let text = format!("n{number} {exit}");
        if self.settings.mistakes && !matches!(exit, Exit::Stopped) {
            let sign = match exit {
                Exit::Removed => Sign::EndsAsRemoved,
                _ => Sign::Fails,
            };
            self.journal.open().sign(number, sign);
        } else if exits::found_no_copy(&exit) {
            let event = (system::now(), number, ListEvent::FindsNoCopy);
            self.journal.open().history.list_events.push(event);
        }
        let judge = |machine: &mut Machine| match self.settings.mistakes {
            true => None,
            false => machine.judge(&exit, &member.drive),
        };
        let broken = self.state.lock().machines.get_mut(&number).and_then(judge);
        match broken {
            None => self.journal.tell(text),
            Some(rule) => self.journal.trouble(rule, text),
        }
        let down = Harm::new(Fault::Kill, vec![number]);
        self.suffer(&down, sleep(RESTART_PAUSE)).await;
    }
}
