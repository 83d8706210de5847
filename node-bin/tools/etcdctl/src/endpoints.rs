//! `endpoint` and `defrag`, which contact each member individually.

use std::{fmt::Display, time::Instant};

use futures_util::{StreamExt, stream::FuturesUnordered};
use go_fmt::quoted;
use kvstore::{
    ApplyError,
    methods::Method,
    pb::etcdserverpb::{
        AlarmRequest, AlarmResponse, HashKvRequest, MemberListRequest, RangeRequest, StatusRequest,
    },
};
use node_cli::{
    client::{format_error_tersely, is_status, per_endpoint_clients},
    output,
};
use node_client::Client;
use node_go::duration;
use prost::Message;

use super::{
    Context, Failure, Format, Outcome,
    options::{Number, Switch},
    print,
};
use crate::{defragment::defragment_all, message};

/// Returns the target endpoints: those specified, or those of all members with `--cluster`.
async fn endpoints(cx: &Context) -> Outcome<Vec<(String, Client)>> {
    let mut urls = cx.connection.endpoints();
    if cx.args.is_set(Switch::Cluster) {
        let request = MemberListRequest { linearizable: true };
        let response = cx.client.call(request).await.map_err(|error| {
            Failure::from(error).context("failed to fetch endpoints from etcd cluster member list")
        })?;
        let members = response.members.into_iter();
        urls = members.flat_map(|member| member.client_urls).collect();
    }
    Ok(per_endpoint_clients(&cx.client, urls)?)
}

/// The output for one endpoint, in every format.
struct EndpointRow {
    json: String,
    fields: String,
    cells: Vec<String>,
}

impl EndpointRow {
    /// Builds a row from a response. In JSON, the response appears under the key `name`. In the `fields` format, the
    /// row starts with the response header.
    fn new<R: Method>(
        cx: &Context,
        endpoint: &str,
        name: &str,
        mut response: R::Response,
        lines: &[(&str, &dyn Display)],
        cells: &[&dyn Display],
    ) -> EndpointRow {
        let json = message::json(R::PATH, &response.encode_to_vec(), false).unwrap_or_default();
        let endpoint = message::quoted_json(endpoint);
        // All response types have the same header, so an otherwise empty `AlarmResponse` can be used to format it.
        let header_only_response = AlarmResponse {
            header: *R::header(&mut response),
            alarms: Vec::new(),
        };
        let header_fields = message::fields(
            AlarmRequest::PATH,
            &header_only_response.encode_to_vec(),
            cx.is_hex,
        );
        EndpointRow {
            json: format!("{{\"Endpoint\":{endpoint},\"{name}\":{json}}}"),
            fields: header_fields.unwrap_or_default() + &fields(lines),
            cells: to_strings(cells),
        }
    }
}

/// Formats one line per field, followed by a blank line.
fn fields(lines: &[(&str, &dyn Display)]) -> String {
    let lines = lines
        .iter()
        .map(|(name, value)| format!("\"{name}\" : {value}\n"));
    lines.collect::<String>() + "\n"
}

fn to_strings(cells: &[&dyn Display]) -> Vec<String> {
    cells.iter().map(ToString::to_string).collect()
}

fn print_rows(cx: &Context, headings: &str, endpoint_rows: Vec<EndpointRow>) -> Outcome {
    print(match cx.format {
        Format::Json | Format::Protobuf if endpoint_rows.is_empty() => "null\n".into(),
        Format::Json | Format::Protobuf => {
            let objects: Vec<String> = endpoint_rows.into_iter().map(|row| row.json).collect();
            format!("[{}]\n", objects.join(","))
        }
        Format::Fields => endpoint_rows.into_iter().map(|row| row.fields).collect(),
        Format::Simple | Format::Table => {
            let rows: Vec<_> = endpoint_rows.into_iter().map(|row| row.cells).collect();
            output::rows(headings, &rows, cx.format == Format::Table)
        }
    })
}

pub(crate) async fn health(cx: Context) -> Outcome {
    let checks = endpoints(&cx).await?.into_iter().map(check);
    let checks: FuturesUnordered<_> = checks.collect();
    let mut endpoint_rows = Vec::new();
    let mut are_all_healthy = true;
    for (endpoint, took, error) in checks.collect::<Vec<_>>().await {
        let is_healthy = error.is_empty();
        are_all_healthy &= is_healthy;
        if cx.format == Format::Simple {
            if is_healthy {
                print(format!(
                    "{endpoint} is healthy: successfully committed proposal: took = {took}\n"
                ))?;
            } else {
                eprintln!("{endpoint} is unhealthy: failed to commit proposal: {error}");
            }
        }
        let [url, time, text] = [&endpoint, &took, &error].map(|text| message::quoted_json(text));
        let text = if is_healthy {
            String::new()
        } else {
            format!(",\"error\":{text}")
        };
        endpoint_rows.push(EndpointRow {
            json: format!("{{\"endpoint\":{url},\"health\":{is_healthy},\"took\":{time}{text}}}"),
            fields: fields(&[
                ("Endpoint", &quoted(endpoint.as_bytes())),
                ("Health", &is_healthy),
                ("Took", &took),
                ("Error", &error),
            ]),
            cells: to_strings(&[&endpoint, &is_healthy, &took, &error]),
        });
    }
    if cx.format != Format::Simple {
        print_rows(&cx, "endpoint, health, took, error", endpoint_rows)?;
    }
    are_all_healthy.ok_or_else(|| Failure::new(1, "unhealthy cluster"))
}

