//! The `grpc-timeout` header, which is parsed before a client is authenticated.

use http::{HeaderMap, HeaderValue};
use node_api::grpc::client_context::{ClientContext, ClientInfo};

/// A header value. It must be accepted only if it is one to eight digits and a unit, and no deadline may overflow.
pub fn grpc_timeout(data: &[u8]) {
    let Ok(value) = HeaderValue::from_bytes(data) else {
        return;
    };
    let mut metadata = HeaderMap::new();
    metadata.insert("grpc-timeout", value);
    let digits = data.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let has_unit = matches!(&data[digits..], [unit] if b"HMSmun".contains(unit));
    let client = ClientInfo {
        remote: ([127, 0, 0, 1], 1).into(),
        is_secure: false,
        common_name: None,
    };
    let context = ClientContext::new(client, metadata);
    assert_eq!(context.is_ok(), (1..=8).contains(&digits) && has_unit);
}
