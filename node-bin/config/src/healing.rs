//! The settings of `--self-heal`.

use std::{path::PathBuf, time::Duration};

use kvstore::membership::Member;
use transport_core::ClusterId;
use transport_http::tls::TlsSettings;

use super::{Config, LoadError, TlsConfig, invalid, settings::Settings};

/// How a member replaces itself.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HealingConfig {
    /// The certificates for the client ports of the others.
    pub tls: TlsSettings,
    /// A file with `user:password`.
    pub user_file: Option<PathBuf>,
    /// Shortest time between two healings.
    pub interval: Duration,
    /// The only cluster that this member joins. It never founds one.
    pub cluster_id: Option<ClusterId>,
    /// The id under which this start joins.
    #[doc(hidden)]
    pub joins_as: Option<u64>,
    /// What this start does without a log.
    #[doc(hidden)]
    pub first_start: FirstStart,
    /// Whether this start is that of a learner which the healing will promote.
    #[doc(hidden)]
    pub promotes: bool,
}

/// What a start does without a log.
#[derive(Clone, Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub enum FirstStart {
    /// It founds or joins as without `--self-heal`.
    ByFlags,
    /// It fails, because the others were not asked yet.
    Refused,
    /// It joins this cluster, of which these members answer, and writes no first entries.
    Joins(ClusterId, Vec<Member>),
}

impl Config {
    /// Whether a start without a log founds or joins as the flags say.
    #[doc(hidden)]
    pub fn starts_by_flags(&self) -> bool {
        (self.healing.as_ref())
            .is_none_or(|healing| matches!(healing.first_start, FirstStart::ByFlags))
    }
}

/// `None` without `--self-heal`. `own` is the TLS of this member's client port.
pub(super) fn read(
    settings: &Settings,
    own: &TlsConfig,
) -> Result<Option<HealingConfig>, LoadError> {
    let text = settings.text("self-heal-cluster-id").trim();
    if !settings.get::<bool>("self-heal") {
        return match text {
            "" => Ok(None),
            _ => invalid("--self-heal-cluster-id needs --self-heal"),
        };
    }
    let cluster_id = cluster_id(text);
    if cluster_id.is_none() && !text.is_empty() {
        return invalid(format!(
            "--self-heal-cluster-id {text:?} is no id; give cluster-id of the log, or cluster_id of \
             `etcdctl endpoint status -w json`"
        ));
    }
    let (own, is_generated) = (own.settings.clone(), own.auto);
    let (cert_file, key_file) =
        match ["self-heal-cert", "self-heal-key"].map(|flag| settings.path(flag)) {
            [None, None] if own.client_cert_file.is_some() => {
                (own.client_cert_file, own.client_key_file)
            }
            [None, None] => (own.cert_file, own.key_file),
            [cert @ Some(_), key @ Some(_)] => (cert, key),
            _ => return invalid("--self-heal-cert and --self-heal-key need each other"),
        };
    let trusted_ca_file = settings.path("self-heal-cacert").or(own.trusted_ca_file);
    Ok(Some(HealingConfig {
        tls: TlsSettings {
            // Certificates of `--auto-tls` cannot be verified.
            self_signed: is_generated && trusted_ca_file.is_none(),
            cert_file,
            key_file,
            trusted_ca_file,
            ..TlsSettings::default()
        },
        user_file: settings.path("self-heal-user-file"),
        cluster_id,
        joins_as: None,
        first_start: FirstStart::ByFlags,
        promotes: false,
        interval: settings.duration("unsafe-self-heal-interval"),
    }))
}

/// The log prints an id in hexadecimal, and JSON in decimal. Only one id of 1800 has at most 16 decimal digits.
fn cluster_id(text: &str) -> Option<ClusterId> {
    let id = match text.strip_prefix("0x") {
        None if text.len() > 16 => text.parse(),
        digits => u64::from_str_radix(digits.unwrap_or(text), 16),
    };
    id.ok().filter(|id| *id != 0).map(ClusterId)
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn a_cluster_id_is_read_as_the_log_and_etcdctl_print_it() {
        let read = |text| {
            let flag = format!("--self-heal-cluster-id={text}");
            let config = Config::from_flags(&["--self-heal", &flag]).ok()?;
            Some(config.healing?.cluster_id?.0)
        };
        for text in [
            "cdf818194e3a8c32",
            "0xCDF818194E3A8C32",
            " 14841639068965178418",
        ] {
            assert_eq!(read(text), Some(0xcdf818194e3a8c32), "{text}");
        }
        assert_eq!([read("production"), read("0")], [None; 2]);
        assert!(Config::from_flags(&["--self-heal-cluster-id=1"]).is_err());
    }
}
