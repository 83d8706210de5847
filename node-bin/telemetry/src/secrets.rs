//! Redacts secrets from command-line arguments and environment variables before they are logged or served.

use std::env;

const HIDDEN: &str = "(secret)";

/// Returns this process's command-line arguments with secrets redacted.
pub fn command_line() -> Vec<String> {
    let words = env::args_os().map(|word| word.to_string_lossy().into_owned());
    let words = Vec::from_iter(words);
    Vec::from_iter(arguments(&words).into_iter().map(String::from))
}

/// Redacts a list of arguments. A password may be in the argument that follows its flag.
pub(crate) fn arguments(words: &[String]) -> Vec<&str> {
    let shown = |(at, one): (usize, _)| match words[..at].last() {
        Some(flag) if flag.starts_with('-') && !flag.contains('=') => value(flag, one),
        _ => word(one),
    };
    Vec::from_iter(words.iter().map(String::as_str).enumerate().map(shown))
}

/// Returns the value of a flag or variable, redacted if it is a secret.
pub(crate) fn value<'a>(name: &str, value: &'a str) -> &'a str {
    match has_password(name, value) {
        true => HIDDEN,
        false => word(value),
    }
}

/// Redacts the value in `NAME=VALUE` if it is a secret. The name stays, so that the operator can find the variable.
pub(crate) fn variable(assignment: &str) -> String {
    match assignment.split_once('=') {
        Some((name, text)) => format!("{name}={}", value(name, text)),
        None => word(assignment).into(),
    }
}

/// Redacts `NAME=PASSWORD`, as well as secrets that users pass to the backup flags by mistake: a private key, or
/// credentials in the URL.
fn word(word: &str) -> &str {
    // An abstract Unix socket address also contains `@`, but has no user name before it.
    let user = word
        .split_once("://")
        .and_then(|(_, rest)| rest.split_once('@'));
    let is_secret = user
        .is_some_and(|(user, _)| user.contains(':') || !(user.is_empty() || user.contains('/')))
        || word.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
        || (word.split_once('=')).is_some_and(|(name, value)| has_password(name, value));
    if is_secret { HIDDEN } else { word }
}

/// Whether a flag or variable holds a password. This includes unrecognised names such as `ETCD_ROOT_PASSWORD`.
fn has_password(name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // etcd's help text suggests `USER:PASSWORD` for `--discovery-user`, although etcd treats the whole value as the
    // user name.
    name.ends_with("password") || (name.ends_with("user") && value.contains(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misplaced_secrets_are_hidden() {
        for secret in [
            "--backup-url=s3://id:se/cret@bucket",
            "s3://secret@bucket",
            "https://id:secret@host/bucket",
            "ETCD_BACKUP_IDENTITY=AGE-SECRET-KEY-1ABC",
            "ETCD_ROOT_PASSWORD=secret",
            "--discovery-user=root:secret",
        ] {
            assert_eq!(word(secret), HIDDEN);
        }
        for plain in [
            "file:///mnt/@backup",
            "unix://@etcd",
            "age1abc",
            "--discovery-user=root",
        ] {
            assert_eq!(word(plain), plain);
        }
    }

    #[test]
    fn a_password_is_hidden_in_each_form() {
        let line =
            "etcd --discovery-password a -discovery-password=b --name password --name=password c";
        let words = Vec::from_iter(line.split(' ').map(String::from));
        assert_eq!(
            arguments(&words).join(" "),
            "etcd --discovery-password (secret) (secret) --name password --name=password c"
        );
        assert_eq!(value("ETCD_DISCOVERY_PASSWORD", "a"), HIDDEN);
    }

    #[test]
    fn a_variable_keeps_its_name() {
        for (given, shown) in [
            ("ETCD_ROOT_PASSWORD=a=b", "ETCD_ROOT_PASSWORD=(secret)"),
            ("ETCD_URL=s3://id:secret@bucket", "ETCD_URL=(secret)"),
            ("ETCD_KEY=AGE-SECRET-KEY-1ABC", "ETCD_KEY=(secret)"),
            ("ETCD_FOO=1", "ETCD_FOO=1"),
        ] {
            assert_eq!(variable(given), shown);
        }
    }
}
