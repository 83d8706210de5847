//! A client that keeps writing new keys, and records which writes were acknowledged and when.

use std::{
    collections::HashSet,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};
use testkit::request;
use tokio::{sync::watch, task::JoinSet, time::sleep};

use crate::client::Client;

/// The prefix of all written keys.
pub const PREFIX: &str = "written/";
/// Delay between two writes, and so the shortest pause that can be measured.
const INTERVAL: Duration = Duration::from_millis(100);

/// Writes until it is dropped.
pub struct Writer {
    journal: watch::Receiver<Journal>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Journal {
    acknowledged: Vec<(String, Instant)>,
    last_error: String,
}

impl Writer {
    /// Starts writing, as `root` if there is a password.
    pub fn start(client: Client, release: &str, password: Option<String>) -> Writer {
        let (sender, journal) = watch::channel(Journal::default());
        let prefix = format!("{PREFIX}{release}/");
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut session = None;
            // No key is written twice, so a later write cannot hide the loss of an earlier one.
            for number in 0..u64::MAX {
                let key = format!("{prefix}{number}");
                let outcome = put(&client, &mut session, password.as_deref(), &key).await;
                sender.send_modify(|journal| match outcome {
                    Ok(()) => journal.acknowledged.push((key, Instant::now())),
                    Err(error) => journal.last_error = format!("{error:#}"),
                });
                sleep(INTERVAL).await;
            }
        });
        Writer {
            journal,
            _task: task,
        }
    }

    /// Returns all acknowledged keys. Fails unless a write has succeeded since `start`.
    pub fn keys_if_writing_since(&self, start: Instant) -> Result<Vec<String>> {
        let Journal {
            acknowledged,
            last_error,
        } = &*self.journal.borrow();
        if acknowledged.last().is_none_or(|(_, time)| *time < start) {
            bail!("writes do not succeed: {last_error}");
        }
        Ok(acknowledged.iter().map(|(key, _)| key.clone()).collect())
    }

    /// The longest time without an acknowledgement, from `start` until now.
    pub fn longest_pause_since(&self, start: Instant) -> Duration {
        self.journal.borrow().longest_pause(start, Instant::now())
    }
}

impl Journal {
    fn longest_pause(&self, start: Instant, end: Instant) -> Duration {
        let times = self.acknowledged.iter().map(|(_, time)| *time);
        let mut previous = start;
        let mut longest = Duration::ZERO;
        for time in times.filter(|time| *time > start).chain([end]) {
            longest = longest.max(time - previous);
            previous = time;
        }
        longest
    }
}

/// Writes a key. A failure discards the session, because a restarted member may not know its token.
async fn put(
    client: &Client,
    session: &mut Option<Client>,
    password: Option<&str>,
    key: &str,
) -> Result<()> {
    let client = match (session.take(), password) {
        (Some(client), _) => client,
        (None, None) => client.clone(),
        (None, Some(password)) => {
            let login = client.call(request::authenticate("root", password)).await?;
            client.with_auth_token(Some(str::from_utf8(&login.token)?))
        }
    };
    client.put(key, key).await?;
    *session = Some(client);
    Ok(())
}

/// Fails if a write is missing from `values`, which has one value per line. Each write's value is its key.
pub fn check_none_lost(acknowledged: &[String], values: &str) -> Result<()> {
    let stored: HashSet<&str> = values.lines().collect();
    let mut lost = acknowledged
        .iter()
        .filter(|key| !stored.contains(key.as_str()));
    match lost.next() {
        Some(first) => bail!(
            "lost the acknowledged write {first}, and {} more",
            lost.count()
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_acknowledged_write_is_a_loss() {
        let acknowledged = ["k/1".to_owned(), "k/3".to_owned()];
        assert!(check_none_lost(&acknowledged, "k/1\nk/2\nk/3\n").is_ok());
        assert!(check_none_lost(&acknowledged, "k/10\nk/3\n").is_err());
    }

    #[test]
    fn longest_pause_includes_gaps_at_both_ends_of_the_period() {
        let origin = Instant::now();
        let instant_at = |seconds| origin + Duration::from_secs(seconds);
        let journal = Journal {
            acknowledged: [0, 10, 12]
                .map(|seconds| (String::new(), instant_at(seconds)))
                .into(),
            ..Journal::default()
        };
        for (start, end, pause) in [(9, 13, 2), (5, 13, 5), (9, 20, 8), (15, 18, 3)] {
            assert_eq!(
                journal
                    .longest_pause(instant_at(start), instant_at(end))
                    .as_secs(),
                pause
            );
        }
    }
}
