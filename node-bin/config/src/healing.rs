//! The settings of `--self-heal` and `--members-file`.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use kvstore::membership::Member;
use transport_core::ClusterId;
use transport_http::tls::TlsSettings;

use super::{Config, LoadError, TlsConfig, invalid, settings::Settings, table::flags};

/// Settings for self-healing, in which a member that has lost its data replaces itself.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HealingConfig {
    /// TLS settings for connecting to the other members' client endpoints.
    pub tls: TlsSettings,
    /// A file containing `user:password`.
    pub user_file: Option<PathBuf>,
    /// Minimum interval between self-healing attempts.
    pub interval: Duration,
    /// The only cluster that this member may join. If set, the member never bootstraps a cluster.
    pub cluster_id: Option<ClusterId>,
    /// The member ID that this member uses to join the cluster on this startup.
    #[doc(hidden)]
    pub joins_as: Option<u64>,
    /// What to do on this startup if there is no WAL.
    #[doc(hidden)]
    pub first_start: FirstStart,
    /// Whether the member is starting as a learner that self-healing will promote.
    #[doc(hidden)]
    pub promotes: bool,
    /// The settings of `--members-file`, if it is set.
    #[doc(hidden)]
    pub members_file: Option<MembersFileConfig>,
    /// Keeps the member from becoming ready on this startup until it has passed the checks of `--members-file`.
    #[doc(hidden)]
    pub gate: ReadinessGate,
}

/// The settings of `--members-file`.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct MembersFileConfig {
    /// The file that lists the members.
    pub path: PathBuf,
    /// The value of `--initial-snapshot-file`.
    pub snapshot_file: Option<PathBuf>,
    /// The value of `--initial-root-password-file`.
    pub root_password_file: Option<PathBuf>,
}

/// The reason why a starting member must not become ready yet. Clones share it.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct ReadinessGate(Arc<Mutex<Option<String>>>);

impl ReadinessGate {
    /// Returns the reason, or `None` if the gate is open.
    pub fn reason(&self) -> Option<String> {
        let reason = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        reason.clone()
    }

    /// Closes the gate with a reason, or opens it.
    pub fn set(&self, reason: Option<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = reason;
    }
}

/// What a member does when it starts without a WAL.
#[derive(Clone, Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub enum FirstStart {
    /// Bootstrap or join a cluster as if `--self-heal` were not set.
    ByFlags,
    /// Fail, because the other members have not been queried yet.
    Refused,
    /// Join the given cluster without writing initial log entries. The list holds the members that responded when they
    /// were queried.
    Joins(ClusterId, Vec<Member>),
}

impl Config {
    /// Whether `--members-file` is set.
    #[doc(hidden)]
    pub fn has_members_file(&self) -> bool {
        (self.healing.as_ref()).is_some_and(|healing| healing.members_file.is_some())
    }

    /// Whether a member without a WAL bootstraps or joins a cluster according to its flags.
    #[doc(hidden)]
    pub fn starts_by_flags(&self) -> bool {
        (self.healing.as_ref())
            .is_none_or(|healing| matches!(healing.first_start, FirstStart::ByFlags))
    }
}

/// Returns `None` unless `--self-heal` or `--members-file` is set. `own` is the TLS configuration of this member's
/// client port.
pub(super) fn read(
    settings: &Settings,
    own: &TlsConfig,
) -> Result<Option<HealingConfig>, LoadError> {
    let text = settings.text("self-heal-cluster-id").trim();
    let members_file = members_file(settings)?;
    if !settings.get::<bool>("self-heal") && members_file.is_none() {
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
            // Certificates generated by `--auto-tls` cannot be verified.
            self_signed: is_generated && trusted_ca_file.is_none(),
            cert_file,
            key_file,
            trusted_ca_file,
            ..TlsSettings::default()
        },
        user_file: settings.path("self-heal-user-file"),
        cluster_id,
        joins_as: None,
        // With a members file, the flags alone never justify a new cluster.
        first_start: match members_file {
            Some(_) => FirstStart::Refused,
            None => FirstStart::ByFlags,
        },
        members_file,
        gate: ReadinessGate::default(),
        promotes: false,
        interval: settings.duration("unsafe-self-heal-interval"),
    }))
}

fn members_file(settings: &Settings) -> Result<Option<MembersFileConfig>, LoadError> {
    const INITIAL: [&str; 2] = ["initial-snapshot-file", "initial-root-password-file"];
    let is_set = |flag: &&str| flags().any(|it| it.name == *flag && settings.is_changed(it));
    let Some(path) = settings.path("members-file") else {
        // Ignoring these flags would silently start an empty or unprotected cluster.
        return match INITIAL.into_iter().find(is_set) {
            Some(flag) => invalid(format!("--{flag} needs --members-file")),
            None => Ok(None),
        };
    };
    let replaced = ["initial-cluster", "discovery-srv", "discovery-endpoints"];
    if let Some(flag) = replaced.into_iter().find(is_set) {
        return invalid(format!(
            "--members-file replaces --{flag}; set only one of them"
        ));
    }
    let [snapshot_file, root_password_file] = INITIAL.map(|flag| settings.path(flag));
    Ok(Some(MembersFileConfig {
        path,
        snapshot_file,
        root_password_file,
    }))
}

/// Parses a cluster ID in hexadecimal, as it appears in logs, or in decimal, as it appears in JSON. The length almost
/// always tells the two apart, because only one ID in 1800 has 16 or fewer decimal digits.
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
