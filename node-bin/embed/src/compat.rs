//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::{
    Member, ShutdownReason,
    internal::{Failure, Running},
};

impl Failure {
    #[doc(hidden)]
    pub fn help(&self) -> Option<&'static str> {
        self.recovery_advice()
    }
}

impl Member {
    #[doc(hidden)]
    pub async fn ended(&self) -> ShutdownReason {
        self.wait_for_shutdown().await
    }
}

impl Running {
    #[doc(hidden)]
    pub async fn ended(&self) -> ShutdownReason {
        self.wait_for_shutdown().await
    }
}
