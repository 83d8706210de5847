//! Guards against `--force-new-cluster` on several members. Members tend to share their configuration, and with that
//! flag each of them would become a cluster of its own.

use std::{collections::BTreeSet, sync::Arc};

use node_config::{Config, url};
use node_host::listen::PeerListener;
use node_member_core::{peer_port::PeerSecurity, peers::peer_client::PeerClient};
use tokio::time::{Instant, sleep};
use transport_core::MemberId;
use transport_http::{client::Client, net::Connector};

use crate::{
    context::RETRY_DELAY,
    data::DataState,
    data_dir::DataDir,
    decision::members_file::{classify, describe_other_urls},
    error::HealError,
    list::ListFile,
    listener::{LISTEN_DURATION, PassiveListener},
    report::{PeerResponses, Report, Response, State},
    stored::StoredMember,
};

/// Announces the forced start on the peer port for a moment, and fails if another listed member is running or makes the
/// same announcement.
pub async fn check_forced_start(
    config: &Config,
    listeners: Vec<PeerListener>,
    network: Arc<dyn Connector>,
) -> Result<(), HealError> {
    let Some(settings) =
        (config.healing.as_ref()).and_then(|healing| healing.members_file.as_ref())
    else {
        return Ok(());
    };
    tracing::warn!(
        "members file: the list is ignored until this member is restarted without --force-new-cluster"
    );
    let list = ListFile::new(settings.path.clone(), 1).read().await;
    let listed_members = list.iter().flat_map(|list| &list.0);
    let mut urls: BTreeSet<_> = listed_members
        .flat_map(|listed_member| listed_member.urls.clone())
        .collect();
    let report = Report {
        name: config.name.clone(),
        urls: url::strings(&config.advertise_peer_urls),
        list: None,
        state: State::Forcing,
    };
    urls.retain(|url| !report.urls.contains(url));
    let listener = PassiveListener::default();
    let timeout = config.peer_dial_timeout();
    listener.set_report(Some(report.json()));
    let security = PeerSecurity::load(config, &Default::default(), network)?;
    let peers = PeerClient::new(Client::with_connector(security.connector(), timeout), None);
    let query_loop = async {
        // Keep announcing after a conflict is found, so that the other member finds it too.
        let started = Instant::now();
        let mut conflict = None;
        while started.elapsed() < LISTEN_DURATION {
            let mut peer_responses = PeerResponses::default();
            peer_responses
                .query(&peers, urls.clone(), MemberId::default(), timeout)
                .await;
            conflict = conflict.or(peer_responses
                .0
                .into_iter()
                .find(|(_, response)| is_conflict(response)));
            sleep(RETRY_DELAY).await;
        }
        conflict.map_or(Ok(()), |(url, _)| Err(HealError::OthersRunning(url)))
    };
    tokio::select! {
        result = query_loop => result,
        never = listener.listen(listeners, &config.listen_peer_urls, security.tls().cloned()) => match never {},
    }
}

/// Rejects data with other peer URLs, because a forced start keeps the IDs and has no peer that could confirm a move.
/// Otherwise, discards the record of any other cluster that the member has seen, because the operator has chosen this
/// data.
pub(crate) async fn accept_forced_data(
    config: &Config,
    stored: &StoredMember,
) -> Result<(), HealError> {
    if let Some(DataState::OtherUrls(ids, urls)) = classify(config, stored) {
        return Err(HealError::OtherUrls(describe_other_urls(
            config, ids, &urls,
        )));
    }
    let id = stored.ids.node_id;
    DataDir::from_config(config)
        .run_blocking(move |dir| dir.save_conflicts(id, &Default::default()))
        .await
}

fn is_conflict(response: &Response) -> bool {
    response.cluster().is_some() || matches!(response.state(), Some(State::Forcing))
}
