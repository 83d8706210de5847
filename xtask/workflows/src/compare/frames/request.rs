//! Turns a scenario's JSON request into what each protocol sends.

use anyhow::{Context, Result, bail};
use base64::{Engine, engine::general_purpose::STANDARD};
use node_schema::{Kind, Message, generated::api};
use prost::encoding::{bytes, uint64};
use serde_json::Value;

macro_rules! routes {
    ($(
        $path:literal $_t:ident $_b:ident $_l:ident $_e:ident $_k:ident $_r:ident $_impl:tt $_q:ident $_a:ident
        $_handler:tt [$($route:literal),*]
    )*) => {
        /// Every gRPC method that node-bin serves, with its paths under `/v3/`.
        pub const METHODS: &[(&str, &[&str])] = &[$(($path, &[$($route),*])),*];
    };
}

kvstore::pb::with_method_table!(routes);

/// Returns the start of the gateway's request line for a gRPC method, if the gateway has that method.
pub fn gateway_target(path: &str) -> Option<String> {
    let (_, routes) = METHODS
        .iter()
        .find(|(method_path, _)| *method_path == path)?;
    Some(format!("POST /v3/{}", routes.first()?))
}

/// Encodes a request with its gRPC prefix. A method without a schema, such as a health check, gets an empty message.
pub fn encode_framed(path: &str, request: &Value) -> Result<Vec<u8>> {
    let method = api::METHODS.iter().find(|method| method.path == path);
    let message = encode(
        method.map_or(&Message(&[]), |method| method.request),
        request,
    )?;
    Ok([&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat())
}

fn encode(message: &Message, object: &Value) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    for (name, value) in object.as_object().context("expected an object")? {
        let field = message.0.iter().find(|field| field.name == name);
        let field = field.with_context(|| format!("unknown field {name}"))?;
        let values = value
            .as_array()
            .map_or(std::slice::from_ref(value), |list| list);
        for value in values {
            let number = field.number;
            match (field.kind, value) {
                (Kind::Message(inner), _) => {
                    bytes::encode(number, &encode(inner, value)?, &mut out)
                }
                (Kind::Bytes, Value::String(text)) => {
                    bytes::encode(number, &STANDARD.decode(text)?, &mut out)
                }
                (Kind::String, Value::String(text)) => {
                    bytes::encode(number, &text.as_bytes().to_vec(), &mut out)
                }
                (Kind::Bool, Value::Bool(flag)) => {
                    uint64::encode(number, &u64::from(*flag), &mut out)
                }
                (Kind::Int64 | Kind::Uint64, Value::String(text)) => {
                    uint64::encode(number, &text.parse()?, &mut out)
                }
                _ => bail!("unsupported value for {name}"),
            }
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use kvstore::{methods::Method, pb::etcdserverpb::PutRequest};
    use prost::Message;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_json_request_is_encoded_as_protobuf() {
        let request = json!({"key": "YQ==", "lease": "7", "prev_kv": true});
        let framed = encode_framed(PutRequest::PATH, &request).unwrap();
        let expected = PutRequest {
            key: "a".into(),
            lease: 7,
            prev_kv: true,
            ..Default::default()
        };
        assert_eq!(PutRequest::decode(&framed[5..]), Ok(expected));
    }
}
