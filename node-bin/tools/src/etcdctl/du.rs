//! `etcdctl du`: asks one member which keys fill its database.
//!
//! Invariant: the command never takes a snapshot, because that would silence the alert for missing backups.

use kvstore::pb::{etcdserverpb::StatusRequest, nodebinpb::SpaceRequest};

use super::{Context, Failure, Format, Outcome, print};
use crate::{
    client::{LONG, SHORT, each_member, is_denied, is_unimplemented},
    du::render,
};

const NOT_SERVED: &str = "du needs a node-bin member, but the endpoint is upstream etcd, an older node-bin, or a proxy \
    with a namespace.\nRun `etcdutl du` on a recent backup instead, or on a new snapshot:\n  \
    etcdctl snapshot save snapshot.db\n  etcdutl du snapshot.db";

pub(super) async fn du(cx: Context) -> Outcome {
    let request = SpaceRequest {
        prefix: cx.given.word(0),
        limit: cx.given.row_limit()? as u32,
    };
    // The scan may be queued behind other long reads.
    let timeout = cx.connection.limit().unwrap_or(LONG);
    let mut client = cx.cluster.with_timeout(timeout).with_patience(SHORT);
    let mut outcome = client.call(request.clone()).await;
    if outcome.as_ref().is_err_and(is_unimplemented) {
        // In a mixed cluster, another endpoint may be a node-bin member.
        for (_, member) in each_member(&client, cx.connection.endpoints())? {
            let other = member.call(request.clone()).await;
            if other.as_ref().err().is_none_or(is_denied) {
                (client, outcome) = (member, other);
                break;
            }
        }
    }
    let report = outcome.map_err(|error| match error {
        _ if is_unimplemented(&error) => Failure::new(1, NOT_SERVED),
        _ if is_denied(&error) => Failure::from(error).within("du needs a user with the root role"),
        _ => error.into(),
    })?;
    let status = client.with_timeout(SHORT).call(StatusRequest {}).await;
    let is_leaderless = status.is_ok_and(|status| status.leader == 0);
    let unseen =
        is_leaderless.then_some("any writes that this member has missed, because it has no leader");
    print(render(
        &report,
        &request.prefix,
        unseen,
        cx.format == Format::Json,
    ))
}
