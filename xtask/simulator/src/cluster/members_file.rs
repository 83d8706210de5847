//! Each machine's copy of the members file.

use std::path::Path;

use raft_node::disk::Disk;

use super::{Cluster, Machine};
use crate::{
    history::ListEvent,
    network::{second_url, url},
    plan::{Listing, MEMBERS_MAX, ROOT_PASSWORD_FILE, Volume, machines_in},
    system,
};

pub(super) const PATH: &str = "/members";

impl Cluster {
    /// Gives a machine a version of the file, unless it already has a later one.
    pub fn deliver(&self, number: usize, version: usize, listing: Listing) {
        let mut state = self.state.lock();
        let is_older = |machine: &&mut Machine| machine.file.is_none_or(|(old, _)| old < version);
        if let Some(machine) = state.machines.get_mut(&number).filter(is_older) {
            machine.file = Some((version, listing));
            machine.mount_files();
            let event = (system::now(), number, ListEvent::File(version, listing));
            self.journal.open().history.list_events.push(event);
            (self.journal).tell(format!("n{number} has version {version} of the file"));
        }
    }
}

impl Machine {
    /// Writes the configuration files. Like a mounted ConfigMap, they survive the loss of the data.
    pub(super) fn mount_files(&self) {
        let Some((_, listing)) = self.file else {
            return;
        };
        let entries = |set, url: fn(usize) -> String| -> String {
            let entry = |number| format!("n{number}={}\n", url(number));
            machines_in(set).map(entry).collect()
        };
        let disk = &self.disks[Volume::Data as usize];
        let write = |path: &str, text: &str| {
            let written = disk.set_content(Path::new(path), text.as_bytes());
            written.expect("the root directory exists");
        };
        write(ROOT_PASSWORD_FILE, "root\n");
        match listing {
            Listing::Members(set) => write(PATH, &entries(set, url)),
            // The file may be missing already.
            Listing::Missing => drop(disk.remove(Path::new(PATH))),
            Listing::Empty => write(PATH, ""),
            Listing::Truncated(set) => write(PATH, &(entries(set, url) + "n9=htt")),
            Listing::Strangers => write(PATH, &format!("other={}", url(MEMBERS_MAX))),
            Listing::OtherUrls(set) => write(PATH, &entries(set, second_url)),
        }
    }
}
