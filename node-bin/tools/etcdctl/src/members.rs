//! `member`, `move-leader`, `alarm`, `snapshot save` and `downgrade`.

use std::{
    io::{IsTerminal, stdout},
    mem,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AlarmMember, AlarmRequest, DowngradeRequest, MemberAddRequest, MemberListRequest,
        MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
        ResponseHeader, StatusRequest, alarm_request::AlarmAction,
        downgrade_request::DowngradeAction,
    },
};
use node_cli::{client::each_member, names::without_controls, output, quotes::quoted, start_log};
use node_client::Client;

use super::{
    Context, Failure, Format, Outcome, Prepared,
    keys::is_serializable,
    options::{Switch, Text},
};
use crate::save::Save;

pub(crate) async fn list(cx: Context) -> Outcome {
    let linearizable = !is_serializable(&cx.given)?;
    let is_table = cx.format == Format::Table;
    // Each member chooses its own name and URLs. Scripts still get them unchanged, as from upstream etcdctl.
    let shown: fn(&str) -> String = if stdout().is_terminal() {
        without_controls
    } else {
        str::to_owned
    };
    cx.call(MemberListRequest { linearizable }, |found| {
        let rows = found.members.iter().map(|member| {
            let is_started = !member.name.is_empty();
            vec![
                format!("{:x}", member.id),
                if is_started { "started" } else { "unstarted" }.into(),
                shown(&member.name),
                shown(&member.peer_urls.join(",")),
                shown(&member.client_urls.join(",")),
                member.is_learner.to_string(),
            ]
        });
        let headings = "ID, Status, Name, Peer Addrs, Client Addrs, Is Learner";
        output::rows(headings, &rows.collect::<Vec<_>>(), is_table)
    })
    .await
}

pub(crate) async fn add(cx: Context) -> Outcome {
    let name = cx.given.text(0);
    let urls = cx.given.option(Text::PeerUrls).to_owned();
    let request = MemberAddRequest {
        peer_urls: peer_urls(&cx)?,
        is_learner: cx.given.is(Switch::Learner),
    };
    cx.call(request, |added| {
        let new = added.member.clone().unwrap_or_default();
        let list = added.members.iter().flat_map(|member| {
            let is_new = member.id == new.id;
            let name = if is_new { &name } else { &member.name };
            let urls = member.peer_urls.iter();
            urls.map(move |url| format!("{name}={url}"))
        });
        let list = list.collect::<Vec<_>>().join(",");
        let role = if new.is_learner { " as learner" } else { "" };
        let done = changed(new.id, &format!("added{role} to"), &added.header);
        let [name, list, urls] = [&name, &list, &urls].map(|text| quoted(text.as_bytes()));
        format!(
            "{done}\nETCD_NAME={name}\nETCD_INITIAL_CLUSTER={list}\n\
             ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n"
        )
    })
    .await
}

pub(crate) async fn remove(cx: Context) -> Outcome {
    let id = cx.given.member_id(0)?;
    cx.call(MemberRemoveRequest { id }, |done| {
        changed(id, "removed from", &done.header)
    })
    .await
}

pub(crate) async fn update(cx: Context) -> Outcome {
    let id = cx.given.member_id(0)?;
    let peer_urls = peer_urls(&cx)?;
    cx.call(MemberUpdateRequest { id, peer_urls }, |done| {
        changed(id, "updated in", &done.header)
    })
    .await
}

pub(crate) async fn promote(cx: Context) -> Outcome {
    let id = cx.given.member_id(0)?;
    cx.call(MemberPromoteRequest { id }, |done| {
        changed(id, "promoted in", &done.header)
    })
    .await
}

fn changed(id: u64, how: &str, header: &Option<ResponseHeader>) -> String {
    let cluster = header.map_or(0, |header| header.cluster_id);
    format!("Member {id:16x} {how} cluster {cluster:16x}\n")
}

fn peer_urls(cx: &Context) -> Outcome<Vec<String>> {
    match cx.given.option(Text::PeerUrls) {
        "" => Err(Failure::arguments(
            "member peer urls not provided; set --peer-urls",
        )),
        urls => Ok(urls.split(',').map(Into::into).collect()),
    }
}

pub(crate) async fn move_leader(cx: Context) -> Outcome {
    let target_id = cx.given.member_id(0)?;
    let given = cx.connection.endpoints();
    // Query all members concurrently, so that one that is down does not prevent finding the leader.
    let members = each_member(&cx.cluster, given.clone())?.into_iter();
    let ask = async |(_, member): (_, Client)| (member.call(StatusRequest {}).await, member);
    let mut asked: FuturesUnordered<_> = members.map(ask).collect();
    let mut failed = None;
    while let Some((status, member)) = asked.next().await {
        match status {
            Ok(status) if status.header.unwrap_or_default().member_id == status.leader => {
                let leader = status.leader;
                let cx = Context {
                    cluster: member,
                    ..cx
                };
                let text = format!("Leadership transferred from {leader:x} to {target_id:x}\n");
                return cx.call(MoveLeaderRequest { target_id }, |_| text).await;
            }
            Ok(_) => {}
            Err(error) => failed = Some(error),
        }
    }
    if let Some(error) = failed {
        return Err(error.into());
    }
    let text = format!("no leader endpoint given at [{}]", given.join(" "));
    Err(Failure::arguments(text))
}

pub(crate) async fn alarms(cx: Context) -> Outcome {
    alarm(cx, AlarmAction::Get).await
}

pub(crate) async fn disarm(cx: Context) -> Outcome {
    alarm(cx, AlarmAction::Deactivate).await
}

async fn alarm(cx: Context, action: AlarmAction) -> Outcome {
    let mut answer = cx.cluster.call(AlarmRequest::default()).await?;
    if action == AlarmAction::Deactivate {
        // As in etcd's Go client, the combined response for the disarmed alarms has no header.
        let listed = mem::take(&mut answer);
        for AlarmMember { member_id, alarm } in listed.alarms {
            let request = AlarmRequest {
                action: action.into(),
                member_id,
                alarm,
            };
            answer.alarms.extend(cx.cluster.call(request).await?.alarms);
        }
    }
    cx.show(AlarmRequest::PATH, &answer, |found| {
        let lines = found.alarms.iter().map(|alarm| {
            let id = alarm.member_id;
            let name = alarm.alarm().as_str_name();
            format!("memberID:{id} alarm:{name} \n")
        });
        lines.collect::<String>()
    })
}

pub(crate) fn snapshot(cx: Prepared) -> Outcome {
    let filename = cx.given.text(0).into();
    let connection = cx.connection;
    start_log()?;
    let save = Save {
        filename,
        connection,
    };
    save.run()
        .map_err(|error| Failure::new(5, error.to_string()))
}

pub(crate) async fn downgrade_validate(cx: Context) -> Outcome {
    downgrade(cx, DowngradeAction::Validate, "validate").await
}

pub(crate) async fn downgrade_enable(cx: Context) -> Outcome {
    downgrade(cx, DowngradeAction::Enable, "enable").await
}

pub(crate) async fn downgrade_cancel(cx: Context) -> Outcome {
    downgrade(cx, DowngradeAction::Cancel, "cancel").await
}

async fn downgrade(cx: Context, action: DowngradeAction, name: &str) -> Outcome {
    let version = match action {
        DowngradeAction::Cancel => String::new(),
        _ => cx.given.text(0),
    };
    let request = DowngradeRequest {
        action: action.into(),
        version,
    };
    cx.call(request, |done| {
        let version = &done.version;
        format!("Downgrade {name} success, cluster version {version}\n")
    })
    .await
}
