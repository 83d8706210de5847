//! Continuous backup settings. The URL and keys are validated later, at startup, because that requires disk access.

use super::{LoadError, invalid, settings::Settings};

/// The destination and encryption keys of the continuous backup.
#[derive(Clone, Debug)]
pub struct BackupConfig {
    /// The value of `--backup-url`.
    pub url: String,
    /// The age public keys to encrypt to. Empty if the backup is unencrypted.
    pub recipients: Vec<String>,
}

/// Reads the backup settings. Returns `None` if `--backup-url` is not set.
pub(super) fn read(settings: &Settings) -> Result<Option<BackupConfig>, LoadError> {
    let url = settings.text("backup-url").trim();
    let mut recipients = settings.list("backup-recipient");
    match (url, &recipients[..]) {
        ("", []) => return Ok(None),
        ("", _) => return invalid("--backup-recipient needs --backup-url"),
        (_, []) => {
            return invalid(
                "--backup-url needs --backup-recipient; pass a public key from age-keygen, or `none` for an \
                 unencrypted backup",
            );
        }
        (_, [only]) if only == "none" => recipients.clear(),
        (_, keys) if keys.iter().any(|key| key == "none") => {
            return invalid("--backup-recipient cannot combine `none` with public keys");
        }
        _ => {}
    }
    let url = url.into();
    Ok(Some(BackupConfig { url, recipients }))
}

#[cfg(test)]
mod tests {
    use crate::Config;

    #[test]
    fn unencrypted_backup_is_opt_in_and_recipients_accumulate() {
        let read = |flags: &str| {
            let config = Config::from_flags(&flags.split(' ').collect::<Vec<_>>());
            Some(config.ok()?.backup?.recipients.join(" "))
        };
        for (flags, expected) in [
            ("--backup-url=u --backup-recipient=none", Some("")),
            (
                "--backup-url=u --backup-recipient=a,b --backup-recipient=c",
                Some("a b c"),
            ),
            (
                "--backup-url=u --backup-recipient=a --backup-recipient=none",
                None,
            ),
            ("--backup-url=u --backup-recipient=", None),
            ("--backup-url=u", None),
        ] {
            assert_eq!(read(flags).as_deref(), expected, "{flags}");
        }
    }
}
