//! Finds out which cluster a starting member belongs to, and whether it may start. It asks the members in its settings.
//!
//! Invariant: a member without a log never starts if a member that answers knows that it has run.

use std::time::Duration;

use raft_node::{ClusterId, MemberId};
use tokio::time::{Instant, sleep};
use transport_http::client::Client;

use crate::{
    error::StartError,
    membership::Membership,
    port::{self, Report},
    settings::{Origin, Settings},
};

/// Pause before the cluster to join is asked again.
const JOIN_PAUSE: Duration = Duration::from_millis(200);

/// The place of a member that may start.
pub(crate) struct Place {
    pub cluster: ClusterId,
    /// The first members, if this member is one of them. An empty log begins with them.
    pub founders: Vec<(MemberId, String)>,
    /// The members as another one knows them. A log that is behind does not have all of them.
    pub known: Membership,
}

/// The place of a member at `url`. `logged` is the cluster of its log, if it has one.
pub(crate) async fn place(
    settings: &Settings,
    url: &str,
    logged: Option<ClusterId>,
    client: &Client,
) -> Result<Place, StartError> {
    let boot = Boot {
        settings,
        url,
        client,
    };
    match (&settings.origin, logged) {
        (Origin::Bootstrap(members), None) => boot.found(members).await,
        (Origin::Bootstrap(members), Some(cluster)) if cluster == cluster_of(members) => {
            Ok(Place {
                cluster,
                founders: members.clone(),
                known: Membership::default(),
            })
        }
        (Origin::Bootstrap(members), Some(cluster)) => {
            boot.restart(cluster, &boot.others(members)).await
        }
        (Origin::Join(urls), None) => boot.join(urls).await,
        (Origin::Join(urls), Some(cluster)) => boot.restart(cluster, urls).await,
        (Origin::Restart, Some(cluster)) => boot.restart(cluster, &[]).await,
        (Origin::Restart, None) => Err(StartError::Settings(format!(
            "{} has no log; a first start needs `bootstrap` or `join`",
            settings.dir.display()
        ))),
    }
}

/// The id of the cluster with these first members. Members that were given different lists refuse each other.
fn cluster_of(members: &[(MemberId, String)]) -> ClusterId {
    let hash = |(id, url): &(MemberId, String)| MemberId::derive(&[url], &format!(" {id}"), None);
    ClusterId::derive(&members.iter().map(hash).collect::<Vec<_>>())
}

struct Boot<'a> {
    settings: &'a Settings,
    url: &'a str,
    client: &'a Client,
}

impl Boot<'_> {
    async fn found(&self, members: &[(MemberId, String)]) -> Result<Place, StartError> {
        let (id, cluster) = (self.settings.id, cluster_of(members));
        if !members.contains(&(id, self.url.into())) {
            return Err(StartError::Settings(format!(
                "`bootstrap` does not list member {id} at {}; a later member uses `join`, and `bind` sets another address \
                 to listen on",
                self.url
            )));
        }
        let (reports, _) = self.ask(&self.others(members)).await;
        let advice = "give all first members the same list, and let a later member use `join`";
        for report in of_cluster(reports, cluster, advice)? {
            self.check_new(&report)?;
        }
        Ok(Place {
            cluster,
            founders: members.to_vec(),
            known: Membership::default(),
        })
    }

    async fn join(&self, urls: &[String]) -> Result<Place, StartError> {
        let (id, deadline) = (self.settings.id, Instant::now() + self.settings.timeout);
        loop {
            let (reports, errors) = self.ask(urls).await;
            let is_silent = reports.is_empty();
            let mut listing = None;
            for report in reports {
                self.check_new(&report)?;
                listing = report
                    .membership
                    .member(id)
                    .map(|own| (own.url, report))
                    .or(listing);
            }
            match listing {
                Some((url, report)) if url == self.url => {
                    return Ok(Place {
                        cluster: ClusterId(report.cluster),
                        founders: Vec::new(),
                        known: report.membership,
                    });
                }
                Some((url, _)) => {
                    let text = format!(
                        "the cluster has member {id} at {url}, but it listens at {}",
                        self.url
                    );
                    return Err(StartError::Settings(text));
                }
                // The member that was asked may not have applied the addition yet.
                None if Instant::now() < deadline => sleep(JOIN_PAUSE).await,
                None if is_silent => return Err(StartError::Unreachable(errors.join("; "))),
                None => return Err(StartError::NotAdded(id)),
            }
        }
    }

    /// No answer is needed: the others may be down, too.
    async fn restart(&self, cluster: ClusterId, urls: &[String]) -> Result<Place, StartError> {
        let (reports, _) = self.ask(urls).await;
        let advice = format!(
            "check that {} is the directory of this cluster",
            self.settings.dir.display()
        );
        let reports = of_cluster(reports, cluster, &advice)?;
        let newest = reports.into_iter().max_by_key(|report| report.applied);
        let known = newest.map(|report| report.membership).unwrap_or_default();
        Ok(Place {
            cluster,
            founders: Vec::new(),
            known,
        })
    }

    /// Checks that this member, which has no log, never had one.
    fn check_new(&self, report: &Report) -> Result<(), StartError> {
        let Settings { id, dir, .. } = self.settings;
        if report.membership.is_removed(*id) {
            return Err(StartError::Removed);
        } else if report
            .membership
            .member(*id)
            .is_some_and(|member| member.has_started)
        {
            let text = format!(
                "member {id} has run in this cluster, but {} has no log",
                dir.display()
            );
            return Err(StartError::LostData(text));
        }
        Ok(())
    }

    fn others(&self, members: &[(MemberId, String)]) -> Vec<String> {
        let others = members.iter().filter(|(id, _)| *id != self.settings.id);
        others.map(|(_, url)| url.clone()).collect()
    }

    async fn ask(&self, urls: &[String]) -> (Vec<Report>, Vec<String>) {
        let others: Vec<_> = urls
            .iter()
            .filter(|url| *url != self.url)
            .cloned()
            .collect();
        let (mut reports, mut errors) = (Vec::new(), Vec::new());
        for answer in port::ask(self.client, &others, self.settings.report_timeout()).await {
            match answer {
                Ok(report) => reports.push(report),
                Err(error) => errors.push(error),
            }
        }
        if others.is_empty() {
            errors.push("`join` has no URL of another member".into());
        }
        (reports, errors)
    }
}

/// The reports from this cluster. It is an error if there are only others.
fn of_cluster(
    mut reports: Vec<Report>,
    cluster: ClusterId,
    advice: &str,
) -> Result<Vec<Report>, StartError> {
    let stranger = reports
        .extract_if(.., |report| report.cluster != cluster.0)
        .last();
    match stranger {
        Some(other) if reports.is_empty() => Err(StartError::Mismatch(format!(
            "this member is of cluster {cluster}, but member {:x} runs in cluster {:x}; {advice}",
            other.id, other.cluster
        ))),
        _ => Ok(reports),
    }
}
