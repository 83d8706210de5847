//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::{Application, Corruption, Error, MemberId, Replica, ShutdownReason};

#[doc(hidden)]
pub use crate::{
    Corruption as Damage, Fault as Trouble, MAX_RETAINED_TOKENS as TOKENS_KEPT,
    Rejection as Refusal, ShutdownReason as Ended,
};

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
