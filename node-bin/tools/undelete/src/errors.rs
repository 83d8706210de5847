//! Classifies the errors that `undelete` can handle. In etcd's API, errors are identified by their status message.

use std::{env, os::unix::ffi::OsStrExt, path::PathBuf};

use kvstore::ApplyError;
use node_cli::{client::is_status, failure::Failure, names::quoted_key, quotes::bytes_for_shell};
use node_client::{Code, Error};

/// Whether a request or its response exceeds a limit of the member or of the client.
pub(super) fn is_too_large(error: &Error) -> bool {
    let Error::Status { code, message } = error else {
        return false;
    };
    is_status(error, ApplyError::TooManyOps)
        || message == "etcdserver: request is too large"
        || (*code == Code::ResourceExhausted && message.contains("larger than max"))
}

/// Whether the same request may succeed later.
pub(super) fn is_retryable(error: &Error) -> bool {
    error.is_transient()
        || matches!(error, Error::Status { message, .. } if message == "etcdserver: too many requests")
}

/// Adds a suggested fix to an error.
pub(super) fn with_advice(error: Error) -> Failure {
    let advice = if error.is_compacted() {
        "pass --from with a snapshot file from before the deletion, such as one from `etcdutl backup export`"
    } else if is_status(&error, ApplyError::NoSpace) {
        "free some space, and run `etcdctl alarm disarm`. Compaction permanently discards the deleted keys, so first \
         save a snapshot to use with --from FILE --rev REVISION"
    } else if is_status(&error, ApplyError::PermissionDenied) {
        "the user needs permission to read and write all keys with these prefixes. For a namespace, the prefix is \
         /registry/, or the value of --kubernetes-prefix"
    } else {
        return error.into();
    };
    Failure::new(1, format!("{error}; {advice}"))
}

/// Names the prefix if the user has no permission for it.
pub(super) fn with_prefix_advice(error: Error, prefix: &[u8]) -> Failure {
    if !is_status(&error, ApplyError::PermissionDenied) {
        return error.into();
    }
    let prefix = quoted_key(prefix);
    let message = format!(
        "{error}; the user needs permission to read and write all keys with the prefix {prefix}"
    );
    Failure::new(1, message)
}

/// Builds the start of a `backup` command, using the same installation as this command.
pub(super) fn backup_command() -> String {
    let mut binary_path = PathBuf::from(env::args_os().next().unwrap_or_default());
    if binary_path.ends_with("etcdctl") {
        binary_path.set_file_name("etcdutl");
    }
    format!(
        "{} backup",
        bytes_for_shell(binary_path.as_os_str().as_bytes())
    )
}
