//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::Application;
#[doc(hidden)]
pub use crate::Corruption as Damage;
#[doc(hidden)]
pub use crate::Fault as Trouble;
#[doc(hidden)]
pub use crate::MAX_RETAINED_TOKENS as TOKENS_KEPT;
#[doc(hidden)]
pub use crate::Rejection as Refusal;
use crate::Replica;
use crate::ShutdownReason;
#[doc(hidden)]
pub use crate::ShutdownReason as Ended;
use crate::{Corruption, Error, MemberId};

impl<S: Application> Replica<S> {
    #[doc(hidden)]
    pub fn damage(&self) -> Option<Corruption> {
        self.corruption()
    }

    #[doc(hidden)]
    pub async fn ended(&self) -> ShutdownReason {
        self.wait_for_shutdown().await
    }

    #[doc(hidden)]
    pub async fn hand_over(&self, to: impl Into<MemberId>) -> Result<(), Error> {
        self.transfer_leadership(to).await
    }
}
