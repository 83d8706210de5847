//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::Client;
use crate::Contender;
use crate::Lease;
use crate::Result;
#[doc(hidden)]
pub use crate::Rpc as Call;
use crate::Watch;
#[doc(hidden)]
pub use crate::concurrency as contest;
#[doc(hidden)]
pub use crate::concurrency::QueuePosition as Place;
#[doc(hidden)]
pub use crate::concurrency::observe_request as observation;
#[doc(hidden)]
pub use crate::concurrency::proclaim_request as proclamation;
#[doc(hidden)]
pub use crate::concurrency::resign_request as withdrawal;
use std::time::Duration;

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
