//! A watcher gets each event of its keys once, in order, and a revision in one piece.

use kvstore::pb::{etcdserverpb::WatchCreateRequest, mvccpb::Event};
use testkit::keyspace::is_within;

use super::{Checked, broken};
use crate::{
    history::{History, Time, Watch, brief},
    model::Model,
};

/// Checks each connection. A watcher begins the next one after its last revision, so nothing can be missing between them.
pub fn events(history: &History, model: &Model) -> Checked {
    history
        .watches
        .iter()
        .try_for_each(|watch| connection(watch, model))
}

pub fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The events that a watch must get, in order.
pub fn due<'a>(
    request: &'a WatchCreateRequest,
    model: &'a Model,
) -> impl Iterator<Item = &'a Event> {
    let is_watched = |event: &&Event| {
        event
            .kv
            .iter()
            .any(|kv| is_within(&kv.key, &request.key, &request.range_end))
    };
    let due = model
        .keys
        .events
        .iter()
        .filter(|event| revision(event) >= request.start_revision);
    due.filter(is_watched)
}

fn connection(
    Watch {
        member,
        request,
        responses,
        ..
    }: &Watch,
    model: &Model,
) -> Checked {
    let mut due = due(request, model).peekable();
    let mut reached = request.start_revision - 1;
    for (at, response) in responses {
        let compacted = model.compacted(*at);
        let wrong = |rule, sent: String, next: Option<&Event>| {
            let time = Time(*at);
            let request = brief(request);
            let next = brief(&next);
            broken(
                rule,
                *at,
                format!(
                    "for {request}\n{time}  n{member} sends {sent}\nthe next event in the log is {next}"
                ),
            )
        };
        for event in &response.events {
            let next = due.next();
            let mut expected = next.cloned().unwrap_or_default();
            // A compaction may have taken the previous value.
            if !request.prev_kv || (event.prev_kv.is_none() && revision(event) <= compacted) {
                expected.prev_kv = None;
            }
            if *event != expected {
                return wrong(
                    "watch: an event is missing, repeated or wrong",
                    brief(event),
                    next,
                );
            }
        }
        let next = due.peek().copied();
        if response.canceled {
            if !(reached + 2..=compacted).contains(&response.compact_revision) {
                return wrong(
                    "watch: it is cancelled without a reason",
                    brief(response),
                    next,
                );
            }
            continue;
        }
        let progress = response.header.unwrap_or_default().revision;
        reached = reached.max(response.events.last().map_or(progress, revision));
        if next.is_some_and(|next| revision(next) <= reached) {
            return wrong(
                "watch: a response runs ahead of its events",
                brief(response),
                next,
            );
        }
    }
    Ok(())
}
