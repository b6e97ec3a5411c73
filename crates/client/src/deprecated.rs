//! Former names of renamed items, kept so that existing programs still compile.

use quorate_proto::v1::{SessionToken, ShapeReport};

use crate::AdminRequest;
use crate::client::Client;
use crate::error::Result;
use crate::kv::{Batch, CompareAndSet, Delete, Increment, Put, ResponseFuture};
use crate::write_id::{WriteId, WriteIdSlot};

/// The former name of [`WriteIdSlot`].
#[deprecated(note = "renamed to `WriteIdSlot`")]
pub type IdentitySlot = WriteIdSlot;

/// The former name of [`ResponseFuture`].
#[deprecated(note = "renamed to `ResponseFuture`")]
pub type Sending<'a, T> = ResponseFuture<'a, T>;

impl Client {
    /// The former name of [`admin`](Self::admin).
    #[deprecated(note = "renamed to `admin`")]
    pub async fn order(&self, order: AdminRequest) -> Result<ShapeReport> {
        self.admin(order).await
    }

    /// The former name of [`session_token`](Self::session_token).
    #[deprecated(note = "renamed to `session_token`")]
    #[must_use]
    pub fn token(&self) -> SessionToken {
        self.session_token()
    }

    /// The former name of [`set_bearer_token`](Self::set_bearer_token).
    #[deprecated(note = "renamed to `set_bearer_token`")]
    pub fn set_token(&self, token: &str) -> Result<()> {
        self.set_bearer_token(token)
    }
}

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
