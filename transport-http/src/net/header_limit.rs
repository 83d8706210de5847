//! A fallback for `max_header_size`, which hyper added in version 1.12.

use hyper::{client, server};

/// Lets calls to `max_header_size` compile with earlier versions of hyper, where only `max_buf_size` limits the
/// headers. With later versions, the builder's inherent method takes precedence over this one.
#[allow(dead_code, reason = "used only before hyper 1.12")]
pub(crate) trait HeaderLimitFallback {
    fn max_header_size(&mut self, _bytes: usize) -> &mut Self {
        self
    }
}

impl HeaderLimitFallback for client::conn::http1::Builder {}
impl HeaderLimitFallback for server::conn::http1::Builder {}
