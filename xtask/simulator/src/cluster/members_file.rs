//! Each machine's copy of the members file, and clones that have a file of their own.

use std::{path::Path, sync::Arc};

use raft_node::disk::Disk;

use super::{Cluster, Machine, flags};
use crate::{
    disk::{Disks, Drive},
    history::MembersFileEvent,
    member::Member,
    network::{second_url, url},
    plan::{Listing, MAX_MEMBERS, ROOT_PASSWORD_FILE, Volume, machines_in},
    scheduler::Clock,
    system,
};

impl Cluster {
    /// Gives a machine a version of the file, unless it already has a later one.
    pub fn deliver_members_file(&self, machine_id: usize, version: usize, listing: Listing) {
        let mut state = self.state.lock();
        let is_older =
            |machine: &&mut Machine| machine.members_file.is_none_or(|(old, _)| old < version);
        if let Some(machine) = state.machines.get_mut(&machine_id).filter(is_older) {
            machine.members_file = Some((version, listing));
            machine.mount_files();
            let event = (
                system::now(),
                machine_id,
                MembersFileEvent::File(version, listing),
            );
            self.journal.lock().history.members_file_events.push(event);
            (self.journal).record_event(format!("n{machine_id} has version {version} of the file"));
        }
    }

    /// Sets whether a machine's next process is a single-member cluster that ignores the members file.
    pub fn set_ignores_members_file(&self, machine_id: usize, ignores_members_file: bool) {
        if let Some(machine) = self.state.lock().machines.get_mut(&machine_id) {
            machine.ignores_members_file = ignores_members_file;
        }
    }

    /// Starts a process on each copy of a machine's volume. Returns the processes with their IDs, which no machine
    /// uses.
    pub fn start_clones(&self, volumes: Vec<(usize, Disks)>) -> Vec<(usize, Member)> {
        // Skips the address that `Listing::Strangers` names.
        let clone_id = |original_id: usize| MAX_MEMBERS + 1 + original_id;
        // A copy in another Kubernetes namespace keeps its names.
        let prefix = if rand::random() { "n" } else { "staging" };
        let entry =
            |volume: &(usize, Disks)| format!("{prefix}{}={}\n", volume.0, url(clone_id(volume.0)));
        let list: String = volumes.iter().map(entry).collect();
        let start = |(original_id, disks): (usize, Disks)| {
            let name = format!("{prefix}{original_id}");
            let machine_id = clone_id(original_id);
            write_file(&disks, flags::MEMBERS_FILE, &list);
            let mut flags = flags::with_members_file(&self.settings, &name, machine_id);
            flags.push("--initial-cluster-state=existing".into());
            let clock = Clock::default();
            let drive = Arc::new(Drive::new(disks));
            // A clone may exit, and is not restarted.
            let (clone, _) = Member::start(machine_id, flags, clock, drive, self.network.clone());
            let mut journal = self.journal.lock();
            journal.members.insert(clone.process, machine_id);
            journal.outsiders.insert(clone.process);
            (machine_id, clone)
        };
        volumes.into_iter().map(start).collect()
    }
}

fn write_file(disks: &Disks, path: &str, text: &str) {
    let result = disks[Volume::Data as usize].set_content(Path::new(path), text.as_bytes());
    result.expect("the root directory exists");
}

impl Machine {
    /// Writes the configuration files. Like a mounted ConfigMap, they survive the loss of the data.
    pub(super) fn mount_files(&self) {
        let Some((_, listing)) = self.members_file else {
            return;
        };
        let entries = |machine_set, url: fn(usize) -> String| -> String {
            let entry = |machine_id| format!("n{machine_id}={}\n", url(machine_id));
            machines_in(machine_set).map(entry).collect()
        };
        let disk = &self.disks[Volume::Data as usize];
        let write = |path: &str, text: &str| write_file(&self.disks, path, text);
        write(ROOT_PASSWORD_FILE, "root\n");
        match listing {
            Listing::Members(machine_set) => write(flags::MEMBERS_FILE, &entries(machine_set, url)),
            // The file may be missing already.
            Listing::Missing => drop(disk.remove(Path::new(flags::MEMBERS_FILE))),
            Listing::Empty => write(flags::MEMBERS_FILE, ""),
            Listing::Truncated(machine_set) => {
                write(flags::MEMBERS_FILE, &(entries(machine_set, url) + "n9=htt"))
            }
            Listing::Strangers => {
                write(flags::MEMBERS_FILE, &format!("other={}", url(MAX_MEMBERS)))
            }
            Listing::OtherUrls(machine_set) => {
                write(flags::MEMBERS_FILE, &entries(machine_set, second_url))
            }
        }
    }
}
