//! Detection of keys that a transaction would write twice (etcd: v3rpc/key.go, `checkIntervals`).
//!
//! One pass over all operations remembers the last put of each key. The innermost list or transaction that contains
//! both puts decides whether both can be executed. Invariant: the work is proportional to the number of operations,
//! whatever their nesting.

use std::collections::HashMap;

use kvstore::{
    ApplyError, KeyInterval, KeySet,
    pb::etcdserverpb::{RequestOp, request_op::Request},
};

/// Checks one list of operations: a key may be put once, and must not be deleted as well.
///
/// # Errors
/// `DuplicateKey`
pub(crate) fn check(outcome: &[RequestOp]) -> Result<(), ApplyError> {
    Walk::default().list(outcome).map(drop)
}

/// State of the pass over the operations.
#[derive(Default)]
struct Walk<'a> {
    /// Number of puts so far.
    puts: usize,
    /// Number of the last put for each key.
    last: HashMap<&'a [u8], usize>,
    /// The lists and transactions that contain the current operation, outermost first.
    enclosing: Vec<Enclosing<'a>>,
    has_deletions: bool,
}

/// A list of operations, or a transaction with its two lists.
struct Enclosing<'a> {
    /// Number of puts before it.
    puts_before: usize,
    /// False for a transaction, of which only one list is executed.
    is_list: bool,
    /// Keys that the list has deleted so far, including nested transactions.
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

    /// Visits a list in etcd's order: deletions, transactions, puts. Returns the deleted keys.
    fn list(&mut self, ops: &'a [RequestOp]) -> Result<KeySet<'a>, ApplyError> {
        self.enter(true);
        let mut deletions = KeySet::default();
        for op in ops {
            if let Some(Request::RequestDeleteRange(request)) = &op.request {
                match KeyInterval::new(&request.key, &request.range_end) {
                    // etcd does not detect overlaps with open-ended ranges, and both servers must accept the same
                    // requests.
                    KeyInterval::From(_) => {}
                    interval => deletions.add(interval),
                }
            }
        }
        self.delete(deletions);
        for op in ops {
            if let Some(Request::RequestTxn(request)) = &op.request {
                self.enter(false);
                let success = self.list(&request.success)?;
                let failure = self.list(&request.failure)?;
                self.enclosing.pop();
                self.delete(success);
                self.delete(failure);
            }
        }
        for op in ops {
            if let Some(Request::RequestPut(request)) = &op.request {
                self.put(&request.key)?;
            }
        }
        let list = self.enclosing.pop();
        Ok(list.map(|list| list.deletions).unwrap_or_default())
    }

    /// Adds deletions to the current list.
    fn delete(&mut self, deletions: KeySet<'a>) {
        self.has_deletions |= !deletions.is_empty();
        if let Some(list) = self.enclosing.last_mut() {
            list.deletions.add_all(deletions);
        }
    }

    fn put(&mut self, key: &'a [u8]) -> Result<(), ApplyError> {
        self.puts += 1;
        if let Some(last) = self.last.insert(key, self.puts) {
            let holds_both = |enclosing: &&Enclosing<'_>| enclosing.puts_before < last;
            let innermost = self.enclosing.iter().rev().find(holds_both);
            if innermost.is_none_or(|enclosing| enclosing.is_list) {
                return Err(ApplyError::DuplicateKey);
            }
        }
        let deletes = |enclosing: &Enclosing<'_>| enclosing.deletions.contains(key);
        if self.has_deletions && self.enclosing.iter().any(deletes) {
            return Err(ApplyError::DuplicateKey);
        }
        Ok(())
    }
}
