//! The standard health service `grpc.health.v1`, which load balancers and clients use to choose members (etcd:
//! v3rpc/health.go).
//!
//! Invariant: only the server as a whole has a status, under the empty service name. The status is `SERVING` while the
//! member is ready and healthy.

use std::collections::HashMap;

use node_member_core::backend::ServerBackend;
use tonic::Code;

use super::{
    error::{Result, ServerError},
    services::Rpc,
    stream::Responses,
};

/// Service name for the server as a whole.
const OVERALL_SERVICE: &str = "";

/// Request for the status of one service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthCheckRequest {
    /// Name of the service.
    #[prost(string, tag = "1")]
    pub service: String,
}

/// The status of one service.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthCheckResponse {
    /// The status.
    #[prost(enumeration = "ServingStatus", tag = "1")]
    pub status: i32,
}

/// Request for the status of all services.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthListRequest {}

/// The status of all services.
#[derive(Clone, PartialEq, prost::Message)]
pub struct HealthListResponse {
    /// Status by service name.
    #[prost(map = "string, message", tag = "1")]
    pub statuses: HashMap<String, HealthCheckResponse>,
}

/// Status of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum ServingStatus {
    /// Unknown; never sent.
    Unknown = 0,
    /// The service is accepting requests.
    Serving = 1,
    /// The service is not accepting requests.
    NotServing = 2,
    /// The service does not exist; used only in streams.
    ServiceUnknown = 3,
}

impl From<ServingStatus> for HealthCheckResponse {
    fn from(status: ServingStatus) -> Self {
        HealthCheckResponse {
            status: status.into(),
        }
    }
}

fn overall_status(is_serving: bool) -> HealthCheckResponse {
    let status = if is_serving {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    };
    status.into()
}

impl<B: ServerBackend> Rpc<'_, B> {
    /// The current status of a service.
    pub async fn health_check(&self, request: HealthCheckRequest) -> Result<HealthCheckResponse> {
        if request.service == OVERALL_SERVICE {
            Ok(overall_status(*self.services.is_serving.borrow()))
        } else {
            let message = "unknown service".into();
            Err(ServerError::Grpc(Code::NotFound, message))
        }
    }

    /// The current status of all services.
    pub async fn health_list(&self, _: HealthListRequest) -> Result<HealthListResponse> {
        let status = overall_status(*self.services.is_serving.borrow());
        Ok(HealthListResponse {
            statuses: HashMap::from([(OVERALL_SERVICE.into(), status)]),
        })
    }

    /// Sends the current status of a service, then every change.
    pub async fn health_watch(
        &self,
        request: HealthCheckRequest,
        responses: Responses<HealthCheckResponse>,
    ) -> Result<()> {
        if request.service != OVERALL_SERVICE {
            responses
                .send(&ServingStatus::ServiceUnknown.into())
                .await?;
            // The protocol keeps the stream open in case the service appears later, although here it never does.
            return std::future::pending().await;
        }
        let mut changes = self.services.is_serving.subscribe();
        loop {
            let status = overall_status(*changes.borrow_and_update());
            responses.send(&status).await?;
            changes.changed().await.map_err(|_| ServerError::Stopped)?;
        }
    }
}
