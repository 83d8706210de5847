//! Logs configuration messages and errors using etcd's wording (etcd: server/etcdmain).

use node_config::{ADVERTISE_UNSET, Audience, Config, LoadError, Note, usage};

use crate::secrets;

/// Logs the messages that were collected while the configuration was read. Call it after the log is set up.
pub fn announce(notes: &[Note], args: &[String]) {
    notes.iter().for_each(log_note);
    let args = secrets::redact_args(args);
    tracing::info!(args = %serde_json::json!(args), "Running: ");
}

/// Logs warnings about likely mistakes in the configuration file.
pub fn warn_about_config_file(config: &Config) {
    for problem in &config.file_warnings {
        tracing::warn!(problem, "possible mistake in the configuration file");
    }
}

/// Reports an invalid configuration on the terminal or in the log, and returns the exit code. Sets up the default log
/// if necessary.
pub fn report(error: &LoadError, notes: &[Note], args: &[String]) -> u8 {
    if matches!(error, LoadError::Conflict { .. } | LoadError::Invalid(_)) {
        // Fails only if the log exists already.
        let _ = super::init_default();
    }
    match error {
        // etcd prints the reason first. Repeat it, because `systemctl status` shows only the last lines.
        LoadError::Usage(message) => eprintln!("{message}\n{}\nError: {message}", usage()),
        LoadError::Terminal(message) => eprintln!("{message}"),
        LoadError::Conflict { variable } => {
            notes.iter().for_each(log_note);
            tracing::error!(fatal = true, environment_variable = variable, "{error}");
        }
        LoadError::Invalid(message) => {
            announce(notes, args);
            tracing::warn!(error = message, "failed to verify flags");
            if message.starts_with(ADVERTISE_UNSET) {
                tracing::warn!(error = message, "advertise client URLs are not set");
            }
        }
    }
    error.exit_code()
}

/// Logs one message about the configuration. If etcd has different wording for it, logs etcd's message first and then
/// node-bin's.
pub fn log_note(note: &Note) {
    match note {
        Note::VariableUsed { name, value } => tracing::info!(
            variable_name = name,
            variable_value = secrets::redact_value(name, value),
            "recognized and used environment variable"
        ),
        Note::VariableUnknown(variable) => {
            tracing::warn!(
                environment_variable = secrets::redact_variable(variable),
                "unrecognized environment variable"
            );
        }
        Note::VariableReserved { name, value } => {
            tracing::warn!(key = name, value, "cannot set special environment variable");
        }
        Note::FileUsed(path) => tracing::info!(
            path,
            "loaded server configuration; command line and environment are not used"
        ),
        Note::KeyUnknown(key) => tracing::warn!(key, "unrecognized key in the configuration file"),
        Note::Ignored { name, reason } => tracing::warn!(flag = name, reason, "flag has no effect"),
        Note::GateWithoutEffect(name) => {
            tracing::warn!(feature_gate = name, "feature gate has no effect");
        }
        Note::LargeQuota { bytes, recommended } => {
            for message in [
                "quota exceeds the maximum value",
                "the quota of the database exceeds the recommended maximum",
            ] {
                tracing::warn!(
                    quota_size_bytes = bytes,
                    quota_maximum_size_bytes = recommended,
                    help = "this maximum is etcd's recommendation; node-bin has been measured with up to 32 GB, \
                            see node-bin/docs/sizing.md",
                    "{message}"
                );
            }
        }
        Note::SuiteIgnored(name) => {
            tracing::warn!(cipher_suite = name, "ignoring an unsupported cipher suite");
        }
        Note::Deprecated { name, instead } => {
            tracing::warn!(
                "--{name} is deprecated in v3.6 and will be decommissioned in v3.7. Use '{instead}' instead."
            );
            if *name == "experimental-warning-unary-request-duration" {
                tracing::warn!(
                    "--{name} is deprecated, and will be decommissioned in v3.7. Use --warning-unary-request-duration instead."
                );
            }
        }
        Note::Leaving(message) => tracing::warn!("{message}"),
        Note::BcryptCost(cost) => tracing::warn!(
            given_cost = cost,
            "use default bcrypt cost instead of the invalid given cost"
        ),
        Note::Raised(name) => tracing::info!("{name} increased to minimum value: 5s"),
        Note::SharedPort => {
            tracing::warn!(
                "Running http and grpc server on single port. This is not recommended for production."
            );
        }
        Note::DefaultName(name) => {
            tracing::warn!(
                name,
                "it isn't recommended to use default name, please set a value for --name. Note that etcd might run into \
                 issue when multiple members have the same default name"
            );
            tracing::warn!(
                name,
                "this member has the default name; set a unique --name, because members with the same name are \
                 treated as one member"
            );
        }
        Note::CheckpointWithoutPersist => {
            tracing::warn!(
                "Detected that checkpointing is enabled without persistence. Consider enabling feature gate \
                 LeaseCheckpointPersist"
            );
            tracing::warn!(
                "lease checkpoints are not persisted; enable LeaseCheckpointPersist to keep them"
            );
        }
        Note::AutoTlsIgnored(Audience::Peers) => {
            tracing::warn!("ignoring peer auto TLS since certs given");
        }
        Note::AutoTlsIgnored(Audience::Clients) => {
            tracing::warn!("ignoring client auto TLS since certs given");
        }
        Note::CertificateUnused(Audience::Peers, url) => tracing::warn!(
            peer_url = url,
            "scheme is HTTP while key and cert files are present; ignoring key and cert files"
        ),
        Note::CertificateUnused(Audience::Clients, url) => tracing::warn!(
            client_url = url,
            "scheme is http or unix while key and cert files are present; ignoring key and cert files"
        ),
        Note::CertAuthUnused(Audience::Clients, url) => tracing::warn!(
            client_url = url,
            "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth for this URL"
        ),
        Note::CertAuthUnused(Audience::Peers, url) => tracing::warn!(
            peer_url = url,
            "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for this URL"
        ),
        Note::DefaultHost(host) => tracing::info!(host, "detected default host for advertise"),
        Note::DefaultDataDir(dir) => {
            tracing::warn!(data_dir = dir, "'data-dir' was empty; using default")
        }
    }
}
