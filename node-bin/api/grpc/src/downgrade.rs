//! The `Maintenance/Downgrade` RPC (etcd: etcdserver/v3_server.go, `Downgrade`).
//!
//! A downgrade goes back one minor version. This RPC only records that a downgrade has been started or canceled. The
//! leader then lowers the cluster version, and completes the downgrade once all members are running the older version.

use kvstore::{
    ApplyError, Request,
    auth::Identity,
    pb::{
        etcdserverpb::{DowngradeRequest, DowngradeResponse, downgrade_request::DowngradeAction},
        membershippb::DowngradeInfoSetRequest,
    },
    version::may_start_downgrade,
};
use node_config::version::{Version, short};
use node_member_core::backend::ServerBackend;

use super::{
    error::{Result, ServerError},
    services::Rpc,
};

impl<B: ServerBackend> Rpc<'_, B> {
    /// Validates, starts or cancels a downgrade. The response contains the cluster version from before the request.
    pub async fn downgrade(&self, request: DowngradeRequest) -> Result<DowngradeResponse> {
        let admin = self.admin().await?;
        let version = match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate) => self.check_downgrade(&request.version).await?.0,
            Ok(DowngradeAction::Enable) => {
                let result = self.enable_downgrade(admin, &request.version).await;
                result.inspect_err(|error| tracing::warn!(%error, "reject downgrade request"))?
            }
            Ok(DowngradeAction::Cancel) => self.cancel_downgrade(admin).await?,
            Err(_) => return Err(ServerError::Other("etcdserver: unknown method".into())),
        };
        Ok(DowngradeResponse {
            header: self.current_header(),
            version: short(version),
        })
    }

    /// Checks whether a downgrade to `version` may start. Returns the current cluster version and the target.
    async fn check_downgrade(&self, version: &str) -> Result<(Version, Version)> {
        let target =
            parse_target_version(version).ok_or(ApplyError::WrongDowngradeVersionFormat)?;
        self.cluster_version()?;
        self.backend.wait_linearizable().await?;
        let current = self.cluster_version()?;
        if !may_start_downgrade(current, target) {
            return Err(ApplyError::InvalidDowngradeTargetVersion.into());
        }
        if self.backend.reader().membership().downgrade().is_some() {
            return Err(ApplyError::DowngradeInProcess.into());
        }
        Ok((current, target))
    }

    async fn enable_downgrade(&self, admin: Identity, version: &str) -> Result<Version> {
        let (current, target) = self.check_downgrade(version).await?;
        let request = DowngradeInfoSetRequest {
            enabled: true,
            ver: target.to_string(),
        };
        let proposal = Request::DowngradeInfoSet(request);
        self.propose_as(admin, proposal).await?;
        Ok(current)
    }

    /// Cancels the downgrade in progress. Since etcd 3.6, it is not an error if there is none.
    async fn cancel_downgrade(&self, admin: Identity) -> Result<Version> {
        self.backend.wait_linearizable().await?;
        if self.backend.reader().membership().downgrade().is_some() {
            let proposal = Request::DowngradeInfoSet(DowngradeInfoSetRequest::default());
            self.propose_as(admin, proposal).await?;
        } else {
            tracing::warn!(error = %ApplyError::NoInflightDowngrade, "failed to cancel downgrade");
        }
        self.cluster_version()
    }

    fn cluster_version(&self) -> Result<Version> {
        let version = self.backend.reader().cluster_version();
        version.ok_or(ServerError::ClusterVersionUnavailable)
    }
}

/// Parses the target version of a downgrade. The patch number is optional and ignored.
fn parse_target_version(text: &str) -> Option<Version> {
    let version = text.parse().or_else(|_| format!("{text}.0").parse());
    version.ok().map(Version::to_minor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_patch_number_of_a_target_version_is_optional() {
        for text in ["3.5", "3.5.0", "3.5.7", "3.5.0-rc.1"] {
            assert_eq!(
                parse_target_version(text),
                Some(Version::new(3, 5, 0)),
                "{text}"
            );
        }
        for text in ["", "x", "3", "v3.5.0", "3.5.0.0"] {
            assert_eq!(parse_target_version(text), None, "{text}");
        }
    }
}
