//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

use crate::{Wal, WalError};

#[doc(hidden)]
pub use crate::{
    RECOVERY_ADVICE as WAY_OUT,
    salvage::{Defect as Flaw, SalvagedLog as LogRemains},
};

impl Wal {
    #[doc(hidden)]
    pub fn give_back_space(&mut self) -> Result<(), WalError> {
        self.release_space()
    }
}
