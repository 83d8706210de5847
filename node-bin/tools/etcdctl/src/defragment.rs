//! `defrag`: frees unused disk space of a stopped member (`--data-dir`) or of running ones (`--endpoints`).
//!
//! etcd: etcdutl/defrag_command.go and etcdctl/ctlv3/command/defrag_command.go.

use std::{
    io::{self, Write},
    path::Path,
    time::Instant,
};

use clap::Args;
use kvstore::{
    offline,
    pb::etcdserverpb::{DefragmentRequest, MemberListRequest},
};
use node_cli::{
    ToolError,
    client::{Connection, LONG_TIMEOUT, per_endpoint_clients},
    optional_path, output,
    password::Input,
    runtime, warn,
};
use node_client::Client;
use node_go::duration;

/// Defragments the database of a stopped member, or of running members, to free disk space
#[derive(Args)]
pub struct Defragment {
    /// Data directory of a stopped member
    #[arg(long)]
    data_dir: Option<String>,
    /// Defragment all members of the cluster
    #[arg(long)]
    cluster: bool,
    #[command(flatten)]
    connection: Connection,
}

impl Defragment {
    /// Runs the command.
    pub fn run(&self) -> Result<(), ToolError> {
        match optional_path(&self.data_dir) {
            Some(data_dir) => {
                warn_if_cluster_flag_set(self.cluster);
                defragment_offline(&data_dir)
            }
            None => runtime()?.block_on(self.defragment_online()),
        }
    }

    async fn defragment_online(&self) -> Result<(), ToolError> {
        let connection = &self.connection;
        let client = connection.client(LONG_TIMEOUT, Input::Unused)?;
        let mut urls = connection.endpoints();
        if self.cluster {
            let response = client.call(MemberListRequest::default()).await?;
            let members = response.members.into_iter();
            urls = members
                .filter_map(|member| member.client_urls.into_iter().next())
                .collect();
        }
        match defragment_all(connection, per_endpoint_clients(&client, urls)?).await {
            0 => Ok(()),
            failed => Err(ToolError::Other(format!(
                "{failed} of the members could not be defragmented"
            ))),
        }
    }
}

/// Warns if `--cluster` is combined with `--data-dir`.
pub(crate) fn warn_if_cluster_flag_set(is_cluster: bool) {
    if is_cluster {
        warn::no_effect(
            "cluster",
            "--data-dir selects offline defragmentation of a stopped member",
        );
    }
}

/// Defragments the database in a data directory.
pub(crate) fn defragment_offline(data_dir: &Path) -> Result<(), ToolError> {
    let (before, after) = offline::defragment(&data_dir.join("member/snap/db"))?;
    println!(
        "Finished defragmenting {}: {} before, {} after",
        data_dir.display(),
        output::bytes(before),
        output::bytes(after)
    );
    Ok(())
}

/// Defragments the members one at a time, continuing after failures. Returns the number of failures.
pub(crate) async fn defragment_all(
    connection: &Connection,
    members: Vec<(String, Client)>,
) -> usize {
    let mut failed = 0;
    for (url, member) in members {
        let started = Instant::now();
        let result = connection
            .long_running_client(&member)
            .call(DefragmentRequest {})
            .await;
        let took = duration::format(started.elapsed());
        match result {
            Ok(_) => {
                // Keep working even if the output is closed.
                let _ = writeln!(
                    io::stdout(),
                    "Finished defragmenting etcd member[{url}]. took {took}"
                );
            }
            Err(error) => {
                let error = node_cli::client::format_error_tersely(&error);
                eprintln!("Failed to defragment etcd member[{url}]. took {took}. ({error})");
                failed += 1;
            }
        }
    }
    failed
}
