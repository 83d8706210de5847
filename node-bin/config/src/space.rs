//! Settings that keep the database within its space quota.

use std::time::Duration;

use go_fmt::quoted;

use super::{LoadError, duration, invalid, lenient, settings::Settings};

/// Maximum number of prefixes in `--metrics-prefix`. Each one adds four series and a periodic scan.
const MAX_METRICS_PREFIXES: usize = 64;

/// How a member manages its storage space.
#[derive(Clone, Debug)]
pub struct SpaceConfig {
    /// `--auto-defrag`.
    pub auto_defrag: bool,
    /// `--auto-compaction-at-quota`.
    pub compaction: CompactionAtQuota,
    /// `--quota-prefix`: each prefix with its limit in bytes.
    pub prefixes: Vec<(String, u64)>,
    /// `--metrics-prefix`, sorted and without duplicates.
    pub metrics_prefixes: Vec<String>,
}

/// Which history a member compacts when the database approaches its quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionAtQuota {
    /// Do not compact.
    Off,
    /// Compact the revisions that are outside `--auto-compaction-retention`. If no retention is set, compact only if
    /// the cluster stores Kubernetes data.
    Auto,
    /// Compact history older than this.
    After(Duration),
}

pub(super) fn read(settings: &Settings) -> Result<SpaceConfig, LoadError> {
    let value = settings.text_or_default("auto-compaction-at-quota");
    let compaction = match &*value.trim().to_ascii_lowercase() {
        "auto" => CompactionAtQuota::Auto,
        "off" => CompactionAtQuota::Off,
        text => match duration::parse(text).filter(|retention| !retention.is_zero()) {
            Some(retention) => CompactionAtQuota::After(retention),
            None => {
                return invalid(format!(
                    "--auto-compaction-at-quota must be auto, off, or a duration such as 10m, not {}",
                    quoted(value)
                ));
            }
        },
    };
    let mut prefixes: Vec<(String, u64)> = Vec::new();
    for entry in settings.list("quota-prefix") {
        let Some((prefix, bytes)) = parse_limit(&entry) else {
            return invalid(format!(
                "invalid --quota-prefix {}: expected a comma-separated list of PREFIX=SIZE, such as \
                 /registry/events/=500MB",
                quoted(&entry)
            ));
        };
        if prefixes.iter().any(|(known, _)| known == prefix) {
            return invalid(format!("--quota-prefix names {} twice", quoted(prefix)));
        }
        prefixes.push((prefix.into(), bytes));
    }
    let mut metrics_prefixes = settings.list("metrics-prefix");
    metrics_prefixes.sort();
    metrics_prefixes.dedup();
    if metrics_prefixes.len() > MAX_METRICS_PREFIXES {
        return invalid(format!(
            "--metrics-prefix names {} prefixes, but at most {MAX_METRICS_PREFIXES} are allowed; use `etcdctl du` for the others",
            metrics_prefixes.len()
        ));
    }
    Ok(SpaceConfig {
        metrics_prefixes,
        auto_defrag: settings.get("auto-defrag"),
        compaction,
        prefixes,
    })
}

/// Splits `PREFIX=SIZE`. The prefix may itself contain `=`.
fn parse_limit(entry: &str) -> Option<(&str, u64)> {
    let (prefix, size) = entry.rsplit_once('=')?;
    // Reject `/a/=1GB /b/=2GB`: a comma is missing, and `/a/=1GB /b/` is not the intended prefix.
    let is_limit = |rest: &str| {
        let parts = rest.trim_start().split_once([' ', '\t', ';', ',']);
        parts.is_some_and(|(size, _)| lenient::size(size).is_some())
    };
    if prefix.split('=').skip(1).any(is_limit) {
        return None;
    }
    Some((prefix.trim(), lenient::size(size)?))
}

#[cfg(test)]
mod tests {
    use crate::{Config, LoadError, Outcome, file, load, validate};

    /// Loads the same setting from a flag, an environment variable and a file.
    fn configs(name: &str, text: &str) -> [Result<Config, LoadError>; 3] {
        let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        let from_variable = load(&[], &[(variable, text.into())], &mut Vec::new());
        [
            Config::from_flags(&[&format!("--{name}={text}")]),
            from_variable.map(|outcome| match outcome {
                Outcome::Run(config) => *config,
                Outcome::Print(text) => panic!("{text}"),
            }),
            from_file(&format!("{name}: {text:?}")),
        ]
    }

    fn from_file(text: &str) -> Result<Config, LoadError> {
        let settings = file::parse("f.yml", text.as_bytes())?.settings;
        validate::build(&settings, false, &mut Vec::new())
    }

    #[test]
    fn at_most_64_distinct_prefixes_have_metrics() {
        let list = |count| {
            (0..count)
                .map(|n| format!("/{n}/, /0/,"))
                .collect::<String>()
        };
        for config in configs("metrics-prefix", &list(64)) {
            assert_eq!(config.unwrap().space.metrics_prefixes.len(), 64);
        }
        assert!(
            configs("metrics-prefix", &list(65))
                .iter()
                .all(Result::is_err)
        );
    }

    #[test]
    fn prefix_quotas_accept_units_and_spaces() {
        let expected = [("/a/".into(), 500_000_000), ("/b=1/".into(), 3 << 29)];
        let from_yaml_list = from_file("quota-prefix:\n- /a/ = 500 MB\n- ' /b=1/=1.5Gi'");
        for text in ["/a/=500MB, /b=1/=1.5GiB", " /a/ = 500 mb ,/b=1/=1536Mi,"] {
            for config in configs("quota-prefix", text)
                .iter()
                .chain([&from_yaml_list])
            {
                assert_eq!(config.as_ref().unwrap().space.prefixes, expected, "{text}");
            }
        }
        for text in [
            "/a/",
            "/a/=",
            "/a/=1,5GB",
            "/a/=1GB /b/=2GB",
            "/a/=1 GB /b/=2 GB",
            "/a/=1GB;/b/=2GB",
            "/a/=1GB, /a/=2GB",
        ] {
            assert!(
                configs("quota-prefix", text).iter().all(Result::is_err),
                "{text}"
            );
        }
    }

    #[test]
    fn only_node_bin_settings_accept_units_and_spaces() {
        for text in ["16Mi", "16 MiB", "16777216", "0x1000000"] {
            for config in configs("max-in-flight-bytes", text) {
                assert_eq!(
                    config.unwrap().max_in_flight_bytes,
                    Some(16 << 20),
                    "{text}"
                );
            }
        }
        assert!(from_file("max-in-flight-bytes: 16777216").is_ok());
        assert!(
            configs("quota-backend-bytes", "1GiB")
                .iter()
                .all(Result::is_err)
        );
        for config in configs("host-whitelist", "a, b") {
            assert!(config.unwrap().host_whitelist.contains(" b"));
        }
        let outputs = from_file("log-outputs: stderr, stdout,").unwrap().log;
        assert_eq!(
            outputs,
            from_file("log-outputs: [stderr, stdout]").unwrap().log
        );
    }
}
