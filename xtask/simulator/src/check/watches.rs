//! Checks that a watcher receives each event on its keys exactly once and in order, and that no revision is split
//! across responses.

use kvstore::pb::{etcdserverpb::WatchCreateRequest, mvccpb::Event};
use testkit::keyspace::is_in_range;

use super::{CheckResult, report_violation};
use crate::{
    history::{History, Time, Watch, is_denial, summarize},
    model::Model,
};

/// Checks each connection. A watcher resumes after its last revision when it reconnects, so nothing can be missed
/// between connections.
pub fn check_events(history: &History, model: &Model) -> CheckResult {
    history
        .watches
        .iter()
        .try_for_each(|watch| check_connection(watch, model))
}

pub fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The events that a watch must receive, in order.
pub fn expected_events<'a>(
    request: &'a WatchCreateRequest,
    model: &'a Model,
) -> impl Iterator<Item = &'a Event> {
    let is_watched = |event: &&Event| {
        event
            .kv
            .iter()
            .any(|kv| is_in_range(&kv.key, &request.key, &request.range_end))
    };
    let events = model
        .keys
        .events
        .iter()
        .filter(|event| event_revision(event) >= request.start_revision);
    events.filter(is_watched)
}

fn check_connection(
    Watch {
        member,
        request,
        responses,
        ..
    }: &Watch,
    model: &Model,
) -> CheckResult {
    let mut remaining = expected_events(request, model).peekable();
    let mut reached_revision = request.start_revision - 1;
    for (at, response) in responses {
        let compact_revision = model.compact_revision_at(*at);
        let fail = |rule, sent_summary: String, next: Option<&Event>| {
            let time = Time(*at);
            let request = summarize(request);
            let next = summarize(&next);
            report_violation(
                rule,
                *at,
                format!(
                    "for {request}\n{time}  n{member} sends {sent_summary}\nthe next event in the log is {next}"
                ),
            )
        };
        for event in &response.events {
            let next = remaining.next();
            let mut expected = next.cloned().unwrap_or_default();
            // A compaction may have removed the previous value.
            if !request.prev_kv
                || (event.prev_kv.is_none() && event_revision(event) <= compact_revision)
            {
                expected.prev_kv = None;
            }
            if *event != expected {
                return fail(
                    "watch: an event is missing, repeated or wrong",
                    summarize(event),
                    next,
                );
            }
        }
        let next = remaining.peek().copied();
        if is_denial(response) && model.auth.is_enabled {
            continue;
        }
        if response.canceled {
            if !(reached_revision + 2..=compact_revision).contains(&response.compact_revision) {
                return fail(
                    "watch: it is cancelled without a reason",
                    summarize(response),
                    next,
                );
            }
            continue;
        }
        let progress = response.header.unwrap_or_default().revision;
        reached_revision =
            reached_revision.max(response.events.last().map_or(progress, event_revision));
        if next.is_some_and(|next| event_revision(next) <= reached_revision) {
            return fail(
                "watch: a response runs ahead of its events",
                summarize(response),
                next,
            );
        }
    }
    Ok(())
}
