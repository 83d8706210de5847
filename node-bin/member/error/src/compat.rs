//! Shims that keep the API of earlier releases working. The server does not call them.

use raft_node::Trouble;

use crate::{CallError, MemberError};

impl MemberError {
    /// Whether the error was caused by a local fault (a [`Trouble`]), in which case another member may be able to serve
    /// the request.
    #[expect(clippy::disallowed_methods, reason = "both are shims")]
    pub fn is_trouble(&self) -> bool {
        matches!(self.clone().into_typed(), CallError::Unwell(_))
    }

    /// Converts an error from the stable API back into a `CallError`, recovering the type of a fault that was carried
    /// as text.
    #[doc(hidden)]
    pub fn into_typed(self) -> CallError {
        if !matches!(self, MemberError::DiskFull | MemberError::Other(_)) {
            return CallError::Member(self);
        }
        let is_it = |trouble: &&Trouble| MemberError::from(**trouble) == self;
        match Trouble::ALL.iter().find(is_it) {
            Some(trouble) => CallError::Unwell(*trouble),
            None => CallError::Member(self),
        }
    }
}
