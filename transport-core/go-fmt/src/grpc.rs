//! The names of gRPC status codes, which appear in metric labels, logs and the reason for a canceled watch.

/// Indexed by code.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Returns grpc-go's name for a status code. A code that gRPC does not define is `Unknown`.
pub fn grpc_code_name(code: i32) -> &'static str {
    let name = usize::try_from(code)
        .ok()
        .and_then(|code| CODE_NAMES.get(code));
    name.unwrap_or(&"Unknown")
}
