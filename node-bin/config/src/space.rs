//! The settings by which a member keeps its database below the quota.

use std::time::Duration;

use super::{LoadError, duration, invalid, settings::Settings};

/// What a member does about its space.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SpaceConfig {
    /// `--auto-defrag`.
    pub auto_defrag: bool,
    /// `--auto-compaction-at-quota`.
    pub compaction: CompactionAtQuota,
    /// `--quota-prefix`: each prefix with its limit in bytes.
    pub prefixes: Vec<(String, u64)>,
}

/// Whether a member gives up history near the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompactionAtQuota {
    /// Never.
    Off,
    /// Only under Kubernetes.
    Auto,
    /// History that is older than this.
    After(Duration),
}

/// Units of a size.
const UNITS: [(&str, u64); 10] = [
    ("", 1),
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];

pub(super) fn read(settings: &Settings) -> Result<SpaceConfig, LoadError> {
    let compaction = match settings.text_or_default("auto-compaction-at-quota") {
        "auto" => CompactionAtQuota::Auto,
        "off" => CompactionAtQuota::Off,
        text => match duration::parse(text).filter(|kept| !kept.is_zero()) {
            Some(kept) => CompactionAtQuota::After(kept),
            None => {
                return invalid(format!(
                    "--auto-compaction-at-quota must be auto, off, or a time such as 10m, not {text:?}"
                ));
            }
        },
    };
    let mut prefixes: Vec<(String, u64)> = Vec::new();
    for given in settings.list("quota-prefix") {
        let parts = given.rsplit_once('=');
        let Some((prefix, bytes)) = parts.and_then(|(prefix, text)| Some((prefix, size(text)?)))
        else {
            return invalid(format!(
                "--quota-prefix must be PREFIX=SIZE, such as /registry/events/=500MB, not {given:?}"
            ));
        };
        if prefixes.iter().any(|(known, _)| known == prefix) {
            return invalid(format!("--quota-prefix names {prefix:?} twice"));
        }
        prefixes.push((prefix.into(), bytes));
    }
    Ok(SpaceConfig {
        auto_defrag: settings.get("auto-defrag"),
        compaction,
        prefixes,
    })
}

/// A whole number with an optional unit, in bytes.
fn size(text: &str) -> Option<u64> {
    let unit = text.trim_start_matches(|letter: char| letter.is_ascii_digit());
    let number: u64 = text[..text.len() - unit.len()].parse().ok()?;
    let (_, factor) = (UNITS.iter()).find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    number.checked_mul(*factor)
}
