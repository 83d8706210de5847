//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::Raft;
use crate::StaleSeries;
#[doc(hidden)]
pub use crate::StaleSeries as EndedSeries;
use crate::Transport;
#[doc(hidden)]
pub use crate::TryProcess as Tried;
use crate::client::Client;
use crate::net::Connector;
use crate::net::memory::MemoryNetwork;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

impl Client {
    #[doc(hidden)]
    pub fn keeping(self, max: usize) -> Self {
        self.with_pool(max)
    }

    #[doc(hidden)]
    pub fn over(connector: Arc<dyn Connector>, io_timeout: Duration) -> Self {
        Self::with_connector(connector, io_timeout)
    }
}

impl MemoryNetwork {
    #[doc(hidden)]
    pub fn seen_from(&self, local: IpAddr) -> MemoryNetwork {
        self.with_source_address(local)
    }
}

impl<R: Raft> Transport<R> {
    #[doc(hidden)]
    pub fn ended_series(&self) -> StaleSeries {
        self.stale_series()
    }
}
