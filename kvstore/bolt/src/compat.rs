//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use std::path::Path;

use crate::{
    BoltError, Database, Defragmentation, FileView,
    disk::{DatabaseFile, Disk},
    salvage::{SalvageFile, VisitOrphan, VisitRow, Walk},
};

#[doc(hidden)]
pub use crate::{
    CommitOutcome as Fit,
    files::{
        remove_if_exists as remove_if_there, retry_on_eintr as uninterrupted, with_suffix as beside,
    },
    salvage::{SalvageFile as Remains, VisitOrphan as VisitStray},
};

impl Database {
    #[doc(hidden)]
    pub fn on(disk: impl Disk, cache_bytes: usize) -> Result<Database, BoltError> {
        Self::with_disk(disk, cache_bytes)
    }
}

impl Defragmentation {
    #[doc(hidden)]
    pub fn below(self, limit: u64) -> Self {
        self.with_limit(limit)
    }

    #[doc(hidden)]
    pub fn patient() -> Self {
        Self::waiting_for_readers()
    }
}

impl DatabaseFile {
    #[doc(hidden)]
    pub fn open_to_read(path: &Path) -> Result<Self, BoltError> {
        Self::open_read_only(path)
    }
}

impl SalvageFile {
    #[doc(hidden)]
    pub fn lists(&self) -> &[u64] {
        self.bucket_list_roots()
    }

    #[doc(hidden)]
    pub fn on(disk: impl Disk) -> Result<SalvageFile, BoltError> {
        Self::with_disk(disk)
    }
}

impl Walk {
    #[doc(hidden)]
    pub fn state(&mut self, bucket_list: u64, visit: &mut VisitRow<'_>) {
        self.visit_rows(bucket_list, visit)
    }

    #[doc(hidden)]
    pub fn strays(self, visit: &mut VisitOrphan<'_>) {
        self.visit_orphans(visit)
    }
}

impl FileView {
    #[doc(hidden)]
    pub fn on(disk: impl Disk, cache_bytes: usize) -> Result<FileView, BoltError> {
        Self::with_disk(disk, cache_bytes)
    }
}
