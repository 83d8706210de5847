//! The KV service: reads, writes, transactions, compaction (etcd: v3rpc/key.go, v3rpc/quota.go, v3_server.go).
//!
//! Writes are validated and then proposed to Raft. Reads are served from the local store; unless they are serializable,
//! they first wait for all committed entries to be applied.
//!
//! Invariant: every proposed request can be applied by all members, and the network I/O threads never read from disk.

use std::time::Duration;

use kvstore::{
    ApplyError, Operation, Request, Response,
    auth::Identity,
    is_read_only,
    pb::etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
        range_request::SortTarget, request_op::Request as Op,
    },
    quota::{cost_of_put, cost_of_txn},
};
use node_member_core::backend::ServerBackend;
use prost::Message;

use super::{
    check,
    chunked::MaybeChunked,
    error::{Result, ServerError},
    history_guard::Guards,
    kv_response::KvResponse,
    long_work::MaybeEncoded,
    outcome::completed,
    services::Rpc,
    storage::DISK_FULL_TIMEOUT,
};

/// Maximum number of ranges and comparisons in a read-only transaction that is served directly on a network I/O thread.
const MAX_INLINE_READS: usize = 4;
/// Maximum time that a client waits for a physical compaction to finish, per GiB of the database.
const COMPACTION_TIMEOUT_PER_GIB: Duration = Duration::from_secs(30 * 60);

