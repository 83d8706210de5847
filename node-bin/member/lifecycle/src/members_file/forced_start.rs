//! What a members file adds to a start that makes its member the only voter.

use node_config::Config;

use crate::{
    data::DataState,
    data_dir::DataDir,
    decision::members_file::{classify, describe_other_urls},
    error::HealError,
    list::ListFile,
    stored::StoredMember,
};

/// Returns the peer URLs in the members file, if there is a usable one. An old volume does not know all of them.
pub async fn listed_urls(config: &Config) -> Vec<String> {
    let healing = config.healing.as_ref();
    let Some(settings) = healing.and_then(|healing| healing.members_file.as_ref()) else {
        return Vec::new();
    };
    let list = ListFile::new(settings.path.clone(), 1).read().await;
    let members = list.iter().flat_map(|list| &list.0);
    members.flat_map(|member| member.urls.clone()).collect()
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
    tracing::warn!(
        "members file: the list is ignored until this member is restarted without --force-new-cluster"
    );
    let id = stored.ids.node_id;
    DataDir::from_config(config)
        .run_blocking(move |dir| dir.save_conflicts(id, &Default::default()))
        .await
}