/// Reads a key, which requires a quorum, and lists the alarms. Returns the endpoint, the read latency and any error.
async fn check((endpoint, member): (String, Client)) -> (String, String, String) {
    let key = "health".into();
    let started = Instant::now();
    let read = member.call(RangeRequest {
        key,
        ..RangeRequest::default()
    });
    let read = read.await;
    let took = duration::format(started.elapsed());
    // The result uses etcd's wording, which omits the cause of a timeout.
    if let Err(node_client::Error::Timeout(Some(cause))) = &read {
        eprintln!("Warning: {cause}");
    }
    let error = match read {
        // A permission error still shows that the member is healthy, because it is returned only after a quorum has
        // confirmed the read.
        Err(error) if !is_status(&error, ApplyError::PermissionDenied) => {
            format_error_tersely(&error)
        }
        _ => match member.call(AlarmRequest::default()).await {
            Err(_) => "Unable to fetch the alarm list".into(),
            Ok(AlarmResponse { alarms, .. }) if alarms.is_empty() => String::new(),
            Ok(AlarmResponse { alarms, .. }) => {
                let names = alarms.iter().map(|alarm| alarm.alarm().as_str_name());
                format!("Active Alarm(s): {} ", names.collect::<Vec<_>>().join(" "))
            }
        },
    };
    (endpoint, took, error)
}

/// Sends a request to each endpoint and prints any errors. The second value is an error if any endpoint failed.
async fn request_each<R: Method>(
    cx: &Context,
    subject: &str,
    request: R,
) -> Outcome<(Vec<(String, R::Response)>, Outcome)> {
    let mut responses = Vec::new();
    let mut outcome = Ok(());
    for (endpoint, member) in endpoints(cx).await? {
        match member.call(request.clone()).await {
            Ok(response) => responses.push((endpoint, response)),
            Err(error) => {
                eprintln!("Failed to get the {subject} of endpoint {endpoint} ({error})");
                outcome = Err(Failure::new(1, ""));
            }
        }
    }
    Ok((responses, outcome))
}

const STATUS_HEADINGS: &str = "endpoint, ID, version, storage version, db size, in use, percentage not in use, quota, \
     is leader, is learner, raft term, raft index, raft applied index, errors, downgrade target version, \
     downgrade enabled";

pub(crate) async fn status(cx: Context) -> Outcome {
    let (responses, outcome) = request_each(&cx, "status", StatusRequest {}).await?;
    let text = |text: &str| quoted(text.as_bytes());
    let size = |size: i64| output::bytes(size.max(0) as u64);
    let endpoint_rows = responses.into_iter().map(|(endpoint, status)| {
        let id = status.header.unwrap_or_default().member_id;
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        let in_use = (status.db_size_in_use * 100).checked_div(status.db_size);
        EndpointRow::new::<StatusRequest>(
            &cx,
            &endpoint,
            "Status",
            status.clone(),
            &[
                ("Version", &text(&status.version)),
                ("StorageVersion", &text(&status.storage_version)),
                ("DBSize", &status.db_size),
                ("DBSizeInUse", &status.db_size_in_use),
                ("DBSizeQuota", &status.db_size_quota),
                ("Leader", &status.leader),
                ("IsLearner", &status.is_learner),
                ("RaftIndex", &status.raft_index),
                ("RaftAppliedIndex", &status.raft_applied_index),
                ("Errors", &format!("[{}]", status.errors.join(" "))),
                ("Endpoint", &text(&endpoint)),
                ("DowngradeTargetVersion", &text(&downgrade.target_version)),
                ("DowngradeEnabled", &downgrade.enabled),
            ],
            &[
                &endpoint,
                &format!("{id:x}"),
                &status.version,
                &status.storage_version,
                &size(status.db_size),
                &size(status.db_size_in_use),
                &format!("{}%", 100 - in_use.unwrap_or(100)),
                &size(status.db_size_quota),
                &(status.leader == id),
                &status.is_learner,
                &status.raft_term,
                &status.raft_index,
                &status.raft_applied_index,
                &status.errors.join(", "),
                &downgrade.target_version,
                &downgrade.enabled,
            ],
        )
    });
    print_rows(&cx, STATUS_HEADINGS, endpoint_rows.collect())?;
    outcome
}

pub(crate) async fn hash(cx: Context) -> Outcome {
    let revision = cx.args.number(Number::Rev);
    let (responses, outcome) = request_each(&cx, "hash", HashKvRequest { revision }).await?;
    let endpoint_rows = responses.into_iter().map(|(endpoint, response)| {
        let hash = response.hash;
        let revision = response.hash_revision;
        EndpointRow::new::<HashKvRequest>(
            &cx,
            &endpoint,
            "HashKV",
            response,
            &[
                ("Endpoint", &quoted(endpoint.as_bytes())),
                ("Hash", &hash),
                ("HashRevision", &revision),
            ],
            &[&endpoint, &hash, &revision],
        )
    });
    print_rows(
        &cx,
        "endpoint, hash, hash_revision",
        endpoint_rows.collect(),
    )?;
    outcome
}

pub(crate) async fn defragment(cx: Context) -> Outcome {
    match defragment_all(&cx.connection, endpoints(&cx).await?).await {
        0 => Ok(()),
        _ => Err(Failure::new(1, "")),
    }
}
