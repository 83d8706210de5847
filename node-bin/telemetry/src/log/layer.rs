//! The `tracing` layer that writes events as log lines.
//!
//! Invariant: the filter runs once per call site, not for each event.

use std::thread::{self, ThreadId};

use jiff::Timestamp;
use node_config::{LogConfig, LogFormat, LogLevel};
use parking_lot::RecursiveRwLock;
use tracing::{Event, Level, Metadata, Subscriber, level_filters::LevelFilter};
use tracing_subscriber::layer::{Context, Layer};

use super::{line::LogLine, writer::Writer};

/// Name prefixes of this workspace's crates. Other crates are logged only at warn level and above, because at debug
/// level they would log every frame.
const WORKSPACE_CRATE_PREFIXES: [&str; 4] = ["node", "kvstore", "raft", "transport"];

/// The thread that has called [`mark_exiting`].
static EXITING_THREAD: RecursiveRwLock<Option<ThreadId>> = RecursiveRwLock::new(None);

/// Discards all further lines except this thread's fatal ones. The reason for an exit is then the last line of the log,
/// even though other threads are still running.
pub fn mark_exiting() {
    *EXITING_THREAD.write() = Some(thread::current().id());
}

pub(super) struct ZapLayer {
    level: LogLevel,
    format: LogFormat,
    writer: Writer,
}

impl ZapLayer {
    pub(super) fn new(config: &LogConfig, writer: Writer) -> Self {
        ZapLayer {
            level: config.level,
            format: config.format,
            writer,
        }
    }

    fn filter(&self) -> LevelFilter {
        match self.level {
            LogLevel::Debug => LevelFilter::DEBUG,
            LogLevel::Info => LevelFilter::INFO,
            LogLevel::Warn => LevelFilter::WARN,
            LogLevel::Error | LogLevel::Fatal => LevelFilter::ERROR,
        }
    }

    fn should_log(&self, metadata: &Metadata<'_>) -> bool {
        let crate_prefix = metadata.target().split([':', '_']).next();
        let is_workspace_crate =
            WORKSPACE_CRATE_PREFIXES.contains(&crate_prefix.unwrap_or_default());
        // Test for "not a span" instead of "an event", because the `enabled!` macro passes metadata that is neither.
        !metadata.is_span()
            && *metadata.level() <= self.filter()
            && (is_workspace_crate || *metadata.level() <= Level::WARN)
    }
}

impl<S: Subscriber> Layer<S> for ZapLayer {
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        self.should_log(metadata)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.filter())
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let line = LogLine::new(event, Timestamp::now());
        // Hold the lock until the line is queued, so that it cannot end up after the final one.
        let exiting = EXITING_THREAD.read();
        if exiting.is_some_and(|id| !line.is_fatal() || id != thread::current().id()) {
            return;
        }
        if self.level < LogLevel::Fatal || line.is_fatal() {
            self.writer
                .write(&line.encode(self.format), line.is_fatal());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use node_config::LogOutput;
    use serde_json::{Value, json};
    use tracing_subscriber::{layer::SubscriberExt, registry};

    use super::*;
    use crate::log::output::Output;

    fn capture_log(level: LogLevel, format: LogFormat, events: fn()) -> String {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let config = LogConfig {
            level,
            format,
            outputs: vec![LogOutput::File(path.clone())],
            rotation: None,
        };
        let writer = Writer::direct(Output::open_all(&config).unwrap());
        let layer = ZapLayer::new(&config, writer);
        tracing::subscriber::with_default(registry().with(layer), events);
        fs::read_to_string(path).unwrap()
    }

    fn capture_json_line(events: fn()) -> Value {
        let text = capture_log(LogLevel::Info, LogFormat::Json, events);
        assert_eq!(text.lines().count(), 1, "{text}");
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn a_line_has_the_same_keys_as_zap() {
        let mut line = capture_json_line(|| {
            let urls = ["http://a:1".to_string(), "http://b:2".to_string()];
            tracing::info!(local_member_id = "a1", count = 3_u64, on = true, "remote-peer-id" = %"b2", ?urls, "started \"it\"\n");
        });
        let ts = line["ts"].take();
        let caller = line["caller"].take();
        let expected = json!({
            "level": "info", "ts": null, "caller": null, "msg": "started \"it\"\n", "local-member-id": "a1", "count": 3,
            "on": true, "remote-peer-id": "b2", "urls": ["http://a:1", "http://b:2"],
        });
        assert_eq!(line, expected);
        let ts = ts.as_str().unwrap();
        assert!(
            ts.len() == 27 && ts.ends_with('Z') && &ts[10..11] == "T" && &ts[19..20] == ".",
            "{ts}"
        );
        assert!(
            caller.as_str().unwrap().starts_with("log/layer.rs:"),
            "{caller}"
        );
    }

    #[test]
    fn startup_settings_are_logged_as_separate_fields() {
        let line = capture_json_line(|| {
            let settings = r#"{"listen-client-urls":["http://a:1"],"pre-vote":true}"#;
            tracing::info!(settings, "starting an etcd server");
        });
        assert_eq!(line["listen-client-urls"], json!(["http://a:1"]));
        assert_eq!(
            (&line["pre-vote"], &line["settings"]),
            (&json!(true), &Value::Null)
        );
    }

    #[test]
    fn key_order_matches_zap() {
        let text = capture_log(LogLevel::Info, LogFormat::Json, || {
            tracing::warn!(target: "raft", b = 1, a = 2, "x");
        });
        assert!(text.starts_with("{\"level\":\"warn\",\"ts\":\""), "{text}");
        let offset = text.find(",\"logger\":\"raft\",\"caller\":\"").unwrap();
        assert!(
            text[offset..].ends_with(",\"msg\":\"x\",\"b\":1,\"a\":2}\n"),
            "{text}"
        );
    }

    #[test]
    fn lines_are_filtered_by_level_and_libraries_log_only_warnings() {
        fn events() {
            if tracing::enabled!(Level::WARN) {
                tracing::warn!("asked first");
            }
            tracing::debug!("ours");
            tracing::debug!(target: "h2::codec", "theirs");
            tracing::info!(target: "hyper", "theirs");
            tracing::warn!(target: "hyper", "their warning");
            tracing::error!(fatal = true, "the end");
        }
        let count = |level| capture_log(level, LogFormat::Json, events).lines().count();
        let levels = [
            LogLevel::Debug,
            LogLevel::Info,
            LogLevel::Warn,
            LogLevel::Error,
            LogLevel::Fatal,
        ];
        assert_eq!(levels.map(count), [4, 3, 3, 1, 1]);
        assert!(
            capture_log(LogLevel::Fatal, LogFormat::Json, events).contains("\"level\":\"fatal\"")
        );
    }

    #[test]
    fn the_console_format_is_tab_separated() {
        let text = capture_log(LogLevel::Info, LogFormat::Console, || {
            tracing::info!(name = "n", size = 2_u64, "two\nlines");
            tracing::info!(target: "raft", "plain");
        });
        let lines: Vec<Vec<&str>> = text
            .lines()
            .map(|line| line.split('\t').collect())
            .collect();
        assert_eq!(lines[0][1..2], ["info"]);
        assert_eq!(
            lines[0][3..],
            ["two\\nlines", "{\"name\": \"n\", \"size\": 2}"]
        );
        assert_eq!(lines[1][1..3], ["info", "raft"]);
        assert_eq!(lines[1][4..], ["plain"]);
    }
}
