//! Re-exports that keep the module paths of earlier releases working, now that the modules live in nested crates.

#[doc(hidden)]
pub use crate::life::ExitReason as End;
#[doc(hidden)]
pub use crate::start::SHUTDOWN_TIMEOUT as STOP_MAX;
pub use node_api::{client_port, grpc, http, local_client};
pub use node_config::version;
#[cfg(feature = "failpoints")]
pub use node_failpoints as failpoints;
pub use node_host::{listen, open_files, systemd};
pub use node_telemetry::{log, metrics};

#[doc(hidden)]
pub mod auth {
    pub use node_member::auth::TokenError;
}

#[doc(hidden)]
pub mod member {
    pub use node_member::*;

    pub mod bootstrap {
        pub use node_config::srv;
        pub use node_member::bootstrap::*;
    }
}
