//! The `Delete` request.

use bytes::Bytes;
use quorate_proto::v1::{DeleteRequest, DeleteResponse};

use super::builder::{condition_methods, fence_methods, write_builder};
use crate::client::Client;

impl Client {
    /// Deletes a key.
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete<'_> {
        let request = DeleteRequest { key: key.into(), ..Default::default() };
        Delete::new(self, request)
    }
}

write_builder! {
    /// A request to delete a key, created by [`Client::delete`].
    Delete(DeleteRequest) -> DeleteResponse,
    early_if |delete: &DeleteRequest| {
        delete.condition.is_none() && !delete.return_previous && delete.fence == 0
    }
}

impl Delete<'_> {
    condition_methods!(condition);
    fence_methods!();
}
