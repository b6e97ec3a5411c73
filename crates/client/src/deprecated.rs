//! Former names of renamed items, kept so that existing programs still compile.

use crate::kv::{Batch, CompareAndSet, Delete, Increment, Put, ResponseFuture};
use crate::write_id::{WriteId, WriteIdSlot};

/// The former name of [`WriteIdSlot`].
#[deprecated(note = "renamed to `WriteIdSlot`")]
pub type IdentitySlot = WriteIdSlot;

/// The former name of [`ResponseFuture`].
#[deprecated(note = "renamed to `ResponseFuture`")]
pub type Sending<'a, T> = ResponseFuture<'a, T>;

macro_rules! write_aliases {
    ($($builder:ident),+) => {$(
        impl $builder<'_> {
            /// The former name of [`write_id`](Self::write_id).
            #[deprecated(note = "renamed to `write_id`")]
            pub fn identity(self, write: WriteId) -> Self {
                self.write_id(write)
            }

            /// The former name of [`note_write_id`](Self::note_write_id).
            #[deprecated(note = "renamed to `note_write_id`")]
            pub fn note_identity(self, slot: &WriteIdSlot) -> Self {
                self.note_write_id(slot)
            }
        }
    )+};
}

write_aliases!(Batch, CompareAndSet, Delete, Increment, Put);
