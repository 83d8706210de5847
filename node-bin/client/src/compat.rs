//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use std::time::Duration;

use crate::{Client, Contender, Lease, Result, Watch};

#[doc(hidden)]
pub use crate::{
    Rpc as Call, concurrency as contest,
    concurrency::{
        QueuePosition as Place, observe_request as observation, proclaim_request as proclamation,
        resign_request as withdrawal,
    },
};

impl Client {
    #[doc(hidden)]
    pub fn with_patience(&self, retry_timeout: Duration) -> Client {
        self.with_retry_timeout(retry_timeout)
    }
}

impl Contender {
    #[doc(hidden)]
    pub async fn turn(&self) -> Result<i64> {
        self.acquire().await
    }
}

impl Lease {
    #[doc(hidden)]
    pub async fn ended(&self) {
        self.expired().await
    }

    #[doc(hidden)]
    pub fn has_ended(&self) -> bool {
        self.is_expired()
    }
}

impl Watch {
    #[doc(hidden)]
    pub fn report_progress(&mut self) {
        self.request_progress()
    }
}
