//! Detects keys that a transaction would write twice (etcd: v3rpc/key.go, `checkIntervals`).
//!
//! A single pass over all operations records the last put of each key. When a key is put again, the check finds the
//! innermost operation list or transaction that contains both puts. If that is a list, both puts could execute. If it
//! is a transaction, they are in different branches and do not conflict.
//!
//! Invariant: the cost is linear in the number of operations, regardless of nesting.

use std::collections::HashMap;

use kvstore::{
    ApplyError, KeyInterval, KeySet,
    pb::etcdserverpb::{RequestOp, request_op::Request},
};

/// Checks one list of operations. A key may be put at most once, and must not be both put and deleted.
///
/// # Errors
/// Returns `DuplicateKey` if a key would be written twice.
pub(crate) fn check(ops: &[RequestOp]) -> Result<(), ApplyError> {
    Walk::default().check_list(ops).map(drop)
}

/// State of the pass over the operations.
#[derive(Default)]
struct Walk<'a> {
    /// Number of puts so far.
    puts: usize,
    /// The sequence number of the last put of each key.
    last_put: HashMap<&'a [u8], usize>,
    /// The lists and transactions that contain the current operation, outermost first.
    enclosing: Vec<Enclosing<'a>>,
    has_deletions: bool,
}

/// A list of operations, or a transaction with its two branches.
struct Enclosing<'a> {
    /// Number of puts seen before the pass entered this list or transaction.
    puts_before: usize,
    /// True for a list of operations. False for a transaction, where only one of the two branches executes.
    is_list: bool,
    /// Keys that the list has deleted so far, including in nested transactions.
    deletions: KeySet<'a>,
}

impl<'a> Walk<'a> {
    fn enter(&mut self, is_list: bool) {
        self.enclosing.push(Enclosing {
            puts_before: self.puts,
            is_list,
            deletions: KeySet::default(),
        });
    }

    /// Checks a list of operations in the same order as etcd: deletions first, then nested transactions, then puts.
    /// Returns the deleted keys.
    fn check_list(&mut self, ops: &'a [RequestOp]) -> Result<KeySet<'a>, ApplyError> {
        self.enter(true);
        let mut deletions = KeySet::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(request)) = &op.request {
                match KeyInterval::new(&request.key, &request.range_end) {
                    // etcd does not detect overlaps with open-ended ranges, and node-bin must accept the same requests.
                    KeyInterval::From(_) => {}
                    interval => deletions.add(interval),
                }
            }
        }
        self.add_deletions(deletions);
        for op in ops {
            if let Some(Request::RequestTxn(request)) = &op.request {
                self.enter(false);
                let success = self.check_list(&request.success)?;
                let failure = self.check_list(&request.failure)?;
                self.enclosing.pop();
                self.add_deletions(success);
                self.add_deletions(failure);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(request)) = &op.request {
                self.check_put(&request.key)?;
            }
        }
        let list = self.enclosing.pop();
        Ok(list.map(|list| list.deletions).unwrap_or_default())
    }

    /// Adds deletions to the current list.
    fn add_deletions(&mut self, deletions: KeySet<'a>) {
        self.has_deletions |= !deletions.is_empty();
        if let Some(list) = self.enclosing.last_mut() {
            list.deletions.add_all(deletions);
        }
    }

    fn check_put(&mut self, key: &'a [u8]) -> Result<(), ApplyError> {
        self.puts += 1;
        if let Some(last) = self.last_put.insert(key, self.puts) {
            let contains_both = |enclosing: &&Enclosing<'_>| enclosing.puts_before < last;
            let innermost = self.enclosing.iter().rev().find(contains_both);
            if innermost.is_none_or(|enclosing| enclosing.is_list) {
                return Err(ApplyError::DuplicateKey);
            }
        }
        let deletes_key = |enclosing: &Enclosing<'_>| enclosing.deletions.contains(key);
        if self.has_deletions && self.enclosing.iter().any(deletes_key) {
            return Err(ApplyError::DuplicateKey);
        }
        Ok(())
    }
}
