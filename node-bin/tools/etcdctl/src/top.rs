//! `etcdctl top`: queries every member for the load that each client causes, and combines the responses.
//!
//! Invariant: each member is either counted exactly once, or named as not included.

mod ranking;
mod report;

use std::{collections::BTreeSet, env, time::Duration};

use console::Term;
use futures_util::future::join_all;
use go_fmt::quoted;
use kvstore::pb::nodebinpb::{LoadRequest, LoadResponse};
use node_cli::{
    client::{SHORT_TIMEOUT, is_denied, is_unimplemented},
    columns::output_width,
    names::KeyFormat,
    runtime,
};
use node_client::Error;
use node_doctor::{Roster, RosterMember, reason};
use node_go::duration;
use tokio::time::sleep;

use self::report::Report;
use super::{
    Failure, Format, Outcome, PreparedCommand,
    options::{Switch, Text},
    print,
};

/// How long members keep their counts.
const MAX_WINDOW: Duration = Duration::from_secs(15 * 60);
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn top(mut prepared: PreparedCommand) -> Outcome {
    let last = prepared.args.option(Text::Last);
    let limit = prepared.args.row_limit()?;
    let window = duration::parse(last)
        .filter(|window| (Duration::from_secs(1)..=MAX_WINDOW).contains(window));
    let window = window.ok_or_else(|| {
        Failure::arguments(format!(
            "--last must be a duration between 1s and 15m, such as 5m, not {}",
            quoted(last)
        ))
    })?;
    let request = LoadRequest {
        window_ms: window.as_millis() as u64,
    };
    let timeout = prepared
        .connection
        .effective_command_timeout()
        .unwrap_or(SHORT_TIMEOUT);
    let format = KeyFormat {
        is_hex: prepared.args.is_set(Switch::Hex),
    };
    runtime()?.block_on(async {
        prepared.discover().await?;
        let roster =
            Roster::find(&prepared.connection, prepared.args.is_set(Switch::Cluster)).await?;
        let mut report = collect(&roster, request, timeout, format).await;
        if report.loads.is_empty() {
            let omitted = report.omissions.join("\n  ");
            return Err(Failure::new(
                1,
                format!("no member reported its load. Not included:\n  {omitted}"),
            ));
        }
        if prepared.format == Format::Json {
            return print(format!("{}\n", report.json(limit)));
        }
        let terminal = Term::stdout();
        let is_dumb = env::var_os("TERM").is_some_and(|name| name == "dumb");
        if prepared.args.is_set(Switch::Once) || !terminal.is_term() || is_dumb {
            return print(report.text(limit, output_width()));
        }
        // Scroll the screen's content away instead of overwriting it. The terminal's modes are never changed, so Ctrl-C
        // needs no cleanup and leaves the last report visible.
        print("\n".repeat(terminal.size().0.into()))?;
        loop {
            let screen = report.screen(limit, output_width(), terminal.size().0.into());
            // Erase line by line, because clearing the screen flickers, and adds each frame to some scrollbacks.
            print(format!(
                "\x1b[H\x1b[K{}\x1b[J",
                screen.replace('\n', "\n\x1b[K")
            ))?;
            sleep(REFRESH_INTERVAL).await;
            report = collect(&roster, request, timeout, format).await;
        }
    })
}

async fn collect(
    roster: &Roster,
    request: LoadRequest,
    timeout: Duration,
    format: KeyFormat,
) -> Report {
    let requests = roster
        .members
        .iter()
        .map(|member| request_load(member, roster.uses_password, request, timeout));
    let responses = join_all(requests).await;
    let max_window_ms = responses.iter().flatten().map(|load| load.window_ms).max();
    let mut report = Report {
        window_ms: max_window_ms
            .unwrap_or(u64::MAX)
            .clamp(1, request.window_ms),
        format,
        ..Report::default()
    };
    if report.window_ms < request.window_ms {
        let age = report::period(report.window_ms);
        report
            .omissions
            .push(format!("load from before the members started, {age} ago"));
    }
    let mut seen_ids = BTreeSet::new();
    for (RosterMember { name, .. }, response) in roster.members.iter().zip(responses) {
        match response {
            Ok(load) if !seen_ids.insert(load.header.unwrap_or_default().member_id) => {}
            Ok(load) => {
                // Members that were started together still differ by a moment.
                if load.window_ms
                    < report
                        .window_ms
                        .saturating_sub(REFRESH_INTERVAL.as_millis() as u64)
                {
                    let age = report::period(load.window_ms);
                    report
                        .omissions
                        .push(format!("clients of {name} before it started, {age} ago"));
                }
                report.members.push(name.clone());
                report.loads.push(load);
            }
            Err(cause) => report
                .omissions
                .push(format!("clients of {name}, which {cause}")),
        }
    }
    seen_ids.extend(roster.members.iter().map(|member| member.id));
    for id in report.loads.iter().flat_map(|load| &load.members) {
        if seen_ids.insert(*id) {
            report.omissions.push(format!(
                "clients of member {id:x}, which was not found at startup; add it to --endpoints"
            ));
        }
    }
    for url in &roster.foreign_endpoints {
        report.omissions.push(format!(
            "clients of {url}, which belongs to another cluster"
        ));
    }
    report
}

/// Tries each of a member's URLs. The error explains why the first one failed, and is worded to follow the member's
/// name in a sentence.
async fn request_load(
    member: &RosterMember,
    uses_password: bool,
    request: LoadRequest,
    timeout: Duration,
) -> Result<LoadResponse, String> {
    let mut failure = None;
    for (client, has_credentials) in &member.clients {
        // Retry only briefly, so that a member that is down does not hold up every refresh.
        let client = client
            .with_timeout(timeout)
            .with_retry_timeout(REFRESH_INTERVAL / 4);
        failure.get_or_insert(match client.call(request).await {
            Ok(load) if [0, load.header.unwrap_or_default().member_id].contains(&member.id) => {
                return Ok(load);
            }
            Ok(_) => "advertises a URL that leads to another member; add it to --endpoints".into(),
            Err(error) if is_unimplemented(&error) => {
                "runs upstream etcd or an older node-bin".into()
            }
            Err(error) if is_denied(&error) && *has_credentials => {
                "requires a user with the root role".into()
            }
            Err(error) if is_denied(&error) => {
                "advertises no URL that is safe for your credentials; add it to --endpoints, or use --cluster".into()
            }
            Err(Error::Timeout(None)) if uses_password && *has_credentials => {
                "timed out; password authentication needs a leader".into()
            }
            Err(error) => format!("did not report: {}", reason(&error)),
        });
    }
    Err(failure.unwrap_or_else(|| "has not started yet".into()))
}
