//! A request of any type, so that the retry loop is compiled only once.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use quorate_proto::v1::{AckLevel, RouteHint, WriteSession};

use crate::attempt::AttemptError;
use crate::channel::Channel;
use crate::pool::Connection;
use crate::router::RoutingTable;
use crate::rpc::{Answer, Rpc};
use crate::sender::AttemptSender;

/// What the retry loop asks once about a request. [`Rpc`] explains each.
pub(super) struct Traits {
    pub is_work: bool,
    pub may_be_queued: bool,
    pub names_cluster: bool,
    pub may_wait: bool,
    pub reads_current: bool,
    pub is_append: bool,
    pub ack_level: Option<AckLevel>,
    pub bytes: usize,
    pub undecodable: Option<String>,
}

/// The object-safe part of [`Rpc`].
pub(super) trait AnyRequest: Send + Sync {
    fn traits(&self) -> Traits;

    fn keyspace(&self) -> &str;

    fn key(&self) -> Option<&Bytes>;

    fn shard(&self, table: &RoutingTable) -> Option<usize>;

    fn set_route(&mut self, route: Option<RouteHint>);

    fn set_session(&mut self, session: Option<WriteSession>);

    fn send<'a>(
        &'a self,
        sender: &'a AttemptSender<'_>,
        connection: &'a Arc<Connection>,
        channel: (Channel, u64),
    ) -> BoxFuture<'a, Result<Box<dyn Answer>, AttemptError>>;
}

impl<R: Rpc> AnyRequest for R {
    fn traits(&self) -> Traits {
        Traits {
            is_work: R::IS_WORK,
            may_be_queued: R::TAKES_LOCKS || R::IS_SLOW,
            names_cluster: R::NAMES_CLUSTER,
            may_wait: self.may_wait(),
            reads_current: self.reads_current(),
            is_append: self.is_append(),
            ack_level: self.ack_level(),
            bytes: self.encoded_len(),
            undecodable: self.undecodable(),
        }
    }

    fn keyspace(&self) -> &str {
        Rpc::keyspace(self)
    }

    fn key(&self) -> Option<&Bytes> {
        Rpc::key(self)
    }

    fn shard(&self, table: &RoutingTable) -> Option<usize> {
        Rpc::shard(self, table)
    }

    fn set_route(&mut self, route: Option<RouteHint>) {
        Rpc::set_route(self, route);
    }

    fn set_session(&mut self, session: Option<WriteSession>) {
        Rpc::set_session(self, session);
    }

    fn send<'a>(
        &'a self,
        sender: &'a AttemptSender<'_>,
        connection: &'a Arc<Connection>,
        channel: (Channel, u64),
    ) -> BoxFuture<'a, Result<Box<dyn Answer>, AttemptError>> {
        sender.send(connection, channel, self).map_ok(|it| Box::new(it) as Box<dyn Answer>).boxed()
    }
}
