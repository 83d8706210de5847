//! [`MemberBuilder`], which configures and starts an embedded member (etcd: server/embed).
//!
//! Invariant: an embedded member listens only on the URLs it is given, and ignores `ETCD_*` environment variables.

use std::{fmt::Display, path::Path};

use node_config::{ClusterState, Config, LoadError};
use node_host::listen::PeerNetwork;
use node_telemetry::{log, metrics::Metrics};

use crate::{
    member::Member,
    start::{self, EmbedError, PortZero, StartOptions},
};

impl Member {
    /// Returns a builder for a new member.
    pub fn builder() -> MemberBuilder {
        MemberBuilder::default()
    }
}

/// Configures an embedded member. Settings without a dedicated method are passed as etcd flags; see
/// [`flag`](Self::flag).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct MemberBuilder {
    /// The peer URLs to listen on, separated by commas as in `--listen-peer-urls`.
    listen_peer_urls: String,
    listen_client_urls: String,
    /// All other settings, as `--name=value`.
    flags: Vec<String>,
}

impl MemberBuilder {
    /// Sets the member's name, which must be unique within the cluster.
    pub fn name(self, name: impl Display) -> Self {
        self.set("name", name)
    }

    /// Sets the directory for the WAL and the database. Defaults to `NAME.etcd` in the working directory.
    pub fn data_dir(self, path: impl AsRef<Path>) -> Self {
        self.set("data-dir", path.as_ref().display())
    }

    /// Sets the URLs to listen on for peer traffic. A single-member cluster needs none.
    ///
    /// A member that bootstraps a cluster alone may use port 0, and [`Member::peer_urls`] then returns the port that it
    /// got. The cluster records that URL, so use it instead of port 0 when you restart the member.
    pub fn listen_peer_urls(mut self, urls: impl IntoIterator<Item = impl Display>) -> Self {
        self.listen_peer_urls = comma_separated(urls);
        self
    }

    /// Sets the peer URLs that are advertised to other members. Defaults to the listen URLs, which does not work when
    /// listening on `0.0.0.0`.
    pub fn advertise_peer_urls(self, urls: impl IntoIterator<Item = impl Display>) -> Self {
        self.set("initial-advertise-peer-urls", comma_separated(urls))
    }

    /// Sets the URLs to listen on for client traffic. If there are none, the member is reachable only through
    /// [`Member::client`]. The same URLs are advertised unless `--advertise-client-urls` is set.
    ///
    /// With port 0, the operating system chooses a free port, which [`Member::client_urls`] returns.
    pub fn listen_client_urls(mut self, urls: impl IntoIterator<Item = impl Display>) -> Self {
        self.listen_client_urls = comma_separated(urls);
        self
    }

    /// Sets the name and peer URL of every member, including this one. Defaults to a single-member cluster.
    pub fn initial_cluster(
        self,
        members: impl IntoIterator<Item = (impl Display, impl Display)>,
    ) -> Self {
        let members = members.into_iter();
        let members = members.map(|(name, url)| format!("{name}={url}"));
        self.set("initial-cluster", comma_separated(members))
    }

    /// Sets whether this member bootstraps a new cluster or joins an existing one. Has no effect if the data directory
    /// already contains a WAL.
    pub fn initial_cluster_state(self, state: ClusterState) -> Self {
        let state = match state {
            ClusterState::New => "new",
            ClusterState::Existing => "existing",
        };
        self.set("initial-cluster-state", state)
    }

    /// Adds any etcd flag with its value, such as `--snapshot-count=1000`. Log output flags have no effect, because the
    /// member logs through `tracing`. All of the member's threads emit log events, so a subscriber that blocks can
    /// trigger a leader election. [`log::init_queued`] in `node-telemetry` installs a non-blocking subscriber. Depend
    /// on that crate with `default-features = false`, or it builds the profiler.
    pub fn flag(mut self, flag: impl Into<String>) -> Self {
        self.flags.push(flag.into());
        self
    }

    fn set(self, name: &str, value: impl Display) -> Self {
        self.flag(format!("--{name}={value}"))
    }

    /// Starts the member. Call this inside a tokio runtime.
    ///
    /// The member may not have joined its cluster yet when this returns. Use [`Member::ready`] to wait for that.
    pub async fn start(self) -> Result<Member, EmbedError> {
        self.start_on(PeerNetwork::default()).await
    }

