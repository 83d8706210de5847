//! Parses `--initial-cluster` and validates it before a member bootstraps or joins a cluster (etcd:
//! server/config/config.go, `VerifyBootstrap`; api/membership/cluster.go).
//!
//! Invariant: all members derive the same IDs from the same list, regardless of its order.

use std::collections::{BTreeMap, BTreeSet};

use go_fmt::quoted;
use kvstore::membership::Member;
use transport_core::{ClusterId, MemberId};

pub use super::resolve::{Resolver, SystemResolver, same_urls};
use super::url::{self, Url, UrlError};

/// An error that prevents bootstrapping or joining a cluster. The messages match etcd's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The list contains an invalid URL.
    #[error(
        "error setting up initial cluster: {0}; --initial-cluster has the form name=http://host:port, comma separated"
    )]
    Url(#[from] UrlError),
    /// This member is not in the list.
    #[error(
        "couldn't find local name {} in the initial cluster configuration; --initial-cluster must list this member \
         by its --name", quoted(.0))]
    LocalMissing(String),
    /// The list contains a URL for this member that the member does not advertise.
    #[error(
        "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={advertised} ({reason})"
    )]
    NotAdvertised {
        /// The missing URLs as `name=url`.
        missing: String,
        /// The advertised URLs.
        advertised: String,
        /// How the lists differ.
        reason: String,
    },
    /// This member advertises a URL that is not in the list.
    #[error(
        "--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={listed}"
    )]
    NotListed {
        /// The missing URLs.
        missing: String,
        /// The advertised URLs as `name=url`.
        listed: String,
    },
    /// Two members have the same URL.
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    /// The list is empty.
    #[error("initial cluster unset and no discovery URL found")]
    Empty,
    /// Two members have the same ID, or a member has ID 0.
    #[error("member exists with identical ID {0}")]
    DuplicateId(MemberId),
    /// The running cluster and the list have different numbers of members.
    #[error("error validating peerURLs {0}: member count is unequal")]
    MemberCount(String),
    /// A member of the running cluster is not in the list.
    #[error(
        "error validating peerURLs {existing}: PeerURLs: no match found for existing member ({id}, [{urls}]), \
         last resolver error ({reason})"
    )]
    NoMatch {
        /// The members of the running cluster.
        existing: String,
        /// The missing member.
        id: MemberId,
        /// The missing member's peer URLs.
        urls: String,
        /// Why the last entry of `--initial-cluster` did not match that member.
        reason: String,
    },
}

/// The parsed `--initial-cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialCluster {
    members: BTreeMap<String, Vec<Url>>,
}

