//! Restores a backup on a separate machine, as an operator does after losing a cluster.
//!
//! The restored member is not part of any history: it starts a new log.

use std::{ffi::OsString, path::Path, process::ExitCode, sync::Arc, time::Duration};

use kvstore::pb::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;
use raft_node::disk::fault::FaultDisk;
use tokio::time::{sleep, timeout};

use crate::{
    channel::channel,
    client::ROOT,
    disk::{Disks, Drive, empty_disks},
    history::RECOVERY_TIMEOUT,
    member::{Member, flags},
    network::{Network, url},
    plan::Volume,
    scheduler::Clock,
    system::Process,
};

/// Interval between readiness checks of a starting member.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Restores a snapshot file, cuts the power, starts a member, and reads from it.
pub async fn read_restored(file: &[u8], request: RangeRequest) -> Result<RangeResponse, String> {
    let url = url(0);
    let restore_flags = format!(
        "--name=restored --initial-cluster=restored={url} --initial-advertise-peer-urls={url}"
    );
    let disks = restore(file, &restore_flags).await?;
    let drive = Arc::new(Drive::new(disks.each_ref().map(FaultDisk::crash)));
    let flags = [
        flags("restored", 0),
        vec!["--unsafe-wal-segment-bytes=65536".into()],
    ]
    .concat();
    let (member, mut exit_rx) =
        Member::start(0, flags, Clock::default(), drive, Network::default());
    let read_or_exit = async {
        tokio::select! {
            Some(exit) = exit_rx.receive() => Err(format!("the restored member {exit}")),
            response = read(&member, request) => response,
        }
    };
    let response = timeout(RECOVERY_TIMEOUT, read_or_exit).await;
    member.process.kill();
    response.map_err(|_| "the restored member does not answer")?
}

/// Runs `etcdutl snapshot restore` on empty disks.
pub async fn restore(file: &[u8], flags: &str) -> Result<Disks, String> {
    let disks = empty_disks();
    let save_result = disks[Volume::Data as usize].set_content(Path::new("/backup"), file);
    save_result.map_err(|error| error.to_string())?;
    let command = format!("etcdutl snapshot restore /backup --data-dir=/data {flags}");
    let args: Vec<_> = command.split(' ').map(OsString::from).collect();
    let (status_tx, mut status_rx) = channel();
    let drive = Arc::new(Drive::new(disks.clone()));
    let tool = Process::start(Clock::default(), drive, move || {
        status_tx.send(node_bin::tools::run(&args));
    });
    let status = timeout(RECOVERY_TIMEOUT, status_rx.receive()).await;
    tool.kill();
    match status {
        Ok(Some(status)) if status == Some(ExitCode::SUCCESS) => Ok(disks),
        Ok(_) => Err(format!("`{command}` fails")),
        Err(_) => Err(format!("`{command}` does not end")),
    }
}

async fn read(member: &Member, request: RangeRequest) -> Result<RangeResponse, String> {
    while !member.is_ready() {
        sleep(POLL_INTERVAL).await;
    }
    let mut response_rx = member.call(|connection, _| async move {
        let client = connection.lock().clone();
        // Fails if auth is disabled.
        let client = client.log_in(ROOT, ROOT).await.unwrap_or(client);
        let response = client.range(request).await;
        response.map(|response| response.encode_to_vec())
    });
    let result = response_rx
        .receive()
        .await
        .ok_or("the call has no answer")?;
    let encoded = result.map_err(|error| format!("the restored member answers: {error}"))?;
    RangeResponse::decode(&encoded[..]).map_err(|error| error.to_string())
}
