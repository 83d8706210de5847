//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::RaftRuntime;

impl RaftRuntime {
    #[doc(hidden)]
    pub async fn end(self) {
        self.shutdown().await
    }
}
