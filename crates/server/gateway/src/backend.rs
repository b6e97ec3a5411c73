//! The gRPC API, as the caller of one HTTP request may use it.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use prost::Message;
use quorate_proto::method::{Method, MethodRequest};
use tonic::Status;

/// A stream of encoded messages.
pub type Messages = BoxStream<'static, Result<Bytes, Status>>;

/// Executes methods with the credentials and the deadline of an HTTP request.
pub trait Backend: Sync {
    /// Calls a method. Messages have no gRPC prefix.
    fn call(&self, method: Method, request: Bytes) -> BoxFuture<'_, Result<Messages, Status>>;
}

impl dyn Backend + '_ {
    pub(crate) async fn stream<R: MethodRequest<Response: Default>>(
        &self,
        request: &R,
    ) -> Result<BoxStream<'static, Result<R::Response, Status>>, Status> {
        let messages = self.call(R::METHOD, request.encode_to_vec().into()).await?;
        Ok(messages
            .map(|it| Message::decode(it?).map_err(|error| Status::internal(error.to_string())))
            .boxed())
    }

    pub(crate) async fn unary<R: MethodRequest<Response: Default>>(
        &self,
        request: &R,
    ) -> Result<R::Response, Status> {
        first(&mut self.stream(request).await?).await
    }
}

pub(crate) async fn first<T>(
    messages: &mut BoxStream<'static, Result<T, Status>>,
) -> Result<T, Status> {
    messages.try_next().await?.ok_or_else(|| Status::internal("the response has no message"))
}
