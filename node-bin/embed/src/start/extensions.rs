//! The second stage of startup: sets up authentication, tracing and backup, without starting them.
//!
//! Their settings can be invalid, which must be reported before the data directory is changed.

use std::sync::Arc;

use node_auth::Tokens;
use node_config::Config;
use node_telemetry::{metrics::SharedRecorder, traces::Exporter};

use super::StartError;
#[cfg(feature = "backup")]
use super::backup;

/// The parts of a member that its flags can add or replace.
pub(super) struct Extensions {
    pub tokens: Arc<Tokens>,
    pub span_exporter: Option<Exporter>,
    #[cfg(feature = "backup")]
    pub backup: Option<node_backup::Destination>,
}

impl Extensions {
    pub(super) fn load(
        config: &Config,
        recorder: &SharedRecorder,
    ) -> Result<Extensions, StartError> {
        let tokens = Arc::new(Tokens::new(&config.auth_token, config.auth_token_ttl)?);
        let tracing = config.tracing.as_ref();
        let span_exporter = tracing.map(|tracing| Exporter::new(tracing, recorder));
        Ok(Extensions {
            tokens,
            span_exporter: span_exporter.transpose().map_err(StartError::Collector)?,
            #[cfg(feature = "backup")]
            backup: backup::destination(config).map_err(StartError::Backup)?,
        })
    }
}
