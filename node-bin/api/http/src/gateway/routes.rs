//! Maps gateway paths to gRPC methods.
//!
//! Invariant: every method of etcd's services except `RangeStream` has a path.

use node_schema::{Method, generated::api::METHODS};

/// Generates `ROUTES` from the method table.
macro_rules! routes {
    ($(
        $path:literal $_t:ident $_b:ident $_l:ident $_e:ident $_k:ident $_r:ident $_impl:tt $_q:ident $_a:ident
        $_handler:tt [$($route:literal),*]
    )*) => {
        /// The paths under `/v3/` and their methods. Some lease methods have a second path for older clients.
        const ROUTES: &[(&str, &str)] = &[$($(($route, $path),)*)*];
    };
}

kvstore::pb::with_method_table!(routes);

/// Looks up the method for a path under `/v3/`.
pub(crate) fn method(path: &str) -> Option<&'static Method> {
    let (_, method) = ROUTES.iter().find(|(route, _)| *route == path)?;
    METHODS.iter().find(|candidate| candidate.path == *method)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use node_grpc::methods;

    #[test]
    fn every_grpc_method_has_a_gateway_path() {
        let routed_methods: BTreeSet<_> = ROUTES
            .iter()
            .map(|(path, _)| method(path).expect(path).path)
            .collect();
        let grpc_methods = methods::METHODS.iter().map(|(path, _)| *path);
        // Like etcd's gateway, this one omits the services that are not part of etcd's API, and RangeStream, whose
        // parts are of no use to a REST client.
        let grpc_methods: BTreeSet<_> = grpc_methods
            .filter(|path| !path.starts_with("/grpc.") && !path.starts_with("/nodebinpb."))
            .filter(|path| !path.ends_with("/RangeStream"))
            .collect();
        assert_eq!(routed_methods, grpc_methods);
        assert!(method("kv/nope").is_none() && method("kv/range/").is_none());
    }
}
