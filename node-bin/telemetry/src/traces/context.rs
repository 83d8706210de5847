//! Parses an RPC's W3C Trace Context from the `traceparent` and `tracestate` headers.

use http::HeaderMap;

/// Maximum size of a `tracestate` that is propagated, in bytes.
const MAX_STATE_BYTES: usize = 512;
/// Length of a `traceparent` value: the version, the trace and span IDs and the flags, with dashes between them.
const TRACEPARENT_LEN: usize = 55;

/// The parent span of an RPC.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Parent {
    pub(super) trace_id: u128,
    /// The ID of the parent span. Empty if the RPC starts a new trace.
    pub(super) span_id: Vec<u8>,
    /// Vendor-specific trace data from `tracestate`.
    pub(super) state: String,
    /// Whether the client sampled the trace.
    pub(super) is_sampled: bool,
}

impl Parent {
    /// Reads the parent from an RPC's metadata. Returns `None` if it is absent or invalid.
    pub(super) fn read(metadata: &HeaderMap) -> Option<Parent> {
        let parent = metadata.get("traceparent")?.to_str().ok()?;
        let (parent, rest) = parent.split_at_checked(TRACEPARENT_LEN)?;
        let mut parts = parent.split('-');
        let [version, trace_id, span_id, flags] = [2, 32, 16, 2].map(|digits| {
            let part = parts.next()?;
            (part.len() == digits).then(|| parse_hex(part)).flatten()
        });
        let version = version?;
        let trace_id = trace_id?;
        let span_id = span_id?;
        // Later versions of the W3C format may append more fields.
        let is_complete = rest.is_empty() || version > 0 && rest.starts_with('-');
        if version == 0xff || trace_id == 0 || span_id == 0 || !is_complete {
            return None;
        }
        let state = metadata.get("tracestate").and_then(|s| s.to_str().ok());
        let state = state.filter(|state| state.len() <= MAX_STATE_BYTES);
        Some(Parent {
            trace_id,
            span_id: (span_id as u64).to_be_bytes().into(),
            state: state.unwrap_or_default().into(),
            is_sampled: flags? & 1 == 1,
        })
    }

    /// Creates the context for an RPC that starts a new trace.
    pub(super) fn new_root(trace_id: u128) -> Parent {
        Parent {
            trace_id,
            span_id: Vec::new(),
            state: String::new(),
            is_sampled: true,
        }
    }
}

/// Parses a hexadecimal number. Only lower-case digits are valid.
fn parse_hex(text: &str) -> Option<u128> {
    let is_valid = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let value = u128::from_str_radix(text, 16).ok()?;
    text.bytes().all(is_valid).then_some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(parent: &str) -> Option<Parent> {
        let mut metadata = HeaderMap::new();
        metadata.insert("traceparent", parent.parse().unwrap());
        metadata.insert("tracestate", "vendor=1".parse().unwrap());
        Parent::read(&metadata)
    }

    #[test]
    fn a_valid_traceparent_header_is_parsed() {
        let parent = Parent {
            trace_id: 0x0af7651916cd43dd8448eb211c80319c,
            span_id: vec![0xb7, 0xad, 0x6b, 0x71, 0x69, 0x20, 0x33, 0x31],
            state: "vendor=1".into(),
            is_sampled: true,
        };
        let ids = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        assert_eq!(read(&format!("00-{ids}-01")), Some(parent));
        assert!(!read(&format!("00-{ids}-00")).unwrap().is_sampled);
        assert!(read(&format!("cc-{ids}-01-new")).unwrap().is_sampled);
    }

    #[test]
    fn invalid_traceparent_headers_are_ignored() {
        let ids = "0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";
        for parent in [
            String::new(),
            "00".into(),
            format!("ff-{ids}-01"),
            format!("00-{ids}-01-more"),
            format!("00-{ids}-0"),
            format!("00-{ids}-0x"),
            format!("00-{}-01", ids.to_uppercase()),
            format!("00-{}-01", ids.replace(|c| c != '-', "0")),
            format!("0-0{ids}-01"),
            format!("+0-{ids}-01"),
        ] {
            assert_eq!(read(&parent), None, "{parent}");
        }
        assert_eq!(Parent::read(&HeaderMap::new()), None);
    }
}
