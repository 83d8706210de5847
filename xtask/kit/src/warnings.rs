//! A `tracing` subscriber that captures warnings and errors.

use std::{fmt::Debug, sync::Arc};

use parking_lot::Mutex;
use tracing::{
    Event, Level, Metadata, Subscriber,
    field::Field,
    span::{Attributes, Id, Record},
};

/// The events captured so far, in order. Clones share the same events.
#[derive(Clone)]
pub struct Warnings {
    target: &'static str,
    /// Each event's message, and the values of all its fields.
    events: Arc<Mutex<Vec<(String, String)>>>,
}

impl Warnings {
    /// Captures the events whose target starts with `target`.
    pub fn for_target(target: &'static str) -> Warnings {
        let events = Arc::default();
        Warnings { target, events }
    }

    /// The message of each event.
    pub fn messages(&self) -> Vec<String> {
        Vec::from_iter(self.events.lock().iter().map(|event| event.0.clone()))
    }

    /// The values of all fields of each event.
    pub fn texts(&self) -> Vec<String> {
        Vec::from_iter(self.events.lock().iter().map(|event| event.1.clone()))
    }
}

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN && metadata.target().starts_with(self.target)
    }

    fn event(&self, event: &Event<'_>) {
        let mut message = String::new();
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                message = format!("{value:?}");
            }
            text += &format!("{value:?} ");
        });
        self.events.lock().push((message, text));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
