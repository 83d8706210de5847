//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::Tokens;

impl Tokens {
    #[doc(hidden)]
    pub fn forget_all(&self) {
        self.revoke_all()
    }
}
