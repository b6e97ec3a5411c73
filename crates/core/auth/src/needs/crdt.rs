//! The permissions of the Crdt service, as far as they do not depend on the keyspace's type.

use quorate_proto::v1::explain_request::Operation;
use quorate_proto::v1::{self as wire, Grant, Right};

use super::{RequiredPermission, RequiredPermissions};

macro_rules! on_key {
    ($($($request:ident)|+ => $right:ident;)+) => {$($(
        impl RequiredPermissions for wire::$request {
            fn keyspace(&self) -> &str {
                &self.keyspace
            }

            fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
                each(RequiredPermission::Key(Right::$right, &self.key));
            }
        }
    )+)+};
}

on_key! {
    UpdateRequest | SealRequest | EraseRequest => Write;
    // The reclaimed amount is a part of the value.
    ReadRequest | ReclaimRightsRequest => Read;
}

impl RequiredPermissions for wire::AwaitThresholdRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(RequiredPermission::Key(Right::Read, &self.key));
    }

    fn is_long_lived(&self) -> bool {
        !self.no_wait
    }
}

impl RequiredPermissions for wire::ListKeysRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        each(listed_range(self, &self.keyspace));
    }
}

/// A prediction reveals as much as the operation's own success or failure.
impl RequiredPermissions for wire::ExplainRequest {
    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn for_each_permission(&self, each: &mut dyn FnMut(RequiredPermission<'_>)) {
        match &self.operation {
            Some(Operation::Update(request)) => request.for_each_permission(each),
            Some(Operation::Read(request)) => request.for_each_permission(each),
            Some(Operation::ListKeys(request)) => each(listed_range(request, &self.keyspace)),
            Some(Operation::AwaitThreshold(request)) => request.for_each_permission(each),
            Some(Operation::Seal(request)) => request.for_each_permission(each),
            Some(Operation::Erase(request)) => request.for_each_permission(each),
            None => {}
        }
    }
}

fn listed_range(request: &wire::ListKeysRequest, keyspace: &str) -> RequiredPermission<'static> {
    let (start, end) = (request.start.clone(), request.end.clone());
    RequiredPermission::Range(Grant { start, end, ..Grant::of(Right::Read) }.in_keyspace(keyspace))
}
