//! Parses the members file, and rereads it when it changes.

use std::{
    collections::BTreeSet,
    fmt, fs,
    io::{self, Read},
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, prelude::BASE64_STANDARD};
use kvstore::membership::Member;
use node_config::Url;
use tokio::{
    sync::watch,
    task::spawn_blocking,
    time::{sleep, timeout},
};
use transport_http::net::PeerUrl;

/// Interval between reads. Polling works on every file system, and follows the symlinks that a kubelet swaps.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A read that takes longer than this is reported as an error.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_FILE_BYTES: u64 = 64 << 10;
/// Maximum number of entries, each of which costs the leader one request per second.
const MAX_ENTRIES: usize = 64;

/// A member as the file describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ListedMember {
    pub name: String,
    pub urls: Vec<String>,
}

impl ListedMember {
    /// Members match by name. One that was added has no name until it starts, so it matches by its URLs.
    pub(super) fn matches(&self, member: &Member) -> bool {
        member.name == self.name || (member.name.is_empty() && self.has_urls(&member.peer_urls))
    }

    pub(super) fn has_urls(&self, urls: &[String]) -> bool {
        self.urls.iter().collect::<BTreeSet<_>>() == urls.iter().collect()
    }

    pub(super) fn shares_url(&self, member: &Member) -> bool {
        self.urls.iter().any(|url| member.peer_urls.contains(url))
    }

    fn entries(&self) -> impl Iterator<Item = String> {
        self.urls.iter().map(|url| format!("{}={url}", self.name))
    }
}

/// The members in the order of the file. A parsed list has at least one, and no two share a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MemberList(pub Vec<ListedMember>);

impl MemberList {
    /// Parses `name=URL` entries that are separated by commas or line breaks. `#` starts a comment.
    pub(super) fn parse(text: &str) -> Result<MemberList, String> {
        let mut members = Vec::<ListedMember>::new();
        let mut urls = BTreeSet::new();
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        for (number, line) in (1..).zip(text.lines()) {
            // If files have been concatenated, each of them may start with a byte order mark.
            let line = line.trim_start_matches('\u{feff}');
            let entries = line.split('#').next().unwrap_or_default().split(',');
            for entry in entries.map(str::trim).filter(|entry| !entry.is_empty()) {
                let (name, url) = parse_entry(entry).ok_or_else(|| {
                    format!(
                        "line {number} has an entry that is not of the form name=http://host:port, without a trailing slash"
                    )
                })?;
                if !urls.insert(url.clone()) {
                    return Err(format!("line {number} repeats the URL {url}"));
                } else if urls.len() > MAX_ENTRIES {
                    return Err(format!("the file has more than {MAX_ENTRIES} entries"));
                }
                match members.iter_mut().find(|member| member.name == name) {
                    Some(member) => member.urls.push(url),
                    None => members.push(ListedMember {
                        name: name.into(),
                        urls: vec![url],
                    }),
                }
            }
        }
        if members.is_empty() {
            return Err("the file lists no members".into());
        }
        members.iter_mut().for_each(|member| member.urls.sort());
        Ok(MemberList(members))
    }

    pub(super) fn find_by_name(&self, name: &str) -> Option<&ListedMember> {
        self.0
            .iter()
            .find(|listed_member| listed_member.name == name)
    }

    pub(super) fn entry_for(&self, member: &Member) -> Option<&ListedMember> {
        self.0
            .iter()
            .find(|listed_member| listed_member.matches(member))
    }

    /// Returns a hash by which members compare their lists. It ignores order, spacing and comments.
    pub(super) fn digest(&self) -> String {
        BASE64_STANDARD.encode(digest(&SHA256, self.to_string().as_bytes()))
    }
}

/// Formats the list as a sorted value for `--initial-cluster`.
impl fmt::Display for MemberList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut entries: Vec<_> = self.0.iter().flat_map(ListedMember::entries).collect();
        entries.sort();
        f.write_str(&entries.join(","))
    }
}

fn parse_entry(entry: &str) -> Option<(&str, String)> {
    let (name, url) = entry
        .split_once('=')
        .filter(|_| !entry.contains(char::REPLACEMENT_CHARACTER))?;
    let name = name.trim();
    let url = url.trim().parse::<Url>().ok()?.to_string();
    let is_name = !name.is_empty() && !name.contains(char::is_control);
    (is_name && PeerUrl::parse(&url).is_ok()).then_some((name, url))
}

/// The list, or why the file is unusable.
pub(super) type LoadResult = Result<Arc<MemberList>, String>;

/// The members file and its most recent contents.
pub(super) struct ListFile {
    path: PathBuf,
    interval: Duration,
    /// `None` until the file has been read.
    latest: watch::Sender<Option<LoadResult>>,
}

