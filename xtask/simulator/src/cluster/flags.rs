//! The command lines on a machine.

use node_bin::config::cluster::InitialCluster;

use super::Machine;
use crate::{
    disk::{BUCKET_MOUNT, LOG_MOUNT},
    member,
    network::url,
    plan::Settings,
};

pub(super) const MEMBERS_FILE: &str = "/members";
/// Flags that keep runs small and fast.
const FLAGS: [&str; 4] = [
    // It reads the real system's figures of the process.
    "--enable-console=false",
    "--unsafe-wal-segment-bytes=65536",
    "--bcrypt-cost=4",
    "--watch-progress-notify-interval=500ms",
];
/// Flags of a member that heals as often as it is damaged.
const HEALING: [&str; 2] = ["--self-heal", "--unsafe-self-heal-interval=0"];
/// Flags of a sender. It makes a segment in 250 ms, and a base in 30 s.
const BACKUP: [&str; 2] = ["--backup-recipient=none", "--unsafe-upkeep-speed=20"];

pub(super) fn of_server(settings: &Settings, number: usize, machine: &Machine) -> Vec<String> {
    if machine.is_stray && machine.is_stranger {
        return [
            member::flags("stray", number),
            FLAGS.map(String::from).into(),
        ]
        .concat();
    }
    if settings.members_file {
        return with_members_file(settings, &format!("n{number}"), number);
    }
    // Some strangers have even the name of the member, as from a common template.
    let name = match machine.is_stranger && number % 2 == 1 {
        true => "tests".into(),
        false => format!("n{number}"),
    };
    let mut flags = member::flags(&name, number);
    if machine.is_stranger {
        flags.push(format!("--initial-cluster={name}={}", url(number)));
        flags.push("--initial-cluster-token=stranger".into());
    } else {
        let initial = (machine.initial.iter()).map(|(number, url)| format!("n{number}={url}"));
        flags.push(format!(
            "--initial-cluster={}",
            Vec::from_iter(initial).join(",")
        ));
        if number >= settings.members {
            flags.push("--initial-cluster-state=existing".into());
            // The members of its flags may all be replaced later.
            if settings.heals && !settings.mistakes {
                flags.push(format!("--self-heal-cluster-id={}", cluster_id(settings)));
            }
        }
    }
    with_common(settings, flags)
}

pub(super) fn with_members_file(settings: &Settings, name: &str, number: usize) -> Vec<String> {
    let mut flags = member::flags(name, number);
    flags.push(format!("--members-file={MEMBERS_FILE}"));
    with_common(settings, flags)
}

fn with_common(settings: &Settings, mut flags: Vec<String>) -> Vec<String> {
    flags.extend(wal_dir(settings));
    if settings.backup {
        flags.push(format!("--backup-url=file://{BUCKET_MOUNT}"));
        flags.extend(BACKUP.map(String::from));
    }
    if settings.heals && !settings.members_file {
        flags.extend(HEALING.map(String::from));
    }
    [
        flags,
        FLAGS.map(String::from).into(),
        settings.flags.clone(),
    ]
    .concat()
}

pub(super) fn of_restore(settings: &Settings, number: usize, all: &[usize]) -> String {
    let all = list(all);
    let url = url(number);
    let flags =
        format!("--name=n{number} --initial-cluster={all} --initial-advertise-peer-urls={url}");
    Vec::from_iter([flags].into_iter().chain(wal_dir(settings))).join(" ")
}

fn wal_dir(settings: &Settings) -> Option<String> {
    (settings.log_disk).then(|| format!("--wal-dir={LOG_MOUNT}/wal"))
}

fn list(numbers: &[usize]) -> String {
    let members = numbers.iter().map(|at| format!("n{at}={}", url(*at)));
    Vec::from_iter(members).join(",")
}

fn cluster_id(settings: &Settings) -> String {
    let founders = InitialCluster::parse(&list(&Vec::from_iter(0..settings.members)));
    let members = founders.and_then(|founders| founders.members("etcd-cluster"));
    InitialCluster::cluster_id(&members.unwrap_or_default()).to_string()
}
