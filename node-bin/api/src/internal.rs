//! Exposes this crate's private parsers to the fuzz targets. This API may change in any version.

use std::io;

pub use node_http::fuzzing::{documents, from_json, to_json};
use tokio::io::AsyncRead;

use crate::client_port::sniffing;

/// Applies the `:authority` rewriting to a client's bytes, returning what `h2` would read.
pub async fn with_valid_authorities(client: impl AsyncRead + Unpin) -> io::Result<impl AsyncRead> {
    let (_, sniffed) = sniffing::sniff(client).await?;
    Ok(sniffed.with_valid_authorities())
}
