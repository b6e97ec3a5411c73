//! The methods of the etcd API, and their kinds.

use quorate_auth::AccessRule;
use quorate_proto::method::Method;

/// Returns all methods.
pub(crate) fn all() -> &'static [Method] {
    &Method::ALL[Method::EtcdRange as usize..]
}

/// Returns the method at a gRPC path, such as `/etcdserverpb.KV/Range`.
#[must_use]
pub fn method_at(path: &str) -> Option<Method> {
    all().iter().copied().find(|method| AccessRule::of(*method).path == path)
}

/// Returns whether a method has streams of requests and responses.
#[must_use]
pub fn is_streaming(method: Method) -> bool {
    matches!(method, Method::EtcdWatch | Method::EtcdLeaseKeepAlive)
}

/// Returns whether a method has one request, and may take any time to respond to it.
#[must_use]
pub fn is_long_lived(method: Method) -> bool {
    use Method::{EtcdCampaign, EtcdHashKv, EtcdLock, EtcdObserve, EtcdSnapshot};
    matches!(method, EtcdLock | EtcdCampaign | EtcdObserve | EtcdSnapshot | EtcdHashKv)
}