    /// Like [`start`](Self::start), but uses a custom network for peer traffic.
    pub async fn start_on(self, network: PeerNetwork) -> Result<Member, EmbedError> {
        let flags = self.into_flags();
        let mut notes = Vec::new();
        let config = node_config::embedded(&flags, &mut notes)?;
        check_supported(&config)?;
        log::announce(&notes, &flags);
        log::warn_about_config_file(&config);
        let options = StartOptions {
            port_zero: PortZero::Replace,
            ..StartOptions::unsupervised()
        };
        let listens_for_peers = !config.listen_peer_urls.is_empty() || network.accepted.is_some();
        let running = start::start(config, Metrics::new()?, network, options).await?;
        Ok(Member::new(running, listens_for_peers))
    }

    fn into_flags(self) -> Vec<String> {
        let peer_flags = ["listen-peer-urls", "initial-advertise-peer-urls"];
        let client_flags = ["listen-client-urls", "advertise-client-urls"];
        let mut flags = url_flags(peer_flags, &self.listen_peer_urls);
        flags.extend(url_flags(client_flags, &self.listen_client_urls));
        // The last occurrence of a flag wins, so append the user's flags last to let them override the advertised URLs.
        flags.extend(self.flags);
        flags
    }
}

/// Rejects the settings that an embedded member cannot honour.
fn check_supported(config: &Config) -> Result<(), LoadError> {
    let missing_feature = |flag: &str, feature: &str| {
        format!(
            "{flag} needs the `{feature}` feature of the node-embed crate; enable it in your Cargo.toml"
        )
    };
    let reason = if config.healing.is_some() {
        "--self-heal and --members-file are not supported for an embedded member, because they need to restart it".into()
    } else if config.backup.is_some() && !cfg!(feature = "backup") {
        missing_feature("--backup-url", "backup")
    } else if config.has_pprof_flag() && !cfg!(feature = "profiler") {
        missing_feature("--enable-pprof", "profiler")
    } else {
        return Ok(());
    };
    Err(LoadError::Invalid(reason))
}

/// Flags to listen on these URLs and to advertise them.
fn url_flags(names: [&str; 2], urls: &str) -> Vec<String> {
    let names = names.iter().filter(|_| !urls.is_empty());
    names.map(|name| format!("--{name}={urls}")).collect()
}

fn comma_separated(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(",")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use node_go::url;

    use super::*;

    fn config(builder: MemberBuilder) -> Config {
        node_config::embedded(&builder.into_flags(), &mut Vec::new()).unwrap()
    }

    #[test]
    fn a_member_listens_only_on_given_urls() {
        let without_urls = config(Member::builder().name("m"));
        assert!(
            without_urls.listen_peer_urls.is_empty() && without_urls.listen_client_urls.is_empty()
        );
        assert!(without_urls.advertise_client_urls.is_empty());

        let builder = Member::builder()
            .name("m")
            .listen_peer_urls(["http://127.0.0.1:1"]);
        let with_urls = config(builder.clone().listen_client_urls(["http://127.0.0.1:2"]));
        assert_eq!(
            url::strings(&with_urls.listen_peer_urls),
            ["http://127.0.0.1:1"]
        );
        assert_eq!(
            url::strings(&with_urls.listen_client_urls),
            ["http://127.0.0.1:2"]
        );
        // Other members learn the same URLs.
        assert_eq!(
            url::strings(&with_urls.advertise_client_urls),
            ["http://127.0.0.1:2"]
        );
        assert_eq!(with_urls.initial_cluster, "m=http://127.0.0.1:1");

        let with_advertised_url = builder.advertise_peer_urls(["http://10.0.0.1:1"]);
        assert_eq!(
            config(with_advertised_url).initial_cluster,
            "m=http://10.0.0.1:1"
        );
    }

    #[tokio::test]
    async fn an_embedded_member_rejects_self_heal() {
        let error = Member::builder().flag("--self-heal").start().await.err();
        assert_matches!(error, Some(EmbedError::Config(_)));
    }

    #[test]
    fn settings_become_flags() {
        let members = [("a", "http://127.0.0.1:1"), ("b", "http://127.0.0.1:2")];
        let builder = Member::builder()
            .name("b")
            .data_dir("/data")
            .initial_cluster(members)
            .initial_cluster_state(ClusterState::Existing)
            .flag("--snapshot-count=1000");
        let config = config(builder);
        assert_eq!(config.data_dir, Path::new("/data"));
        assert_eq!(
            config.initial_cluster,
            "a=http://127.0.0.1:1,b=http://127.0.0.1:2"
        );
        assert_eq!(config.initial_cluster_state, ClusterState::Existing);
        assert_eq!(config.snapshot_count, 1000);
    }
}
