//! The names of earlier releases, which keep compiling. The workspace uses only the new names.

#[doc(hidden)]
pub use crate::RECOVERY_ADVICE as WAY_OUT;
use crate::Wal;
use crate::WalError;
#[doc(hidden)]
pub use crate::salvage::Defect as Flaw;
#[doc(hidden)]
pub use crate::salvage::SalvagedLog as LogRemains;

impl Wal {
    #[doc(hidden)]
    pub fn give_back_space(&mut self) -> Result<(), WalError> {
        self.release_space()
    }
}
