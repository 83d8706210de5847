//! Replaces port 0 in a member's URLs with the ports that the operating system has assigned.

use node_config::{Config, Url};

use super::{ClientListener, Listeners, ListeningSocket, PeerListener, group_by_socket};

/// A listen URL with port 0, and the port that its socket got.
struct Assignment {
    url: Url,
    port: u16,
}

impl Listeners {
    /// Replaces port 0 in the listen URLs, the advertised URLs and `--initial-cluster`. These sockets must have been
    /// bound for `config`.
    pub fn record_ports(&self, config: &mut Config) {
        let peer_sockets = self.peers.iter().filter_map(|listener| match listener {
            PeerListener::Socket(socket) => Some(socket),
            PeerListener::Given(_) => None,
        });
        let peers = assignments(config.listen_peer_urls.iter().zip(peer_sockets));
        let clients = client_assignments(&config.listen_client_urls, &self.clients);
        let http = client_assignments(&config.listen_client_http_urls, &self.client_http);
        let metrics = client_assignments(&config.listen_metrics_urls, &self.metrics);
        replace_all(&mut config.listen_peer_urls, &peers);
        replace_all(&mut config.advertise_peer_urls, &peers);
        replace_all(&mut config.listen_client_urls, &clients);
        replace_all(&mut config.advertise_client_urls, &clients);
        replace_all(&mut config.listen_client_http_urls, &http);
        replace_all(&mut config.listen_metrics_urls, &metrics);
        let members = config.initial_cluster.split(',').map(|member| {
            let replaced = member.split_once('=').and_then(|(name, url)| {
                let url = replace(&url.parse().ok()?, &peers)?;
                Some(format!("{name}={url}"))
            });
            replaced.unwrap_or_else(|| member.to_owned())
        });
        config.initial_cluster = members.collect::<Vec<_>>().join(",");
    }
}

fn client_assignments(urls: &[Url], listeners: &[ClientListener]) -> Vec<Assignment> {
    let sockets = group_by_socket(urls).zip(listeners);
    assignments(
        sockets.flat_map(|(urls, listener)| urls.into_iter().map(|url| (url, &listener.socket))),
    )
}

fn assignments<'a>(
    sockets: impl Iterator<Item = (&'a Url, &'a ListeningSocket)>,
) -> Vec<Assignment> {
    let port_zero_sockets = sockets.filter(|(url, _)| url.has_port_zero());
    let assignments = port_zero_sockets.filter_map(|(url, socket)| match socket {
        ListeningSocket::Tcp(listener) => Some(Assignment {
            url: url.clone(),
            port: listener.local_addr().ok()?.port(),
        }),
        ListeningSocket::Unix(_) => None,
    });
    assignments.collect()
}

fn replace_all(urls: &mut [Url], assignments: &[Assignment]) {
    for url in urls {
        if let Some(replaced) = replace(url, assignments) {
            *url = replaced;
        }
    }
}

/// Replaces port 0 in a URL with the port assigned to the identical listen URL. An advertised URL may name another
/// host, so if none is identical, this uses the port of the first listen URL with the same scheme.
fn replace(url: &Url, assignments: &[Assignment]) -> Option<Url> {
    if !url.has_port_zero() {
        return None;
    }
    let same_url = assignments.iter().find(|assignment| assignment.url == *url);
    let same_scheme = || {
        assignments
            .iter()
            .find(|assignment| assignment.url.scheme() == url.scheme())
    };
    let port = same_url.or_else(same_scheme)?.port;
    let text = url.to_string();
    let (scheme_and_host, _) = text.rsplit_once(':')?;
    format!("{scheme_and_host}:{port}").parse().ok()
}

#[cfg(test)]
mod tests {
    use node_config::url::strings;

    use super::*;

    #[tokio::test]
    async fn each_url_gets_the_port_of_its_own_socket() {
        let mut config = Config::from_flags(&[
            "--name=m",
            "--listen-peer-urls=http://127.0.0.1:0",
            "--initial-advertise-peer-urls=http://m.example:0",
            "--listen-client-urls=http://localhost:0,https://127.0.0.1:0,http://127.0.0.1:0",
            "--advertise-client-urls=http://localhost:0,https://m.example:0,http://proxy.example:2379",
            "--listen-metrics-urls=http://127.0.0.1:0",
            "--auto-tls",
        ])
        .unwrap();
        let listeners = Listeners::bind(&config, None).unwrap();
        listeners.record_ports(&mut config);

        let port =
            |socket: &ListeningSocket| socket.address().rsplit_once(':').unwrap().1.to_owned();
        let [PeerListener::Socket(peer)] = &listeners.peers[..] else {
            panic!("expected one peer socket");
        };
        let peer_port = port(peer);
        assert_eq!(
            strings(&config.listen_peer_urls),
            [format!("http://127.0.0.1:{peer_port}")]
        );
        assert_eq!(
            strings(&config.advertise_peer_urls),
            [format!("http://m.example:{peer_port}")]
        );
        assert_eq!(
            config.initial_cluster,
            format!("m=http://m.example:{peer_port}")
        );

        let shared_listener = listeners
            .clients
            .iter()
            .find(|listener| listener.is_secure)
            .unwrap();
        let shared_port = port(&shared_listener.socket);
        let plain_listener = listeners
            .clients
            .iter()
            .find(|listener| !listener.is_secure)
            .unwrap();
        let plain_port = port(&plain_listener.socket);
        let listen_urls = [
            format!("http://127.0.0.1:{shared_port}"),
            format!("http://localhost:{plain_port}"),
            format!("https://127.0.0.1:{shared_port}"),
        ];
        assert_eq!(strings(&config.listen_client_urls), listen_urls);
        let advertise_urls = [
            format!("http://localhost:{plain_port}"),
            "http://proxy.example:2379".to_owned(),
            format!("https://m.example:{shared_port}"),
        ];
        assert_eq!(strings(&config.advertise_client_urls), advertise_urls);
        let metrics_port = port(&listeners.metrics[0].socket);
        assert_eq!(
            strings(&config.listen_metrics_urls),
            [format!("http://127.0.0.1:{metrics_port}")]
        );
    }
}
