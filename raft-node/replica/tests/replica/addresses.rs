//! Addresses for members on real sockets.

/// Returns the IDs and URLs of `count` members.
pub(crate) fn urls(scheme: &str, count: u64) -> Vec<(u64, String)> {
    let url = |id| (id, format!("{scheme}://127.0.0.1:{}", testkit::free_port()));
    (1..=count).map(url).collect()
}
