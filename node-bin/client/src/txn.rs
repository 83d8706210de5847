//! A builder for common transactions. For anything else, pass a `TxnRequest` to [`Client::call`].

use bytes::Bytes;
use kvstore_pb::{
    etcdserverpb::{
        Compare, RequestOp, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        response_op::Response,
    },
    mvccpb::KeyValue,
};

use crate::{
    Client, Contender, Lease, Result,
    operations::{self, created_at, equal},
};

/// A transaction: conditions and operations that the cluster evaluates atomically. The operations run if all conditions
/// hold. If not, the operations added after [`otherwise`](Self::otherwise) run instead.
///
/// ```
/// # async fn example(client: node_client::Client) -> node_client::Result<()> {
/// let claim = client.txn().if_absent("owner").put("owner", "me");
/// let outcome = claim.otherwise().get("owner").commit().await?;
/// if !outcome.succeeded {
///     println!("the owner is {:?}", outcome.found[0]);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "only `commit` sends it"]
pub struct Txn {
    client: Client,
    request: TxnRequest,
    in_else_branch: bool,
}

/// The result of a [`Txn`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "a condition may have failed; look at `succeeded`"]
pub struct TxnOutcome {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// The revision after the transaction.
    pub revision: i64,
    /// The result of each `get` that ran, in order.
    pub found: Vec<Option<KeyValue>>,
}

impl Client {
    /// Starts building a transaction.
    pub fn txn(&self) -> Txn {
        Txn {
            client: self.clone(),
            request: TxnRequest::default(),
            in_else_branch: false,
        }
    }
}

impl Txn {
    /// Requires that the key does not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Txn {
        self.require(created_at(&to_bytes(key), 0))
    }

    /// Requires that the key exists and has this value.
    pub fn if_value(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        let value = TargetUnion::Value(to_bytes(value));
        self.require(equal(to_bytes(key), CompareTarget::Value, value))
    }

    /// Requires that the key has not been modified or deleted since the read that returned this key-value pair.
    pub fn if_unchanged(self, kv: &KeyValue) -> Txn {
        let revision = TargetUnion::ModRevision(kv.mod_revision);
        self.require(equal(kv.key.clone(), CompareTarget::Mod, revision))
    }

    /// Requires that a contender holds its lock (fencing). The condition is false while the contender is waiting and
    /// after it has lost the lock. The lock must belong to the same namespace as the transaction.
    pub fn if_held(mut self, lock: &Contender) -> Txn {
        self.request.compare.extend(lock.fence());
        self
    }

    /// Reads a key into [`TxnOutcome::found`].
    pub fn get(self, key: impl AsRef<[u8]>) -> Txn {
        self.push_operation(operations::get(operations::range(to_bytes(key))))
    }

    /// Sets a key.
    pub fn put(self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Txn {
        self.push_operation(operations::put(&to_bytes(key), 0, to_bytes(value)))
    }

    /// Sets a key that is deleted when the lease expires or is revoked.
    pub fn put_with_lease(
        self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        lease: &Lease,
    ) -> Txn {
        self.push_operation(operations::put(&to_bytes(key), lease.id(), to_bytes(value)))
    }

    /// Deletes a key.
    pub fn delete(self, key: impl AsRef<[u8]>) -> Txn {
        self.push_operation(operations::delete(to_bytes(key)))
    }

    /// Switches to the else branch: operations added after this run only if a condition fails.
    pub fn otherwise(mut self) -> Txn {
        self.in_else_branch = true;
        self
    }

    /// Sends the transaction.
    ///
    /// # Errors
    /// Same as [`Client::call`]. A failed condition is not an error.
    pub async fn commit(self) -> Result<TxnOutcome> {
        let response = self.client.call(self.request).await?;
        let results = response.responses.into_iter();
        let found = results.filter_map(|result| match result.response? {
            Response::ResponseRange(mut range) => Some(range.kvs.pop()),
            _ => None,
        });
        Ok(TxnOutcome {
            succeeded: response.succeeded,
            revision: response.header.unwrap_or_default().revision,
            found: found.collect(),
        })
    }

    fn require(mut self, condition: Compare) -> Txn {
        self.request.compare.push(condition);
        self
    }

    fn push_operation(mut self, operation: RequestOp) -> Txn {
        if self.in_else_branch {
            self.request.failure.push(operation)
        } else {
            self.request.success.push(operation)
        }
        self
    }
}

fn to_bytes(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
