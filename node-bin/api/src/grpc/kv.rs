//! The KV service: reads, writes, transactions, compaction (etcd: v3rpc/key.go, v3rpc/quota.go, v3_server.go).
//!
//! Writes are validated and proposed. Reads come from the store, after a wait for committed entries unless they are
//! serializable.
//!
//! Invariant: every proposed request can be applied by all members, and long reads never run on the threads that serve
//! sockets.

use std::{sync::Arc, time::Duration};

use kvstore::{
    ApplyError, Operation, Reader, Request,
    auth::Identity,
    is_read_only,
    pb::etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
        request_op::Request as Op,
    },
    quota::{cost_of_put, cost_of_txn},
};
use node_member::backend::ServerBackend;
use prost::Message;

use super::{
    check,
    error::{Result, ServerError},
    frames,
    long_work::{MaybeEncoded, Summary},
    outcome::completed,
    services::Call,
    storage::SPACE_PATIENCE,
};

/// Largest number of keys that a transaction reads on the threads that serve sockets.
const READS_AT_ONCE: usize = 4;
/// Longest wait of a client for the end of a compaction.
const COMPACTION_DEADLINE: Duration = Duration::from_secs(30 * 60);

impl<B: ServerBackend> Call<'_, B> {
    /// Reads keys.
    pub async fn range(&self, request: RangeRequest) -> Result<MaybeEncoded<RangeResponse>> {
        check::range(&request)?;
        let _step = self.step(&request);
        if !request.serializable {
            self.backend.linearizable().await?;
        }
        let operation = Operation::Range(&request);
        let user = self.authorize_read(operation).await?;
        let response = if may_be_long(&request) {
            let read = move |reader: &Reader| reader.range(&request);
            let reading = self.read_offloaded(read, |response| &mut response.header);
            Box::pin(reading).await?
        } else {
            let mut response = self.backend.reader().range(&request)?;
            self.backend.fill(&mut response.header);
            MaybeEncoded::Message(response)
        };
        self.confirm_read(&user)?;
        Ok(response)
    }

    /// The user of a read. Fails if the user may not read these keys.
    pub async fn authorize_read(&self, operation: Operation<'_>) -> Result<Identity> {
        let user = self.identify().await?;
        let reader = self.backend.reader();
        if reader.auth_enabled() {
            // A read attaches no key to a lease, so the keys of leases are not needed.
            reader.auth().check(&user, &operation, &|_| Vec::new())?;
        }
        Ok(user)
    }

    /// Fails if users or permissions changed during the read, because the user may have lost the permission.
    pub fn confirm_read(&self, user: &Identity) -> Result<()> {
        let reader = self.backend.reader();
        // The caller has no revision if auth was off when the read began.
        let has_changed = match user.auth_revision {
            0 => reader.auth_enabled(),
            revision => revision != reader.auth().revision(),
        };
        if has_changed {
            return Err(ApplyError::AuthOldRevision.into());
        }
        Ok(())
    }

    /// Reads the store and encodes the response, both on the offload threads.
    async fn read_offloaded<A: Message + 'static>(
        &self,
        read: impl Fn(&Reader) -> Result<A, ApplyError> + Send + Sync + 'static,
        header: fn(&mut A) -> &mut Option<ResponseHeader>,
    ) -> Result<MaybeEncoded<A>> {
        let backend = Arc::clone(&self.services.backend);
        let encoded = move |reader: &Reader| {
            let mut response = read(reader)?;
            backend.fill(header(&mut response));
            Ok((frames::encode(&response), Summary::of(&response)))
        };
        let reader = self.backend.reader();
        let (frame, summary) = self.backend.offload().read(reader, encoded).await?;
        Ok(MaybeEncoded::Encoded(frame, summary))
    }

    /// Writes a key.
    pub async fn put(&self, request: PutRequest) -> Result<PutResponse> {
        self.reserve(cost_of_put(&request)).await?;
        check::put(&request)?;
        let _step = self.step(&request);
        let response = self.propose(Request::Put(request)).await?;
        completed!(self.backend, response, Put)
    }

    /// Deletes keys.
    pub async fn delete_range(&self, request: DeleteRangeRequest) -> Result<DeleteRangeResponse> {
        check::delete_range(&request)?;
        let _step = self.step(&request);
        let response = self.propose(Request::DeleteRange(request)).await?;
        completed!(self.backend, response, DeleteRange)
    }

    /// Runs a transaction. A read-only transaction is not proposed.
    pub async fn txn(&self, request: TxnRequest) -> Result<MaybeEncoded<TxnResponse>> {
        let only_reads = is_read_only(&request);
        // Checked before the steps whose duration grows with the size.
        if !only_reads && request.encoded_len() as u64 > self.services.options.request_bytes_max {
            return Err(ServerError::RequestTooLarge);
        }
        self.reserve(cost_of_txn(&request)).await?;
        check::txn(&request, self.services.options.txn_ops_max)?;
        let _step = self.step(&request);
        if only_reads {
            return Box::pin(self.txn_read_only(request)).await;
        }
        let operation = Operation::Txn(&request);
        let user = self.authorize(operation).await?;
        let request = if reads_history(&request) {
            Box::pin(self.check_history(request)).await?
        } else {
            request
        };
        let response = self.propose_as(user, Request::Txn(request)).await?;
        completed!(self.backend, response, Txn).map(MaybeEncoded::Message)
    }

    /// Refuses a writing transaction that reads unavailable revisions. If it were proposed, some members could apply it
    /// and others could not.
    async fn check_history(&self, request: TxnRequest) -> Result<TxnRequest> {
        self.backend.linearizable().await?;
        let reader = self.backend.reader().clone();
        let checked = move || reader.check_txn(&request).map(|()| request);
        Ok(self.backend.offload().compute(checked).await??)
    }

    async fn txn_read_only(&self, request: TxnRequest) -> Result<MaybeEncoded<TxnResponse>> {
        let ranges = || request.success.iter().chain(&request.failure);
        let all = |holds: fn(&RangeRequest) -> bool| {
            ranges().all(|op| matches!(&op.request, Some(Op::RequestRange(range)) if holds(range)))
        };
        if !all(|range| range.serializable) {
            self.backend.linearizable().await?;
        }
        let operation = Operation::Txn(&request);
        let user = self.authorize_read(operation).await?;
        let mut compares = request.compare.iter();
        let reads = ranges().count() + request.compare.len();
        let is_short = reads <= READS_AT_ONCE
            && all(|range| !may_be_long(range))
            && compares.all(|compare| compare.range_end.is_empty());
        let response = if is_short {
            let mut response = self.backend.reader().txn_read_only(&request)?;
            self.backend.fill(&mut response.header);
            MaybeEncoded::Message(response)
        } else {
            let read = move |reader: &Reader| reader.txn_read_only(&request);
            self.read_offloaded(read, |response| &mut response.header)
                .await?
        };
        // An empty transaction needs no permission, and no user.
        if reads > 0 {
            self.confirm_read(&user)?;
        }
        Ok(response)
    }

    /// Compacts history. With `physical`, waits until the old revisions are deleted.
    pub async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse> {
        let _step = self.step(&request);
        let user = self.admin().await?;
        let proposal = Request::Compaction(request);
        let response = self.propose_as(user, proposal).await?;
        let response = completed!(self.backend, response, Compaction)?;
        if request.physical {
            let is_done = || Ok(self.backend.reader().finished_compaction() >= request.revision);
            let done = self.until_stored(SPACE_PATIENCE, is_done);
            tokio::time::timeout(COMPACTION_DEADLINE, done)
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

/// Whether a range may take too long for the threads that serve sockets. All keys of an interval are counted, whatever
/// the limit.
fn may_be_long(request: &RangeRequest) -> bool {
    !request.range_end.is_empty()
}
