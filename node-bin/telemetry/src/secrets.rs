//! Redacts secrets from command-line arguments and environment variables before they are logged or served.

use std::env;

const REDACTED: &str = "(secret)";

/// Returns this process's command-line arguments with secrets redacted.
pub fn command_line() -> Vec<String> {
    let args = env::args_os().map(|arg| arg.to_string_lossy().into_owned());
    let args = Vec::from_iter(args);
    Vec::from_iter(redact_args(&args).into_iter().map(String::from))
}

/// Redacts a list of arguments. A password may be in the argument that follows its flag.
pub(crate) fn redact_args(args: &[String]) -> Vec<&str> {
    let redact_at = |(index, arg): (usize, _)| match args[..index].last() {
        Some(flag) if flag.starts_with('-') && !flag.contains('=') => redact_value(flag, arg),
        _ => redact(arg),
    };
    Vec::from_iter(args.iter().map(String::as_str).enumerate().map(redact_at))
}

/// Returns the value of a flag or variable, redacted if it is a secret.
pub(crate) fn redact_value<'a>(name: &str, value: &'a str) -> &'a str {
    if has_password(name, value) {
        REDACTED
    } else {
        redact(value)
    }
}

/// Redacts the value in `NAME=VALUE` if it is a secret. The name stays, so that the operator can find the variable.
pub(crate) fn redact_variable(assignment: &str) -> String {
    match assignment.split_once('=') {
        Some((name, text)) => format!("{name}={}", redact_value(name, text)),
        None => redact(assignment).into(),
    }
}

/// Redacts `NAME=PASSWORD`, as well as secrets that users pass to the backup flags by mistake: a private key, or
/// credentials in the URL.
fn redact(arg: &str) -> &str {
    // An abstract Unix socket address also contains `@`, but has no user name before it.
    let user = arg
        .split_once("://")
        .and_then(|(_, rest)| rest.split_once('@'));
    let is_secret = user
        .is_some_and(|(user, _)| user.contains(':') || !(user.is_empty() || user.contains('/')))
        || arg.to_ascii_uppercase().contains("AGE-SECRET-KEY-")
        || (arg.split_once('=')).is_some_and(|(name, value)| has_password(name, value));
    if is_secret { REDACTED } else { arg }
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
    fn misplaced_secrets_are_redacted() {
        for secret in [
            "--backup-url=s3://id:se/cret@bucket",
            "s3://secret@bucket",
            "https://id:secret@host/bucket",
            "ETCD_BACKUP_IDENTITY=AGE-SECRET-KEY-1ABC",
            "ETCD_ROOT_PASSWORD=secret",
            "--discovery-user=root:secret",
        ] {
            assert_eq!(redact(secret), REDACTED);
        }
        for plain in [
            "file:///mnt/@backup",
            "unix://@etcd",
            "age1abc",
            "--discovery-user=root",
        ] {
            assert_eq!(redact(plain), plain);
        }
    }

    #[test]
    fn a_password_is_redacted_in_every_flag_syntax() {
        let line =
            "etcd --discovery-password a -discovery-password=b --name password --name=password c";
        let args = Vec::from_iter(line.split(' ').map(String::from));
        assert_eq!(
            redact_args(&args).join(" "),
            "etcd --discovery-password (secret) (secret) --name password --name=password c"
        );
        assert_eq!(redact_value("ETCD_DISCOVERY_PASSWORD", "a"), REDACTED);
    }

    #[test]
    fn a_redacted_variable_keeps_its_name() {
        for (input, expected) in [
            ("ETCD_ROOT_PASSWORD=a=b", "ETCD_ROOT_PASSWORD=(secret)"),
            ("ETCD_URL=s3://id:secret@bucket", "ETCD_URL=(secret)"),
            ("ETCD_KEY=AGE-SECRET-KEY-1ABC", "ETCD_KEY=(secret)"),
            ("ETCD_FOO=1", "ETCD_FOO=1"),
        ] {
            assert_eq!(redact_variable(input), expected);
        }
    }
}
