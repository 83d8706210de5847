//! `etcdctl du`: queries one member for the keys that fill its database.
//!
//! Invariant: the command never takes a snapshot, because that would silence the alert for missing backups.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt, path::Path};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kvstore::pb::{
    etcdserverpb::{MemberListRequest, StatusRequest},
    nodebinpb::SpaceRequest,
};
use node_cli::{
    client::{LONG_TIMEOUT, SHORT_TIMEOUT, is_denied, is_unimplemented, per_endpoint_clients},
    names::{KeyFormat, escaped, parse_prefix},
};
use node_client::{Client, Error};
use node_etcdutl::du::{Origin, render};

use super::{Context, Failure, Format, Outcome, print};

const UNSUPPORTED_MESSAGE: &str = "du needs a node-bin member, but the endpoint is upstream etcd, an older node-bin, or a proxy \
    with a namespace.\nRun `etcdutl du` on a recent backup instead, or on a new snapshot:\n  \
    etcdctl snapshot save snapshot.db\n  etcdutl du snapshot.db";

pub(super) async fn du(cx: Context) -> Outcome {
    let request = SpaceRequest {
        prefix: parse_prefix(&cx.args.positional(0)).into(),
        limit: cx.args.row_limit()? as u32,
    };
    // The scan may be queued behind other long reads.
    let timeout = cx
        .connection
        .effective_command_timeout()
        .unwrap_or(LONG_TIMEOUT);
    let client = cx
        .client
        .with_timeout(timeout)
        .with_retry_timeout(SHORT_TIMEOUT);
    let mut result = client.call(request.clone()).await;
    if result.as_ref().is_err_and(is_unimplemented) {
        // In a mixed cluster, another endpoint may be a node-bin member.
        for (_, member) in per_endpoint_clients(&client, cx.connection.endpoints())? {
            let fallback = member.call(request.clone()).await;
            if fallback.as_ref().err().is_none_or(is_denied) {
                result = fallback;
                break;
            }
        }
    }
    let report = result.map_err(|error| match error {
        _ if is_unimplemented(&error) => Failure::new(1, UNSUPPORTED_MESSAGE),
        _ if is_denied(&error) => {
            Failure::from(error).context("du needs a user with the root role")
        }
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
    let endpoints = per_endpoint_clients(
        &client.with_timeout(SHORT_TIMEOUT),
        cx.connection.endpoints(),
    )?;
    let origin = fetch_origin(report.header.unwrap_or_default().member_id, &endpoints).await;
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
async fn fetch_origin(id: u64, endpoints: &[(String, Client)]) -> Origin {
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
        omission: Some("this member's alarms and leader, because its status could not be read"),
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
            origin.omission = (status.leader == 0)
                .then_some("any writes that this member has missed, because it has no leader");
            break;
        }
    }
    origin
}
