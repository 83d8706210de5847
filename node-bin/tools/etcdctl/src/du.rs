//! `etcdctl du`: asks one member which keys fill its database.
//!
//! Invariant: the command never takes a snapshot, because that would silence the alert for missing backups.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, path::Path};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kvstore::pb::{
    etcdserverpb::{MemberListRequest, StatusRequest},
    nodebinpb::SpaceRequest,
};
use node_cli::{
    client::{LONG, SHORT, each_member, is_denied, is_unimplemented},
    names::{KeyFormat, escaped, parse_prefix},
};
use node_client::{Client, Error};
use node_etcdutl::du::{Origin, render};

use super::{Context, Failure, Format, Outcome, print};

const NOT_SERVED: &str = "du needs a node-bin member, but the endpoint is upstream etcd, an older node-bin, or a proxy \
    with a namespace.\nRun `etcdutl du` on a recent backup instead, or on a new snapshot:\n  \
    etcdctl snapshot save snapshot.db\n  etcdutl du snapshot.db";

pub(super) async fn du(cx: Context) -> Outcome {
    let request = SpaceRequest {
        prefix: parse_prefix(&cx.given.word(0)).into(),
        limit: cx.given.row_limit()? as u32,
    };
    // The scan may be queued behind other long reads.
    let timeout = cx.connection.limit().unwrap_or(LONG);
    let client = cx.cluster.with_timeout(timeout).with_patience(SHORT);
    let mut outcome = client.call(request.clone()).await;
    if outcome.as_ref().is_err_and(is_unimplemented) {
        // In a mixed cluster, another endpoint may be a node-bin member.
        for (_, member) in each_member(&client, cx.connection.endpoints())? {
            let other = member.call(request.clone()).await;
            if other.as_ref().err().is_none_or(is_denied) {
                outcome = other;
                break;
            }
        }
    }
    let report = outcome.map_err(|error| match error {
        _ if is_unimplemented(&error) => Failure::new(1, NOT_SERVED),
        _ if is_denied(&error) => Failure::from(error).within("du needs a user with the root role"),
        Error::Timeout(_)
            if cx.connection.has_user() && !matches!(error.cause(), Error::Connect { .. }) =>
        {
            Failure::new(
                1,
                format!("{error}; password authentication needs a leader"),
            )
        }
        _ => error.into(),
    })?;
    if report.keys.is_empty() && Path::new(OsStr::from_bytes(&request.prefix)).exists() {
        let path = escaped(&request.prefix);
        eprintln!(
            "Note: {path} was used as a key prefix. To read a file, run `etcdutl du {path}`."
        );
    }
    let endpoints = each_member(&client.with_timeout(SHORT), cx.connection.endpoints())?;
    let origin = describe(report.header.unwrap_or_default().member_id, &endpoints).await;
    let format = KeyFormat { is_hex: cx.is_hex };
    print(render(
        &report,
        &request.prefix,
        &origin,
        format,
        cx.format == Format::Json,
    ))
}

/// Requests the status of the member that sent the report, which may be behind any of the endpoints.
async fn describe(id: u64, endpoints: &[(String, Client)]) -> Origin {
    let mut responses: FuturesUnordered<_> = endpoints
        .iter()
        .map(|(_, client)| async move {
            let list = MemberListRequest {
                linearizable: false,
            };
            tokio::join!(client.call(StatusRequest {}), client.call(list))
        })
        .collect();
    let mut origin = Origin {
        member: Some(format!("{id:x}")),
        is_full: None,
        unseen: Some("this member's alarms and leader, because its status could not be read"),
    };
    while let Some((status, list)) = responses.next().await {
        let mut members = list.iter().flat_map(|list| &list.members);
        if let Some(member) = members.find(|member| member.id == id && !member.name.is_empty()) {
            origin.member = Some(escaped(&member.name));
        }
        if let Ok(status) = status
            && status.header.unwrap_or_default().member_id == id
        {
            // The Alarm RPC would need a leader.
            origin.is_full = Some(
                status
                    .errors
                    .iter()
                    .any(|error| error.contains("alarm:NOSPACE")),
            );
            origin.unseen = (status.leader == 0)
                .then_some("any writes that this member has missed, because it has no leader");
            break;
        }
    }
    origin
}
