//! The last lines of each command's help: what it needs, and how long it takes.

pub(super) const RUST: &str = "Rust and a C compiler";
pub(super) const NAMESPACES: &str = "Linux, Go, ip, and root or user namespaces";
pub(super) const FAULTS: &str = "Linux, Go, strace, ip, and root or user namespaces";
pub(super) const PROMETHEUS: &str = "Go, strace, and apt to unpack Prometheus and jsonnet";
pub(super) const KUBERNETES: &str =
    "Linux, Go, curl, and micromamba for conda-forge's kubernetes-server";

pub(super) fn requirements_help(requirements: &str, time: &str) -> String {
    format!("Needs: {requirements}.\nTakes (roughly, on two cores, after the build): {time}.")
}