impl InitialCluster {
    /// Parses `name=url,…`. Repeating a name gives that member several URLs.
    pub fn parse(text: &str) -> Result<InitialCluster, ClusterError> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (name, url) = pair.split_once('=').unwrap_or((pair, ""));
            members.entry(name.into()).or_default().push(url.parse()?);
        }
        for urls in members.values_mut() {
            urls.sort();
        }
        Ok(InitialCluster { members })
    }

    /// Checks that this member may bootstrap the cluster.
    pub fn verify_bootstrap(
        &self,
        name: &str,
        advertised: &[Url],
        resolver: &impl Resolver,
    ) -> Result<(), ClusterError> {
        let listed = self
            .members
            .get(name)
            .ok_or_else(|| ClusterError::LocalMissing(name.into()))?;
        verify_advertised_urls(name, listed, advertised, resolver)?;
        self.verify_unique()?;
        if self.members.is_empty() {
            Err(ClusterError::Empty)
        } else {
            Ok(())
        }
    }

    /// Checks that this member may join a running cluster, before it contacts that cluster.
    pub fn verify_join(&self, name: &str) -> Result<(), ClusterError> {
        if !self.members.contains_key(name) {
            return Err(ClusterError::LocalMissing(name.into()));
        }
        self.verify_unique()
    }

    fn verify_unique(&self) -> Result<(), ClusterError> {
        let mut seen = BTreeSet::new();
        let mut urls = self.members.values().flatten();
        if urls.all(|url| seen.insert(url)) {
            Ok(())
        } else {
            Err(ClusterError::DuplicateUrl(self.to_string()))
        }
    }

    /// Returns the members of a new cluster, sorted by ID. The initial log entries add them in this order.
    pub fn members(&self, token: &str) -> Result<Vec<Member>, ClusterError> {
        let members = self.members.iter().map(|(name, urls)| {
            let peer_urls = url::strings(urls);
            Member {
                id: MemberId::derive(&peer_urls, token, None),
                name: name.clone(),
                peer_urls,
                ..Member::default()
            }
        });
        let mut members: Vec<Member> = members.collect();
        members.sort_by_key(|member| member.id);
        // 0 is not a valid member ID.
        let mut previous_id = MemberId(0);
        for member in &members {
            if member.id == previous_id {
                return Err(ClusterError::DuplicateId(previous_id));
            }
            previous_id = member.id;
        }
        Ok(members)
    }

    /// Computes the ID of a new cluster with these members.
    pub fn cluster_id(members: &[Member]) -> ClusterId {
        ClusterId::derive(&members.iter().map(|member| member.id).collect::<Vec<_>>())
    }

    /// The sorted peer URLs of all members except `name`.
    pub fn remote_urls(&self, name: &str) -> Vec<String> {
        let others = self.members.iter().filter(|(other, _)| *other != name);
        let mut urls: Vec<String> = others.flat_map(|(_, urls)| url::strings(urls)).collect();
        urls.sort();
        urls
    }

    /// Learns the IDs of the listed members by matching their URLs against the running cluster's members. May block.
    pub fn join(
        &self,
        existing: &[(MemberId, Vec<String>)],
        resolver: &impl Resolver,
    ) -> Result<Vec<Member>, ClusterError> {
        let describe = || {
            let members: Vec<String> = existing
                .iter()
                .map(|(id, urls)| format!("{{id:{id} peerURLs:[{}]}}", urls.join(" ")))
                .collect();
            format!("[{}]", members.join(" "))
        };
        if existing.len() != self.members.len() {
            return Err(ClusterError::MemberCount(describe()));
        }
        let mut members_with_ids = Vec::new();
        for (id, urls) in existing {
            let mut reason = String::from("<nil>");
            let name = self.members.iter().find(|(_, listed)| {
                match same_urls(urls, &url::strings(listed), resolver) {
                    Ok(()) => true,
                    Err(difference) => {
                        reason = difference;
                        false
                    }
                }
            });
            match name {
                Some((name, listed)) => {
                    members_with_ids.push(Member {
                        id: *id,
                        name: name.clone(),
                        peer_urls: url::strings(listed),
                        ..Member::default()
                    });
                }
                None => {
                    let urls = urls.join(" ");
                    return Err(ClusterError::NoMatch {
                        existing: describe(),
                        id: *id,
                        urls,
                        reason,
                    });
                }
            }
        }
        members_with_ids.sort_by_key(|member| member.id);
        Ok(members_with_ids)
    }
}

impl std::fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let pairs = self
            .members
            .iter()
            .flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
        let mut pairs: Vec<String> = pairs.collect();
        pairs.sort();
        f.write_str(&pairs.join(","))
    }
}

fn verify_advertised_urls(
    name: &str,
    listed: &[Url],
    advertised: &[Url],
    resolver: &impl Resolver,
) -> Result<(), ClusterError> {
    let mut advertised = url::strings(advertised);
    let listed = url::strings(listed);
    advertised.sort();
    let Err(reason) = same_urls(&advertised, &listed, resolver) else {
        return Ok(());
    };
    let format_named = |urls: &[String]| {
        let urls = urls.iter().map(|url| format!("{name}={url}"));
        urls.collect::<Vec<_>>().join(",")
    };
    let mut missing = listed.clone();
    missing.retain(|url| !advertised.contains(url));
    if !missing.is_empty() {
        return Err(ClusterError::NotAdvertised {
            missing: format_named(&missing),
            advertised: advertised.join(","),
            reason,
        });
    }
    let listed_names = format_named(&advertised);
    advertised.retain(|url| !listed.contains(url));
    Err(ClusterError::NotListed {
        missing: advertised.join(","),
        listed: listed_names,
    })
}

#[cfg(test)]
mod tests {
    use std::{io, net::SocketAddr};

    use super::*;

    /// Resolves `a` and `b` to 10.0.0.1 and never retries.
    struct FakeResolver;

    impl Resolver for FakeResolver {
        fn resolve(&self, host_port: &str) -> io::Result<BTreeSet<SocketAddr>> {
            if let Ok(address) = host_port.parse() {
                return Ok(BTreeSet::from([address]));
            }
            match host_port.split_once(':') {
                Some(("a" | "b", port)) => Ok(BTreeSet::from([format!("10.0.0.1:{port}")
                    .parse()
                    .unwrap()])),
                _ => Err(io::ErrorKind::NotFound.into()),
            }
        }

        fn pause(&self) -> bool {
            false
        }
    }

    fn cluster(text: &str) -> InitialCluster {
        InitialCluster::parse(text).unwrap()
    }

    fn urls(text: &str) -> Vec<Url> {
        Url::parse_list(text).unwrap()
    }

