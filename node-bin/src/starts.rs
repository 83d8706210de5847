//! Starts the member of this process. With `--self-heal` it starts again, as a new member, if its data is not usable.

use std::{error::Error, future::pending, sync::Arc, time::Duration};

use node_bin::{
    config::{Audience, Config},
    start::{self, Running, StartError},
};
use node_host::{listen::Listeners, tls};
use node_member::{
    bootstrap::boot::BootError,
    healing::{self, Finding, HealError, Healer},
};
use node_telemetry::metrics::Metrics;
use raft_node::DurableLogError;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Pause before a new member asks again for the cluster that has added it.
const JOIN_PAUSE: Duration = Duration::from_secs(1);

/// The starts of one process.
pub(crate) struct Starts {
    config: Config,
    healer: Option<Arc<Healer>>,
}

impl Starts {
    pub(crate) fn new(config: Config) -> Result<Starts, HealError> {
        let healer = Healer::new(&config)?.map(Arc::new);
        if healer.is_none() {
            healing::check_none_unfinished(&config)?;
        }
        Ok(Starts { config, healer })
    }

    /// Returns a running member, after any number of attempts. `finding` is why the last one has ended.
    pub(crate) async fn next(
        &self,
        mut finding: Option<Finding>,
    ) -> Result<Running, Box<dyn Error>> {
        let Some(healer) = &self.healer else {
            return Ok(start::start(self.config.clone(), Metrics::new()?).await?);
        };
        loop {
            let metrics = Metrics::new()?;
            healer.show_on(&metrics.recorder());
            let config = match finding.is_some() || healer.has_work() {
                true => self.prepare(healer, finding.take(), &metrics).await?,
                false => self.config.clone(),
            };
            let error = match start::start(config, metrics).await {
                Ok(running) => return Ok(running),
                Err(error) => error,
            };
            finding = finding_in(&error);
            // The member that was asked may not know of the learner yet.
            let is_early = matches!(
                error,
                StartError::Boot(BootError::Join(_) | BootError::Cluster(_))
            );
            if is_early && healer.is_healing() {
                tracing::warn!(%error, "healing: failed to join; trying again");
                sleep(JOIN_PAUSE).await;
            } else if finding.is_none() {
                return Err(error.into());
            }
        }
    }

    /// Runs the healer with the member's sockets, and closes them.
    async fn prepare(
        &self,
        healer: &Arc<Healer>,
        finding: Option<Finding>,
        metrics: &Metrics,
    ) -> Result<Config, Box<dyn Error>> {
        let listeners = Listeners::bind(&self.config, None)?;
        drop(listeners.clients);
        let probed = listeners
            .metrics
            .into_iter()
            .chain(listeners.client_http)
            .collect();
        let tls = tls::load(&self.config, Audience::Clients, &Default::default())?;
        let (shown, stop) = ((healer.clone(), metrics.clone()), CancellationToken::new());
        let probes =
            node_api::http::healing::serve(probed, (&self.config, tls), shown, stop.clone());
        let preparing = async {
            let _stop = stop.drop_guard();
            healer.prepare(finding, listeners.peers).await
        };
        Ok(tokio::join!(preparing, probes).0?)
    }

    /// Resolves when the member must stop and start again, because its data differs from the others'.
    pub(crate) async fn differs(&self, running: &Running) -> Result<Finding, HealError> {
        match &self.healer {
            Some(healer) => healer.watch(&running.member).await,
            None => pending().await,
        }
    }

    /// Whether a member that has ended with a finding starts again.
    pub(crate) fn heals(&self) -> bool {
        self.healer.is_some()
    }
}

/// The finding, if a running member has ended because of its data. The reason is kept only as text.
pub(crate) fn finding_at_end(reason: &str) -> Option<Finding> {
    let cause = if reason.contains("this member has lost data") {
        "lost"
    } else if reason.contains("reading the backend failed") && reason.contains(" is damaged") {
        "damaged"
    } else {
        return None;
    };
    let reason = reason.into();
    Some(Finding { cause, reason })
}

fn finding_in(error: &StartError) -> Option<Finding> {
    let cause = match error {
        // One member that differs does not show which of the two is wrong.
        StartError::Inconsistent(_) => return None,
        StartError::Boot(BootError::Bootstrapped(_)) => "empty",
        StartError::Boot(BootError::Log(DurableLogError::Lost(_))) => "lost",
        _ => "damaged",
    };
    let reason = error.to_string();
    error.is_damage().then_some(Finding { cause, reason })
}
