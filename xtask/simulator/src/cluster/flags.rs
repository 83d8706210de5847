//! The command-line flags used on a machine.

use node_config::cluster::InitialCluster;

use super::Machine;
use crate::{
    disk::{BUCKET_MOUNT, LOG_MOUNT},
    member,
    network::url,
    plan::Settings,
};

pub(super) const MEMBERS_FILE: &str = "/members";
/// Flags that keep runs small and fast.
const BASE_FLAGS: [&str; 4] = [
    // The console reads the process's statistics from the real operating system.
    "--enable-console=false",
    "--unsafe-wal-segment-bytes=65536",
    "--bcrypt-cost=4",
    "--watch-progress-notify-interval=500ms",
];
/// Flags for a member that self-heals as often as it is corrupted.
const SELF_HEAL_FLAGS: [&str; 2] = ["--self-heal", "--unsafe-self-heal-interval=0"];
/// Flags for a member that sends a continuous backup. It writes a segment every 250 ms, and a base every 30 s.
const BACKUP_FLAGS: [&str; 2] = ["--backup-recipient=none", "--unsafe-upkeep-speed=20"];

pub(super) fn server_flags(
    settings: &Settings,
    machine_id: usize,
    machine: &Machine,
) -> Vec<String> {
    if machine.ignores_members_file && machine.is_foreign {
        return [
            member::flags("stray", machine_id),
            BASE_FLAGS.map(String::from).into(),
        ]
        .concat();
    }
    if settings.members_file {
        return with_members_file(settings, &format!("n{machine_id}"), machine_id);
    }
    // Some foreign servers even have the same name as the member, as if they came from a shared template.
    let name = if machine.is_foreign && machine_id % 2 == 1 {
        "tests".into()
    } else {
        format!("n{machine_id}")
    };
    let mut flags = member::flags(&name, machine_id);
    if machine.is_foreign {
        flags.push(format!("--initial-cluster={name}={}", url(machine_id)));
        flags.push("--initial-cluster-token=stranger".into());
    } else {
        let entries = (machine.initial_members.iter())
            .map(|(machine_id, url)| format!("n{machine_id}={url}"));
        flags.push(format!(
            "--initial-cluster={}",
            Vec::from_iter(entries).join(",")
        ));
        if machine_id >= settings.members {
            flags.push("--initial-cluster-state=existing".into());
            // The members listed in its flags may all be replaced later.
            if settings.heals && !settings.mistakes {
                flags.push(format!("--self-heal-cluster-id={}", cluster_id(settings)));
            }
        }
    }
    with_common_flags(settings, flags)
}

pub(super) fn with_members_file(settings: &Settings, name: &str, machine_id: usize) -> Vec<String> {
    let mut flags = member::flags(name, machine_id);
    flags.push(format!("--members-file={MEMBERS_FILE}"));
    with_common_flags(settings, flags)
}

pub fn with_common_flags(settings: &Settings, mut flags: Vec<String>) -> Vec<String> {
    flags.extend(wal_dir_flag(settings));
    if settings.backup {
        flags.push(format!("--backup-url=file://{BUCKET_MOUNT}"));
        flags.extend(BACKUP_FLAGS.map(String::from));
    }
    if settings.heals && !settings.members_file {
        flags.extend(SELF_HEAL_FLAGS.map(String::from));
    }
    [
        flags,
        BASE_FLAGS.map(String::from).into(),
        settings.flags.clone(),
    ]
    .concat()
}

pub fn restore_flags(settings: &Settings, machine_id: usize, machine_ids: &[usize]) -> String {
    let cluster = initial_cluster(machine_ids);
    let url = url(machine_id);
    let flags = format!(
        "--name=n{machine_id} --initial-cluster={cluster} --initial-advertise-peer-urls={url}"
    );
    Vec::from_iter([flags].into_iter().chain(wal_dir_flag(settings))).join(" ")
}

pub fn wal_dir_flag(settings: &Settings) -> Option<String> {
    (settings.log_disk).then(|| format!("--wal-dir={LOG_MOUNT}/wal"))
}

pub fn initial_cluster(machine_ids: &[usize]) -> String {
    let members = machine_ids.iter().map(|id| format!("n{id}={}", url(*id)));
    Vec::from_iter(members).join(",")
}

fn cluster_id(settings: &Settings) -> String {
    let initial_members =
        InitialCluster::parse(&initial_cluster(&Vec::from_iter(0..settings.members)));
    let members =
        initial_members.and_then(|initial_members| initial_members.members("etcd-cluster"));
    InitialCluster::cluster_id(&members.unwrap_or_default()).to_string()
}
