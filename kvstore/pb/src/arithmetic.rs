//! Field-wise arithmetic on the messages of the `Usage` service.

use std::ops::{AddAssign, Sub};

use crate::nodebinpb::{Counts, Sizes};

macro_rules! field_wise {
    ($message:ident: $($field:ident)*) => {
        impl AddAssign for $message {
            #[inline]
            fn add_assign(&mut self, other: $message) {
                $(self.$field = self.$field.wrapping_add(other.$field);)*
            }
        }

        /// Saturates at zero.
        impl Sub for $message {
            type Output = $message;

            fn sub(self, other: $message) -> $message {
                $message { $($field: self.$field.saturating_sub(other.$field)),* }
            }
        }
    };
}

field_wise!(Sizes: live_bytes history_bytes keys versions);
field_wise!(Counts: requests failed received_bytes sent_bytes watchers weight);

impl Sizes {
    /// The size of all stored versions.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.live_bytes.saturating_add(self.history_bytes)
    }
}
