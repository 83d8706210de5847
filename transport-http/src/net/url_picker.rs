//! Picks the URL by which a peer is dialled (etcd: rafthttp/urlpick.go).

use std::sync::Arc;

use parking_lot::Mutex;

use super::PeerUrl;

/// A peer's URLs in rotation order, starting with the current one. Shared by the peer's stream readers, pipeline and
/// snapshot sender.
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

    /// Replaces the list and picks its first URL.
    pub(crate) fn update(&self, urls: Vec<PeerUrl>) {
        *self.0.lock() = UrlPicker::new(urls).0.into_inner();
    }

    /// Whether the list consists of exactly these URLs, in any order.
    pub(crate) fn has_same(&self, urls: &[PeerUrl]) -> bool {
        let known = self.0.lock();
        known.iter().all(|url| urls.contains(url))
            && urls
                .iter()
                .all(|url| known.iter().any(|known| **known == *url))
    }

    /// The picked URL.
    pub(crate) fn pick(&self) -> Arc<PeerUrl> {
        Arc::clone(&self.0.lock()[0])
    }

    /// All URLs: the picked one first, then the others in the order of rotation.
    pub(crate) fn candidates(&self) -> Vec<Arc<PeerUrl>> {
        self.0.lock().clone()
    }

    /// Makes `url` current after a successful connection, if it is still in the list.
    pub(crate) fn prefer(&self, url: &PeerUrl) {
        let mut urls = self.0.lock();
        if let Some(at) = urls.iter().position(|known| **known == *url) {
            urls.rotate_left(at);
        }
    }

    /// Advances to the next URL if the failed `url` is still current.
    pub(crate) fn unreachable(&self, url: &PeerUrl) {
        let mut urls = self.0.lock();
        if *urls[0] == *url {
            urls.rotate_left(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn picker(urls: &[&str]) -> UrlPicker {
        UrlPicker::new(PeerUrl::parse_list(urls).unwrap())
    }

    #[test]
    fn the_pick_is_stable() {
        let picker = picker(&["http://127.0.0.1:7001", "http://127.0.0.1:2380"]);
        assert_eq!(picker.pick().as_str(), "http://127.0.0.1:2380");
        assert_eq!(picker.pick().as_str(), "http://127.0.0.1:2380");
    }

    #[test]
    fn an_unreachable_url_rotates_once() {
        let picker = picker(&["http://a:1", "http://b:1"]);
        let first = picker.pick();
        picker.unreachable(&first);
        picker.unreachable(&first);
        let second = picker.pick();
        assert_eq!(second.as_str(), "http://b:1");
        picker.unreachable(&second);
        assert_eq!(picker.pick().as_str(), "http://a:1");
    }

    #[test]
    fn the_preferred_url_is_picked_and_the_first_candidate() {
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
    fn an_update_starts_over() {
        let picker = picker(&["http://a:1", "http://b:1"]);
        picker.unreachable(&picker.pick());
        picker.update(PeerUrl::parse_list(&["http://d:1", "http://c:1"]).unwrap());
        assert_eq!(picker.pick().as_str(), "http://c:1");
        picker.unreachable(&PeerUrl::parse("http://a:1").unwrap());
        assert_eq!(picker.pick().as_str(), "http://c:1");
    }
}
