//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::BoltError;
#[doc(hidden)]
pub use crate::CommitOutcome as Fit;
use crate::Database;
use crate::Defragmentation;
use crate::FileView;
use crate::disk::DatabaseFile;
use crate::disk::Disk;
#[doc(hidden)]
pub use crate::files::remove_if_exists as remove_if_there;
#[doc(hidden)]
pub use crate::files::retry_on_eintr as uninterrupted;
#[doc(hidden)]
pub use crate::files::with_suffix as beside;
use crate::salvage::SalvageFile;
#[doc(hidden)]
pub use crate::salvage::SalvageFile as Remains;
use crate::salvage::VisitOrphan;
#[doc(hidden)]
pub use crate::salvage::VisitOrphan as VisitStray;
use crate::salvage::VisitRow;
use crate::salvage::Walk;
use std::path::Path;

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