impl ListFile {
    pub(super) fn new(path: PathBuf, speed: u32) -> ListFile {
        ListFile {
            path,
            interval: POLL_INTERVAL / speed,
            latest: watch::Sender::new(None),
        }
    }

    pub(super) fn current(&self) -> LoadResult {
        let latest = self.latest.borrow().clone();
        latest.unwrap_or_else(|| Err(self.unusable_message("the file has not been read yet")))
    }

    /// Like [`current`](Self::current), but waits for the first read.
    pub(super) async fn wait_until_loaded(&self) -> LoadResult {
        // Cannot fail: `self` holds the sender.
        let _ = self.latest.subscribe().wait_for(Option::is_some).await;
        self.current()
    }

    /// Rereads the file forever. Contents take effect only once two consecutive reads agree, because a file that is
    /// being written in place can look like a valid, shorter list.
    pub(super) async fn poll(&self) -> ! {
        let mut previous = self.read().await;
        // The first delay is shorter, because every startup has to wait for it.
        sleep(self.interval / 4).await;
        loop {
            let latest = self.read().await;
            if latest == previous {
                self.publish(latest.clone());
            } else if self.latest.borrow().is_none() {
                self.publish(Err(self.unusable_message("the file is being written")));
            }
            previous = latest;
            sleep(self.interval).await;
        }
    }

    pub(super) async fn read(&self) -> LoadResult {
        let mut read_future = pin!(read_file(&self.path, MAX_FILE_BYTES));
        let read = match timeout(READ_TIMEOUT, &mut read_future).await {
            Ok(read) => read,
            // Keep waiting for the same read, so that a hung file system blocks only one thread.
            Err(_) => {
                self.publish(Err(
                    self.unusable_message("its file system does not respond")
                ));
                read_future.await
            }
        };
        let bytes = read.map_err(|error| self.unusable_message(error))?;
        // Invalid bytes are ignored in comments, but rejected in entries.
        let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
        // After a crash, the end of the file may be filled with NUL bytes.
        if text.contains('\0') {
            return Err(self.unusable_message("the file is not UTF-8 text"));
        }
        let list = MemberList::parse(&text).map_err(|error| self.unusable_message(error))?;
        Ok(Arc::new(list))
    }

    fn publish(&self, load_result: LoadResult) {
        if self.latest.send_replace(Some(load_result.clone())).as_ref() != Some(&load_result)
            && let Ok(list) = load_result
        {
            tracing::info!(path = %self.path.display(), members = %list, "members file: loaded the list");
        }
    }

    fn unusable_message(&self, reason: impl fmt::Display) -> String {
        format!("cannot use {}: {reason}", self.path.display())
    }
}

/// Reads a regular file of limited size on a blocking thread.
pub(super) async fn read_file(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    let read = move || {
        if !fs::metadata(&path)?.is_file() {
            return Err(io::Error::other("it is not a regular file"));
        }
        let mut bytes = Vec::new();
        (fs::File::open(&path)?.take(max_bytes + 1)).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > max_bytes {
            let reason = format!("the file is larger than {max_bytes} bytes");
            return Err(io::Error::other(reason));
        }
        Ok(bytes)
    };
    spawn_blocking(read).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_spacing_comments_and_line_endings_do_not_change_a_list() {
        let plain = MemberList::parse("a=http://a:1,a=http://a:2,b=https://b:1").unwrap();
        let text = "\u{feff}# Ansible managed\r\n b = https://b:1, # rack 2\r\n\r\n# CR\ra=http://a:2\n\u{feff}a=http://a:1";
        let edited = MemberList::parse(text).unwrap();
        assert_eq!(edited.digest(), plain.digest());
        assert_eq!(edited.0[0].name, "b");
    }

    #[test]
    fn one_bad_entry_makes_the_whole_list_unusable() {
        let too_many_entries: String = (1..=65).map(|n| format!("n{n}=http://h:{n},")).collect();
        for (text, error) in [
            (" \n# none\n", "no members"),
            ("a=http://a:1\nb", "line 2"),
            ("a=http://a:1\nb=http://b", "line 2"),
            ("a=a:1", "line 1"),
            ("=http://a:1", "line 1"),
            ("a=http://a:1 b=http://b:1", "line 1"),
            ("ETCD_INITIAL_CLUSTER=a=http://a:1", "line 1"),
            ("a=http://a:1,b=http://a:1", "repeats"),
            (&too_many_entries, "more than 64"),
        ] {
            let actual = MemberList::parse(text).unwrap_err();
            assert!(actual.contains(error), "{text}: {actual}");
        }
    }
}
