//! `snapshot save`: writes the database of a running member to a file (etcd: client/v3/snapshot/v3_snapshot.go).
//!
//! A separate thread writes the file while more data arrives.

use std::{io, path::PathBuf, thread, time::Instant};

use bytes::Bytes;
use clap::Args;
use go_fmt::duration;
use kvstore::{
    methods::Method,
    offline::{OfflineError, SnapshotFile},
    pb::etcdserverpb::{SnapshotRequest, SnapshotResponse},
};
use node_cli::{
    ToolError,
    client::{ClientError, Connection, SHORT_TIMEOUT},
    output,
    password::Input,
    progress, runtime, shutdown_signal,
};
use node_client::Client;
use tokio::{signal::unix::SignalKind, sync::mpsc};

/// Maximum number of messages queued for writing. Members send up to 128 KiB in each.
const MAX_QUEUED_CHUNKS: usize = 32;

/// Saves a snapshot of a running member's database to a file
#[derive(Args)]
pub struct Save {
    /// Snapshot file to create
    pub(crate) filename: PathBuf,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

impl Save {
    /// Runs the command.
    pub fn run(&self) -> Result<(), ToolError> {
        let runtime = runtime()?;
        let path = &self.filename;
        let connection = &self.connection;
        let endpoints = connection.endpoints().into_iter();
        let urls = endpoints.map(|endpoint| Ok(connection.url(&endpoint)?.to_string()));
        let urls: Vec<String> = urls.collect::<Result<_, ToolError>>()?;
        let [endpoint] = &urls[..] else {
            return Err(ClientError::Endpoints(urls.join(" ")).into());
        };
        // A file cannot replace a directory, so fail now instead of after the download.
        if path.is_dir() {
            return Err(OfflineError::Io {
                doing: "write to",
                path: path.into(),
                source: io::ErrorKind::IsADirectory.into(),
            }
            .into());
        }
        let client =
            connection.long_running_client(&connection.client(SHORT_TIMEOUT, Input::Unused)?);
        // Install the handler before creating the file, so that a signal cannot leave a partial file behind.
        let interrupted = {
            let _context = runtime.enter();
            shutdown_signal(&[SignalKind::hangup()])?
        };
        let target = SnapshotFile::create(path)?;
        let started = Instant::now();
        let (chunks_tx, chunks_rx) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let writer = thread::spawn(move || write(target, chunks_rx));
        let download_result = runtime.block_on(async {
            let download =
                connection.with_command_timeout(receive(connection, endpoint, &client, chunks_tx));
            tokio::select! {
                result = download => result,
                // After an interruption, the writer thread removes the incomplete file.
                () = interrupted => Err(ClientError::Interrupted),
            }
        });
        // The writer exits when the channel closes. If it panicked, the panic hook has already printed the reason.
        let write_result = writer.join().map_err(|_| {
            ToolError::Start("the thread that writes the snapshot file panicked".into())
        })?;
        // A failed write also aborts the download, so report the write error first.
        let (version, bytes) = match (download_result, write_result) {
            (Ok(version), write_result) => (version, write_result?),
            (
                Err(error),
                Ok(_) | Err(OfflineError::Unsigned(_) | OfflineError::Checksum { .. }),
            ) => {
                return Err(error.into());
            }
            (Err(_), Err(error)) => return Err(error.into()),
        };
        tracing::info!(
            path = %path.display(), size = output::bytes(bytes), took = %duration::format(started.elapsed()),
            "saved snapshot"
        );
        println!("Snapshot saved at {}", path.display());
        if !version.is_empty() {
            println!("Server version {version}");
        }
        Ok(())
    }
}

fn write(mut file: SnapshotFile, mut chunks: mpsc::Receiver<Bytes>) -> Result<u64, OfflineError> {
    while let Some(chunk) = chunks.blocking_recv() {
        file.write(&chunk)?;
    }
    file.finish()
}

/// Downloads the database and passes it to the writer. Returns the version of the database schema.
async fn receive(
    connection: &Connection,
    endpoint: &str,
    client: &Client,
    chunks: mpsc::Sender<Bytes>,
) -> Result<String, ClientError> {
    let open_stream = client.stream(SnapshotRequest::PATH, Bytes::new());
    let mut responses = connection.with_idle_timeout(open_stream).await?;
    tracing::info!(endpoint, "fetching snapshot");
    let mut version = String::new();
    let bar = progress::bar(0);
    while let Some(response) = connection
        .with_idle_timeout(responses.next::<SnapshotResponse>())
        .await?
    {
        let length = response.blob.len() as u64;
        if bar.position() == 0 {
            bar.set_length(length + response.remaining_bytes);
            version = response.version;
        }
        bar.inc(length);
        if chunks.send(response.blob).await.is_err() {
            // The writer has failed and reports the error.
            break;
        }
    }
    bar.finish_and_clear();
    Ok(version)
}
