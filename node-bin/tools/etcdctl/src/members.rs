//! `member`, `move-leader`, `alarm`, `snapshot save` and `downgrade`.

use std::{
    io::{IsTerminal, stdout},
    mem,
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use go_fmt::quoted;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AlarmMember, AlarmRequest, DowngradeRequest, MemberAddRequest, MemberListRequest,
        MemberPromoteRequest, MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest,
        ResponseHeader, StatusRequest, alarm_request::AlarmAction,
        downgrade_request::DowngradeAction,
    },
};
use node_cli::{client::per_endpoint_clients, init_log, names::escape_control_chars, output};
use node_client::Client;

use super::{
    Context, Failure, Format, Outcome, PreparedCommand,
    keys::is_serializable,
    options::{Switch, Text},
};
use crate::save::Save;

pub(crate) async fn list(cx: Context) -> Outcome {
    let linearizable = !is_serializable(&cx.args)?;
    let is_table = cx.format == Format::Table;
    // Each member chooses its own name and URLs. Scripts still get them unchanged, as from upstream etcdctl.
    let sanitize: fn(&str) -> String = if stdout().is_terminal() {
        escape_control_chars
    } else {
        str::to_owned
    };
    cx.call(MemberListRequest { linearizable }, |response| {
        let rows = response.members.iter().map(|member| {
            let is_started = !member.name.is_empty();
            vec![
                format!("{:x}", member.id),
                if is_started { "started" } else { "unstarted" }.into(),
                sanitize(&member.name),
                sanitize(&member.peer_urls.join(",")),
                sanitize(&member.client_urls.join(",")),
                member.is_learner.to_string(),
            ]
        });
        let headings = "ID, Status, Name, Peer Addrs, Client Addrs, Is Learner";
        output::rows(headings, &rows.collect::<Vec<_>>(), is_table)
    })
    .await
}

pub(crate) async fn add(cx: Context) -> Outcome {
    let name = cx.args.positional_text(0);
    let urls = cx.args.option(Text::PeerUrls).to_owned();
    let request = MemberAddRequest {
        peer_urls: peer_urls(&cx)?,
        is_learner: cx.args.is_set(Switch::Learner),
    };
    cx.call(request, |response| {
        let new_member = response.member.clone().unwrap_or_default();
        let list = response.members.iter().flat_map(|member| {
            let is_new = member.id == new_member.id;
            let name = if is_new { &name } else { &member.name };
            let urls = member.peer_urls.iter();
            urls.map(move |url| format!("{name}={url}"))
        });
        let list = list.collect::<Vec<_>>().join(",");
        let role = if new_member.is_learner {
            " as learner"
        } else {
            ""
        };
        let summary = format_change(new_member.id, &format!("added{role} to"), &response.header);
        let [name, list, urls] = [&name, &list, &urls].map(|text| quoted(text.as_bytes()));
        format!(
            "{summary}\nETCD_NAME={name}\nETCD_INITIAL_CLUSTER={list}\n\
             ETCD_INITIAL_ADVERTISE_PEER_URLS={urls}\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n"
        )
    })
    .await
}

pub(crate) async fn remove(cx: Context) -> Outcome {
    let id = cx.args.member_id(0)?;
    cx.call(MemberRemoveRequest { id }, |response| {
        format_change(id, "removed from", &response.header)
    })
    .await
}

pub(crate) async fn update(cx: Context) -> Outcome {
    let id = cx.args.member_id(0)?;
    let peer_urls = peer_urls(&cx)?;
    cx.call(MemberUpdateRequest { id, peer_urls }, |response| {
        format_change(id, "updated in", &response.header)
    })
    .await
}

pub(crate) async fn promote(cx: Context) -> Outcome {
    let id = cx.args.member_id(0)?;
    cx.call(MemberPromoteRequest { id }, |response| {
        format_change(id, "promoted in", &response.header)
    })
    .await
}

fn format_change(id: u64, action: &str, header: &Option<ResponseHeader>) -> String {
    let cluster_id = header.map_or(0, |header| header.cluster_id);
    format!("Member {id:16x} {action} cluster {cluster_id:16x}\n")
}

fn peer_urls(cx: &Context) -> Outcome<Vec<String>> {
    match cx.args.option(Text::PeerUrls) {
        "" => Err(Failure::arguments(
            "member peer urls not provided; set --peer-urls",
        )),
        urls => Ok(urls.split(',').map(Into::into).collect()),
    }
}

pub(crate) async fn move_leader(cx: Context) -> Outcome {
    let target_id = cx.args.member_id(0)?;
    let endpoints = cx.connection.endpoints();
    // Query all members concurrently, so that one that is down does not prevent finding the leader.
    let members = per_endpoint_clients(&cx.client, endpoints.clone())?.into_iter();
    let request_status =
        async |(_, member): (_, Client)| (member.call(StatusRequest {}).await, member);
    let mut pending: FuturesUnordered<_> = members.map(request_status).collect();
    let mut last_error = None;
    while let Some((status, member)) = pending.next().await {
        match status {
            Ok(status) if status.header.unwrap_or_default().member_id == status.leader => {
                let leader = status.leader;
                let cx = Context {
                    client: member,
                    ..cx
                };
                let text = format!("Leadership transferred from {leader:x} to {target_id:x}\n");
                return cx.call(MoveLeaderRequest { target_id }, |_| text).await;
            }
            Ok(_) => {}
            Err(error) => last_error = Some(error),
        }
    }
    if let Some(error) = last_error {
        return Err(error.into());
    }
    let text = format!("no leader endpoint given at [{}]", endpoints.join(" "));
    Err(Failure::arguments(text))
}

pub(crate) async fn alarms(cx: Context) -> Outcome {
    alarm(cx, AlarmAction::Get).await
}

pub(crate) async fn disarm(cx: Context) -> Outcome {
    alarm(cx, AlarmAction::Deactivate).await
}

async fn alarm(cx: Context, action: AlarmAction) -> Outcome {
    let mut response = cx.client.call(AlarmRequest::default()).await?;
    if action == AlarmAction::Deactivate {
        // As in etcd's Go client, the combined response for the disarmed alarms has no header.
        let active = mem::take(&mut response);
        for AlarmMember { member_id, alarm } in active.alarms {
            let request = AlarmRequest {
                action: action.into(),
                member_id,
                alarm,
            };
            response
                .alarms
                .extend(cx.client.call(request).await?.alarms);
        }
    }
    cx.print_response(AlarmRequest::PATH, &response, |alarm_response| {
        let lines = alarm_response.alarms.iter().map(|alarm| {
            let id = alarm.member_id;
            let name = alarm.alarm().as_str_name();
            format!("memberID:{id} alarm:{name} \n")
        });
        lines.collect::<String>()
    })
}

pub(crate) fn snapshot(prepared: PreparedCommand) -> Outcome {
    let filename = prepared.args.positional_text(0).into();
    let connection = prepared.connection;
    init_log()?;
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
        _ => cx.args.positional_text(0),
    };
    let request = DowngradeRequest {
        action: action.into(),
        version,
    };
    cx.call(request, |response| {
        let version = &response.version;
        format!("Downgrade {name} success, cluster version {version}\n")
    })
    .await
}
