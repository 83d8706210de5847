//! Shims that keep the API of earlier releases working. The server does not call them.

use raft_node::Fault;

use crate::{MemberError, RequestError};

impl MemberError {
    /// Whether the error was caused by a local fault (a [`Fault`]), in which case another member may be able to serve
    /// the request.
    #[expect(clippy::disallowed_methods, reason = "both are shims")]
    pub fn is_trouble(&self) -> bool {
        matches!(self.clone().into_typed(), RequestError::Unhealthy(_))
    }

    /// Converts an error from the stable API back into a `RequestError`, recovering the type of a fault that was carried
    /// as text.
    #[doc(hidden)]
    pub fn into_typed(self) -> RequestError {
        if !matches!(self, MemberError::DiskFull | MemberError::Other(_)) {
            return RequestError::Member(self);
        }
        let is_match = |fault: &&Fault| MemberError::from(**fault) == self;
        match Fault::ALL.iter().find(is_match) {
            Some(fault) => RequestError::Unhealthy(*fault),
            None => RequestError::Member(self),
        }
    }
}
