//! Fuzzes the code that reads encoded requests without the protobuf decoder, and the validation of transactions.

use kvstore::pb::etcdserverpb::TxnRequest;
use node_api::grpc::check;
use node_schema::{generated::api::METHODS, text};
use prost::Message as _;

/// The default of `--max-txn-ops`.
const MAX_OPS: usize = 128;
/// The formatter stops after 4 KiB, but completes its last value: up to 4 KiB that escaping makes four times as long.
const MAX_TEXT_BYTES: usize = 24 << 10;
/// Shorter transactions cannot exceed the limit on the number of their parts, so their parts are not counted.
const COUNTED_TXN_BYTES: usize = 600 << 10;

/// The input is a method number and an encoded message. The message's log text must be short and free of control
/// characters.
pub fn request(data: &[u8]) {
    let Some((&number, message)) = data.split_first() else {
        return;
    };
    let method = &METHODS[usize::from(number) % METHODS.len()];
    for text in [text::request(method.path, message), text::entry(message)] {
        assert!(text.len() <= MAX_TEXT_BYTES && !text.contains(char::is_control));
    }
    kvstore::changed_leases(message);
    if let Ok(txn) = TxnRequest::decode(message) {
        let _ = check::txn(&txn, MAX_OPS);
    }
    // This check is a thousand times slower than the rest, so only one method number enables it.
    if number == u8::MAX {
        let repeated = message.repeat(COUNTED_TXN_BYTES / data.len() * 2);
        let _ = check::encoded_txn(&repeated, MAX_OPS);
    }
}