impl<B: ServerBackend> Rpc<'_, B> {
    /// Reads keys.
    pub async fn range(&self, request: RangeRequest) -> Result<MaybeEncoded<RangeResponse>> {
        self.range_chunked(request).await?.into_complete().await
    }

    /// Like [`range`](Self::range), but returns a large response in chunks.
    pub(super) async fn range_chunked(
        &self,
        request: RangeRequest,
    ) -> Result<KvResponse<RangeResponse>> {
        check::range(&request)?;
        let _span = self.start_step_span(&request);
        if !request.serializable {
            self.backend.wait_linearizable().await?;
        }
        let operation = Operation::Range(&request);
        let user = self.authorize_read(operation).await?;
        let mut in_memory_response = None;
        if !sorts_by_value(&request)
            && let Some(mut response) = self
                .backend
                .reader()
                .range_in_memory(&request)
                .transpose()?
        {
            self.backend.fill(&mut response.header);
            in_memory_response = self.respond_from_memory(response).await?;
        }
        let response = match in_memory_response {
            Some(response) => response,
            // Boxed so that it does not inflate the future of every RPC.
            None => {
                Box::pin(self.respond_deferred(move |reader| reader.defer_range(&request))).await?
            }
        };
        self.confirm_read(&user)?;
        Ok(response)
    }

    /// Identifies the user for a read, and fails if that user may not read the keys.
    pub async fn authorize_read(&self, operation: Operation<'_>) -> Result<Identity> {
        let user = self.identify().await?;
        let reader = self.backend.reader();
        if reader.auth_enabled() {
            // A read never attaches a key to a lease, so there is no need to look up any lease's keys.
            reader.auth().check(&user, &operation, &|_| Vec::new())?;
        }
        Ok(user)
    }

    /// Fails if users or permissions changed during the read, because the user may have lost access.
    pub fn confirm_read(&self, user: &Identity) -> Result<()> {
        let reader = self.backend.reader();
        // The auth revision is 0 if auth was disabled when the read started.
        let has_changed = match user.auth_revision {
            0 => reader.auth_enabled(),
            revision => revision != reader.auth().revision(),
        };
        if has_changed {
            return Err(ApplyError::AuthOldRevision.into());
        }
        Ok(())
    }

    /// Writes a key.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse> {
        self.reserve(cost_of_put(&request)).await?;
        check::put(&request)?;
        self.check_prefix_quotas(Operation::Put(&request)).await?;
        let _span = self.start_step_span(&request);
        let response = self.propose(Request::Put(request)).await?;
        completed!(self.backend, response, Put)
    }

    /// Deletes keys.
    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        let response = self.delete_range_chunked(request).await?;
        response.into_complete().await?.into_message()
    }

    /// Like [`delete_range`](Self::delete_range), but returns a large response in chunks.
    pub(super) async fn delete_range_chunked(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<KvResponse<DeleteRangeResponse>> {
        check::delete_range(&request)?;
        let _span = self.start_step_span(&request);
        match self.propose(Request::DeleteRange(request)).await? {
            Response::Deferred(deferred) => self.respond_applied(deferred).await,
            response => completed!(self.backend, response, DeleteRange).map(unchunked),
        }
    }

    /// Runs a transaction. A read-only transaction is not proposed.
    pub async fn txn(&self, request: TxnRequest) -> Result<MaybeEncoded<TxnResponse>> {
        self.txn_chunked(request).await?.into_complete().await
    }

    /// Like [`txn`](Self::txn), but returns a large response in chunks.
    pub(super) async fn txn_chunked(
        &self,
        mut request: TxnRequest,
    ) -> Result<KvResponse<TxnResponse>> {
        let is_read_only_txn = is_read_only(&request);
        // Check the size first, because the cost of the following steps grows with it.
        if !is_read_only_txn
            && request.encoded_len() as u64 > self.services.options.request_bytes_max
        {
            return Err(ServerError::RequestTooLarge);
        }
        self.reserve(cost_of_txn(&request)).await?;
        check::txn(&request, self.services.options.txn_ops_max)?;
        let _span = self.start_step_span(&request);
        if is_read_only_txn {
            return Box::pin(self.txn_read_only(request)).await;
        }
        let operation = Operation::Txn(&request);
        self.check_prefix_quotas(operation).await?;
        let mut ops = request.success.iter().chain(&request.failure);
        let user = if ops.any(|op| matches!(op.request, Some(Op::RequestRange(_)))) {
            self.authorize_read_write(operation).await?
        } else {
            self.authorize(operation).await?
        };
        if reads_history(&request) {
            request = Box::pin(self.check_history(request)).await?;
        }
        let guards = Guards::add_to(&mut request);
        let mut response = self.propose_as(user, Request::Txn(request)).await?;
        guards.remove_from(&mut response);
        match response {
            Response::Deferred(deferred) => Box::pin(self.respond_applied(deferred)).await,
            response => completed!(self.backend, response, Txn).map(unchunked),
        }
    }

    /// Rejects a write transaction that would fail now. If several of its operations would, this reports the first, as
    /// etcd does, whereas the guards come last.
    async fn check_history(&self, request: TxnRequest) -> Result<TxnRequest> {
        self.backend.wait_linearizable().await?;
        let reader = self.backend.reader().clone();
        let check_txn = move || reader.check_txn(&request).map(|()| request);
        Ok(self.backend.offload().disk().run(check_txn).await??)
    }

    async fn txn_read_only(&self, request: TxnRequest) -> Result<KvResponse<TxnResponse>> {
        let ranges = || request.success.iter().chain(&request.failure);
        let all_ranges = |predicate: fn(&RangeRequest) -> bool| {
            ranges()
                .all(|op| matches!(&op.request, Some(Op::RequestRange(range)) if predicate(range)))
        };
        if !all_ranges(|range| range.serializable) {
            self.backend.wait_linearizable().await?;
        }
        let operation = Operation::Txn(&request);
        let user = self.authorize_read(operation).await?;
        let read_count = ranges().count() + request.compare.len();
        let mut in_memory_response = None;
        if read_count <= MAX_INLINE_READS
            && all_ranges(|range| !sorts_by_value(range))
            && let Some(mut response) = self.backend.reader().txn_in_memory(&request).transpose()?
        {
            self.backend.fill(&mut response.header);
            in_memory_response = self.respond_from_memory(response).await?;
        }
        let response = match in_memory_response {
            Some(response) => response,
            None => {
                self.respond_deferred(move |reader| reader.defer_txn(&request))
                    .await?
            }
        };
        // An empty transaction requires neither a permission nor a user.
        if read_count > 0 {
            self.confirm_read(&user)?;
        }
        Ok(response)
    }

    /// Compacts history. With `physical`, waits until the old revisions are deleted.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        let _span = self.start_step_span(&request);
        let user = self.admin().await?;
        let proposal = Request::Compaction(request);
        let response = self.propose_as(user, proposal).await?;
        let response = completed!(self.backend, response, Compaction)?;
        if request.physical {
            let is_done = || Ok(self.backend.reader().finished_compaction() >= request.revision);
            let completion = self.wait_for_storage(DISK_FULL_TIMEOUT, is_done);
            let gibibytes = 1 + (self.backend.reader().size() >> 30) as u32;
            tokio::time::timeout(COMPACTION_TIMEOUT_PER_GIB * gibibytes, completion)
                .await
                .map_err(|_| ServerError::Timeout)??;
        }
        Ok(response)
    }
}

/// Whether a transaction reads at a past revision.
fn reads_history(request: &TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure);
    ops.any(|op| matches!(&op.request, Some(Op::RequestRange(range)) if range.revision != 0))
}

/// Whether a range is sorted by value, which is slow even for a few large values.
#[inline]
fn sorts_by_value(request: &RangeRequest) -> bool {
    request.sort_target == SortTarget::Value as i32 && !request.range_end.is_empty()
}

fn unchunked<A>(response: A) -> KvResponse<A> {
    MaybeChunked::Complete(MaybeEncoded::Message(response))
}
