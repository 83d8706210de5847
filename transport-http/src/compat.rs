//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use std::{sync::Arc, time::Duration};

#[cfg(feature = "test-util")]
use crate::net::memory::MemoryNetwork;
use crate::{Raft, StaleSeries, Transport, client::Client, net::Connector};

#[doc(hidden)]
pub use crate::{StaleSeries as EndedSeries, TryProcess as Tried};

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

#[cfg(feature = "test-util")]
impl MemoryNetwork {
    #[doc(hidden)]
    pub fn seen_from(&self, local: std::net::IpAddr) -> MemoryNetwork {
        self.with_source_address(local)
    }
}

impl<R: Raft> Transport<R> {
    #[doc(hidden)]
    pub fn ended_series(&self) -> StaleSeries {
        self.stale_series()
    }
}
