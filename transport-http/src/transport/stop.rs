//! Graceful shutdown: flushes the send queues, closes the connections, and waits for all tasks.

use std::{
    mem::{self, DropGuard},
    time::Duration,
};

use tokio::time::{Instant, sleep};
use transport_core::MemberId;

use super::Transport;
use crate::{peer_table::PeerTable, raft::Raft};

/// Timeout for sending the queued messages. It is also the longest that an unresponsive peer can delay a stop.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);
/// The queues are polled during a flush, so that sending a message does not have to notify anyone.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl<R: Raft> Transport<R> {
    /// Sends the queued messages, closes all streams gracefully, then stops all tasks and waits for them. May be called
    /// more than once.
    ///
    /// Messages that cannot be sent within 200 ms are dropped. Transfers started with
    /// [`send_snapshot`](Self::send_snapshot) are aborted.
    pub async fn stop(&self) {
        let env = &self.0.env;
        // Close the connections even if this call is canceled during the flush.
        let close_guard = DropGuard::new(self, Self::close_connections);
        let peer_table = self.peer_table();
        if !is_flushed(&peer_table) {
            let flush = env.cancel.clone().run_until_cancelled_owned(async move {
                let deadline = Instant::now() + FLUSH_TIMEOUT;
                while !is_flushed(&peer_table) && Instant::now() < deadline {
                    sleep(FLUSH_POLL_INTERVAL).await;
                }
            });
            // Timers need a runtime, and the caller may be outside one. The task fails only if the transport's runtime
            // has shut down.
            let _ = env.tracker.spawn_on(flush, &env.runtime).await;
        }
        drop(close_guard);
        env.tracker.wait().await;
    }

    /// Closes the connections and cancels all tasks.
    fn close_connections(&self) {
        let Transport(state) = self;
        let peer_table = state.peer_table.update(|peer_table| {
            state.env.cancel.cancel();
            mem::take(peer_table)
        });
        for remote in peer_table.remotes.values() {
            remote.stop();
        }
        for (id, peer) in &peer_table.peers {
            self.stop_peer(MemberId(*id), peer);
        }
        state.env.tracker.close();
    }
}

fn is_flushed(peer_table: &PeerTable) -> bool {
    peer_table.peers.values().all(|peer| peer.is_flushed())
        && peer_table
            .remotes
            .values()
            .all(|remote| remote.is_flushed())
}
