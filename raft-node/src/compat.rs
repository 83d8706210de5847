//! Shims that keep the API of earlier releases working. The node does not call them.

use tokio::runtime::Handle;

/// Does nothing, because the node performs all writes on its own thread.
#[deprecated(note = "it has no effect; remove the call, and the extra thread of the runtime")]
pub fn lend_thread(_runtime: &Handle) {}
