//! Copies rows from the store into a response.

use std::sync::Arc;

use bytes::BufMut;
use prost::encoding::encode_varint;

use super::cursor::RowRef;
use crate::{
    error::ApplyError,
    fields::field_len,
    mvcc::pending::{ReadState, VisitPut},
};

/// The rows of one chunk of a long response, which have been found in the key index but not read yet.
///
/// Invariant: copying them locks neither the key index nor the row cache, so a low-priority thread can do it without
/// stalling writes when it is preempted.
pub struct LocatedRows {
    pub(super) state: Arc<ReadState>,
    pub(super) field: u8,
    pub(super) rows: Vec<RowRef>,
}

impl LocatedRows {
    /// Appends the rows to `out`.
    ///
    /// # Errors
    /// Returns `Backend` if the store is corrupt.
    pub fn copy_to(self, out: &mut Vec<u8>) -> Result<(), ApplyError> {
        let revisions = self.rows.iter().map(RowRef::revision);
        write_rows(self.field, &self.rows, out, |visit| {
            self.state.for_each_put(revisions.zip(0..).collect(), visit)
        })
    }
}

/// Appends rows as protobuf fields. `read` visits them in any order, and each is written directly to its final offset.
pub(super) fn write_rows(
    field: u8,
    rows: &[RowRef],
    out: &mut Vec<u8>,
    read: impl FnOnce(&mut VisitPut<'_>) -> Result<(), ApplyError>,
) -> Result<(), ApplyError> {
    let mut offsets = Vec::with_capacity(rows.len());
    let mut end = out.len();
    for row in rows {
        offsets.push(end);
        end += field_len(row.len());
    }
    out.reserve(end - out.len());
    read(&mut |index, stored| {
        let row = rows[index];
        let stored = stored.as_slice();
        if stored.len() != row.len() {
            let revision = row.revision();
            let message = format!("row {revision} has another length than the index says");
            return Err(ApplyError::Backend(message));
        }
        match out.get_mut(offsets[index]..).filter(|gap| !gap.is_empty()) {
            Some(mut gap) => write_field(field, stored, &mut gap),
            None => {
                // Leave a gap for rows that come earlier in the response but have not been read yet. There are no such
                // rows if the keys were written in ascending order.
                out.resize(offsets[index], 0);
                write_field(field, stored, out);
            }
        }
        Ok(())
    })
}

fn write_field(field: u8, bytes: &[u8], out: &mut impl BufMut) {
    out.put_u8(field);
    encode_varint(bytes.len() as u64, out);
    out.put_slice(bytes);
}
