//! Picks the URL by which a peer is dialed (etcd: rafthttp/urlpick.go).

use std::{collections::VecDeque, sync::Arc};

use parking_lot::Mutex;

use super::PeerUrl;

/// A peer's URLs in rotation order, starting with the current one. Shared by the peer's stream readers, pipeline,
/// snapshot sender and prober, and by the transport's HTTP client.
///
/// Invariant: the current URL changes only when it fails or another URL connects faster. Several failures of the same
/// URL cause only one rotation.
///
/// etcd: server/etcdserver/api/rafthttp/urlpick.go, `urlPicker`.
pub(crate) struct UrlPicker(Mutex<Vec<Arc<PeerUrl>>>);

impl UrlPicker {
    /// `urls` must be sorted and not empty, as [`PeerUrl::parse_list`] returns them.
    pub(crate) fn new(urls: Vec<PeerUrl>) -> Self {
        debug_assert!(!urls.is_empty());
        UrlPicker(Mutex::new(urls.into_iter().map(Arc::new).collect()))
    }

    /// Replaces the list and picks its first URL, unless it still contains the current one.
    pub(crate) fn update(&self, urls: Vec<PeerUrl>) {
        let mut current = self.0.lock();
        let updated = UrlPicker::new(urls);
        updated.prefer(&current[0]);
        *current = updated.0.into_inner();
    }

    /// Whether the list consists of exactly these URLs, in any order.
    pub(crate) fn has_same_urls(&self, urls: &[PeerUrl]) -> bool {
        let current = self.0.lock();
        current.iter().all(|url| urls.contains(url))
            && urls
                .iter()
                .all(|url| current.iter().any(|known| **known == *url))
    }

    /// The picked URL.
    pub(crate) fn pick(&self) -> Arc<PeerUrl> {
        Arc::clone(&self.0.lock()[0])
    }

    /// All URLs: the picked one first, then the others in the order of rotation.
    pub(crate) fn candidates(&self) -> Vec<Arc<PeerUrl>> {
        self.0.lock().clone()
    }

    /// The position of `url` among the [`candidates`](Self::candidates).
    pub(crate) fn position(&self, url: &str) -> Option<usize> {
        self.0.lock().iter().position(|known| known.as_str() == url)
    }

    /// Makes `url` current after a successful connection, if it is still in the list.
    pub(crate) fn prefer(&self, url: &PeerUrl) {
        let mut urls = self.0.lock();
        if let Some(index) = urls.iter().position(|known| **known == *url) {
            urls.rotate_left(index);
        }
    }

    /// Advances to the next URL if the failed `url` is still current.
    pub(crate) fn mark_unreachable(&self, url: &PeerUrl) {
        let mut urls = self.0.lock();
        if *urls[0] == *url {
            urls.rotate_left(1);
        }
    }
}

/// The order in which an HTTP client should try a member's URLs.
pub(crate) trait UrlOrder: Send + Sync {
    /// Returns the sort key of `url`. The URL with the lowest key is tried first.
    fn rank(&self, url: &str) -> usize;

    /// Records that `url` is unreachable. If a client tries the URLs in order, the one that worked ends up first.
    /// Successes are not recorded, because queries to all URLs in parallel would keep changing the order.
    fn record_failure(&self, url: &PeerUrl);
}

/// Maximum number of URLs in [`FailedUrls`].
const MAX_FAILED_URLS: usize = 32;

/// The order for a client without a transport, as during startup: the URL that failed most recently comes last.
#[derive(Default)]
pub(crate) struct FailedUrls(Mutex<VecDeque<PeerUrl>>);

impl UrlOrder for FailedUrls {
    fn rank(&self, url: &str) -> usize {
        let index = self.0.lock().iter().position(|known| known.as_str() == url);
        index.map_or(0, |index| index + 1)
    }

    fn record_failure(&self, url: &PeerUrl) {
        let mut urls = self.0.lock();
        urls.retain(|known| known != url);
        if urls.len() == MAX_FAILED_URLS {
            urls.pop_front();
        }
        urls.push_back(url.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picker(urls: &[&str]) -> UrlPicker {
        UrlPicker::new(PeerUrl::parse_list(urls).unwrap())
    }

    #[test]
    fn repeated_picks_return_the_same_url() {
        let picker = picker(&["http://127.0.0.1:7001", "http://127.0.0.1:2380"]);
        assert_eq!(picker.pick().as_str(), "http://127.0.0.1:2380");
        assert_eq!(picker.pick().as_str(), "http://127.0.0.1:2380");
    }

    #[test]
    fn marking_a_url_unreachable_twice_advances_the_picker_only_once() {
        let picker = picker(&["http://a:1", "http://b:1"]);
        let first = picker.pick();
        picker.mark_unreachable(&first);
        picker.mark_unreachable(&first);
        let second = picker.pick();
        assert_eq!(second.as_str(), "http://b:1");
        picker.mark_unreachable(&second);
        assert_eq!(picker.pick().as_str(), "http://a:1");
    }

    #[test]
    fn the_preferred_url_is_picked_and_listed_first() {
        let picker = picker(&["http://a:1", "http://b:1", "http://c:1"]);
        picker.prefer(&PeerUrl::parse("http://b:1").unwrap());
        assert_eq!(picker.pick().as_str(), "http://b:1");
        let candidates = picker.candidates();
        let candidates: Vec<_> = candidates.iter().map(|url| url.as_str()).collect();
        assert_eq!(candidates, ["http://b:1", "http://c:1", "http://a:1"]);
        picker.prefer(&PeerUrl::parse("http://gone:1").unwrap());
        assert_eq!(picker.pick().as_str(), "http://b:1");
    }

    #[test]
    fn an_update_keeps_the_current_url() {
        let picker = picker(&["http://b:1"]);
        picker.update(PeerUrl::parse_list(&["http://a:1", "http://b:1"]).unwrap());
        assert_eq!(picker.pick().as_str(), "http://b:1");
    }

    #[test]
    fn an_update_without_the_current_url_picks_the_first_url() {
        let picker = picker(&["http://a:1", "http://b:1"]);
        picker.mark_unreachable(&picker.pick());
        picker.update(PeerUrl::parse_list(&["http://d:1", "http://c:1"]).unwrap());
        assert_eq!(picker.pick().as_str(), "http://c:1");
        picker.mark_unreachable(&PeerUrl::parse("http://a:1").unwrap());
        assert_eq!(picker.pick().as_str(), "http://c:1");
    }
}