    #[test]
    fn ids_match_a_real_etcd_cluster() {
        let text = "n2=http://127.0.0.1:41321,n0=http://127.0.0.1:41301,n1=http://127.0.0.1:41311";
        let members = cluster(text).members("tok-x").unwrap();
        let names: Vec<_> = members
            .iter()
            .map(|member| (member.name.as_str(), member.id.to_string()))
            .collect();
        let expected = [
            ("n0", "5696c2ec878f0ce2"),
            ("n2", "a0d9fd87f9188517"),
            ("n1", "bab344ef759be6ee"),
        ];
        assert_eq!(names, expected.map(|(name, id)| (name, id.to_string())));
        assert_eq!(
            InitialCluster::cluster_id(&members).to_string(),
            "e4118c23a9498efd"
        );
    }

    #[test]
    fn a_name_may_have_several_urls() {
        let cluster = cluster("x=http://h:2,y=http://i:1,,x=http://h:1");
        assert_eq!(
            cluster.to_string(),
            "x=http://h:1,x=http://h:2,y=http://i:1"
        );
        assert_eq!(cluster.remote_urls("y"), ["http://h:1", "http://h:2"]);
    }

    #[test]
    fn invalid_initial_cluster_errors_match_etcd() {
        let local = "http://127.0.0.1:30001";
        let cases = [
            (
                format!("bar={local}"),
                local,
                "couldn't find local name \"foo\" in the initial cluster configuration".to_string(),
            ),
            (
                format!("bar={local},foo={local}"),
                local,
                format!("initial cluster bar={local},foo={local} has duplicate url"),
            ),
            (
                format!("foo={local}"),
                "http://localhost:2380",
                format!(
                    "--initial-cluster has foo={local} but missing from --initial-advertise-peer-urls=\
                     http://localhost:2380 (resolved urls: \"http://localhost:2380\" != \"{local}\")"
                ),
            ),
            (
                format!("foo={local},foo=http://127.0.0.1:30004"),
                local,
                format!(
                    "--initial-cluster has foo=http://127.0.0.1:30004 but missing from --initial-advertise-peer-urls=\
                     {local} (len([\"{local}\"]) != len([\"{local}\" \"http://127.0.0.1:30004\"]))"
                ),
            ),
            (
                format!("foo={local}"),
                "http://127.0.0.1:30001,http://127.0.0.1:30004",
                format!(
                    "--initial-advertise-peer-urls has http://127.0.0.1:30004 but missing from \
                     --initial-cluster=foo={local},foo=http://127.0.0.1:30004"
                ),
            ),
        ];
        for (list, advertised, message) in cases {
            let result = cluster(&list).verify_bootstrap("foo", &urls(advertised), &FakeResolver);
            let error = result.unwrap_err().to_string();
            assert!(error.starts_with(&message), "{list}: {error}");
        }
        let message =
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ";
        let error = InitialCluster::parse("foo").unwrap_err().to_string();
        assert!(error.starts_with(message), "{error}");
    }

    #[test]
    fn urls_that_resolve_to_the_same_address_are_equal() {
        let cluster = cluster("foo=http://a:1");
        for advertised in ["http://a:1", "http://b:1", "http://10.0.0.1:1"] {
            assert_eq!(
                cluster.verify_bootstrap("foo", &urls(advertised), &FakeResolver),
                Ok(()),
                "{advertised}"
            );
        }
        for advertised in ["http://a:2", "https://a:1", "http://unknown:1"] {
            assert!(
                cluster
                    .verify_bootstrap("foo", &urls(advertised), &FakeResolver)
                    .is_err(),
                "{advertised}"
            );
        }
    }

    #[test]
    fn joining_takes_the_ids_of_the_existing_cluster() {
        let cluster = cluster("old=http://a:1,new=http://a:2");
        let existing = [
            (MemberId(9), vec!["http://10.0.0.1:2".into()]),
            (MemberId(3), vec!["http://b:1".to_string()]),
        ];
        let members = cluster.join(&existing, &FakeResolver).unwrap();
        let ids: Vec<_> = members
            .iter()
            .map(|member| (member.id.0, member.name.as_str()))
            .collect();
        assert_eq!(ids, [(3, "old"), (9, "new")]);

        let error = cluster
            .join(&existing[..1], &FakeResolver)
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            "error validating peerURLs [{id:9 peerURLs:[http://10.0.0.1:2]}]: member count is unequal"
        );
        let mismatched_members = [
            existing[0].clone(),
            (MemberId(3), vec!["http://b:7".to_string()]),
        ];
        let error = cluster
            .join(&mismatched_members, &FakeResolver)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("no match found for existing member (3, [http://b:7])"),
            "{error}"
        );
        assert!(cluster.verify_join("absent").is_err());
    }
}
