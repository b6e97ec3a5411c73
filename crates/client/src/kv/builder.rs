//! Options and macros shared by the request builders.

use std::pin::Pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::v1::{AckLevel, Feature, ReadLevel, ReadOptions, SessionToken};

use crate::call::{CallOptions, SessionMode};
use crate::error::Result;
use crate::inner::ClientInner;
use crate::retry::RetryClass;
use crate::router::Route;
use crate::write_id::WriteIdSlot;

/// The future that a request builder turns into when it is awaited.
pub type ResponseFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// The consistency options of a read.
#[derive(Clone, Debug)]
pub(crate) struct ReadConsistency {
    /// `None` selects the keyspace's default read level.
    pub level: Option<ReadLevel>,
    pub token: Option<SessionToken>,
    pub max_staleness: Option<Duration>,
    /// The cut of a snapshot read; 0 = a fresh one.
    pub at: u64,
    pub history_mark: u64,
}

impl ReadConsistency {
    pub fn new(client: &ClientInner) -> ReadConsistency {
        let level = (!client.config.keyspace_level).then_some(client.config.level);
        ReadConsistency { level, token: None, max_staleness: None, at: 0, history_mark: 0 }
    }

    /// Returns the preferred destination of the read.
    pub fn route(&self) -> Route {
        self.level.map_or(Route::KeyspaceLevel, Route::for_level)
    }

    /// Builds the wire options. A session read without an explicit token uses the client's token,
    /// reduced to the shard of `key` if there is one.
    pub fn into_proto(
        self,
        inner: &ClientInner,
        keyspace: &str,
        key: Option<&Bytes>,
    ) -> Option<ReadOptions> {
        // Without options a read is linearizable.
        if self.history_mark == 0
            && self.level.is_some_and(|level| level.row().level == ReadLevel::Linearizable)
        {
            return None;
        }
        let seen = || match key {
            None => Some(inner.tokens.get()),
            Some(key) => {
                let table = inner.router.table();
                let shard = table.shard_of(keyspace, key).map(|p| table.shard(p).id);
                match shard {
                    Some(shard) => inner.tokens.of_shard(shard, table.map.epoch),
                    None => Some(inner.tokens.get()),
                }
            }
        };
        // The keyspace's level may have become `session` since the map was fetched.
        let session = matches!(self.level, None | Some(ReadLevel::Session));
        Some(ReadOptions {
            level: self.level.unwrap_or_default() as i32,
            token: self.token.or_else(|| session.then(seen).flatten()),
            max_staleness: self.max_staleness.and_then(|d| d.try_into().ok()),
            keyspace_default: self.level.is_none(),
            at: if self.level == Some(ReadLevel::Snapshot) { self.at } else { 0 },
            history_mark: self.history_mark,
        })
    }
}

/// Defines the builder methods that all requests share.
macro_rules! common_methods {
    () => {
        /// Sets the timeout for this call, including its retries.
        pub fn timeout(mut self, timeout: std::time::Duration) -> Self {
            self.timeout = Some(timeout);
            self
        }

        /// Sets the keyspace. An empty string selects the default keyspace.
        pub fn keyspace(mut self, keyspace: impl Into<String>) -> Self {
            self.request.keyspace = $crate::router::wire_name(keyspace);
            self
        }
    };
}

/// Defines the builder methods that all reads share.
macro_rules! read_methods {
    () => {
        /// Sets the read level.
        pub fn level(mut self, level: ReadLevel) -> Self {
            self.consistency.level = Some(level);
            self
        }

        /// Selects the keyspace's default read level, which may be weaker than linearizable.
        pub fn keyspace_level(mut self) -> Self {
            self.consistency.level = None;
            self
        }

        /// Selects a session read that is at least as recent as `token`. By default, session reads
        /// use the client's own session token.
        pub fn token(mut self, token: SessionToken) -> Self {
            self.consistency.level = Some(ReadLevel::Session);
            self.consistency.token = Some(token);
            self
        }

        /// Reads all shards at one fresh [cut](crate::Client::cut), which receipts report as their
        /// `log_time`. For a scan or a multi-get, all shards of the keyspace must be
        /// available, including those that are not read.
        pub fn snapshot(self) -> Self {
            self.at(0)
        }

        /// Like [`snapshot`](Self::snapshot), at the cut with this time. The read fails with
        /// `COMPACTED` if the change history starts later.
        pub fn at(mut self, time: u64) -> Self {
            self.consistency.level = Some(ReadLevel::Snapshot);
            self.consistency.at = time;
            self
        }

        /// Fails the read with `TOKEN_FOREIGN` if a rollback or recovery has discarded this mark,
        /// which comes from a cut or a receipt.
        pub fn history_mark(mut self, mark: u64) -> Self {
            self.consistency.history_mark = mark;
            self
        }

        /// Selects a bounded-staleness read of data that is at most `age` old.
        pub fn max_staleness(mut self, age: Duration) -> Self {
            self.consistency.level = Some(ReadLevel::Bounded);
            self.consistency.max_staleness = Some(age);
            self
        }
    };
}

/// Defines the builder of a write RPC, with the options that all writes share. `early_if` tests
/// whether a leader may acknowledge the request before it commits. `before_send` adjusts the
/// finished request and its options.
macro_rules! write_builder {
    (
        $(#[$doc:meta])* $name:ident($request:ty) -> $response:ty
        $(, early_if $early:expr)? $(, before_send $adjust:path)?
    ) => {
        $(#[$doc])*
        #[derive(Debug)]
        #[must_use = "a request is not sent until it is awaited"]
        pub struct $name<'a> {
            client: &'a $crate::inner::ClientInner,
            request: $request,
            session: $crate::call::SessionMode,
            slot: Option<$crate::WriteIdSlot>,
            timeout: Option<std::time::Duration>,
            guard: Option<$crate::kv::guard::Guard>,
        }

        impl<'a> $name<'a> {
            fn new(client: &'a $crate::Client, mut request: $request) -> Self {
                request.keyspace = client.keyspace_name().to_owned();
                let client = &*client.inner;
                request.set_ack(client.config.ack);
                let session = $crate::kv::builder::default_session(client);
                Self { client, request, session, slot: None, timeout: None, guard: None }
            }

            $crate::kv::builder::common_methods!();

            /// Sets when the write is acknowledged. The receipt states the level delivered, which
            /// is never weaker.
            ///
            /// - `All` waits for every voter. If the write commits but a voter does not confirm it,
            ///   the error is [`Error::Unknown`](crate::Error::Unknown) with the outcome `Applied`.
            /// - `Leader` affects only a put or delete without a condition, lease, fence,
            ///   `return_previous` or `write_id`. That write has no session, and a failover can
            ///   lose it until it is [flushed](crate::Client::flush). The keyspace must have an
            ///   `async_lag`.
            pub fn ack(mut self, level: $crate::api::AckLevel) -> Self {
                self.request.set_ack(level);
                self
            }

            /// Reuses the id of a write whose outcome is unknown, in order to retry it. The request
            /// must be identical to the original.
            pub fn write_id(mut self, write: $crate::WriteId) -> Self {
                self.session = $crate::call::SessionMode::Explicit(write);
                self
            }

            /// Uses a dedicated session that is closed by this write. For a program that writes
            /// only once, this leaves the least state in the cluster.
            pub fn one_shot(mut self) -> Self {
                self.session = $crate::call::SessionMode::OneShot;
                self
            }

            /// Stores the write's id in `slot` before it is first sent, so that the caller can drop
            /// the future and retry later. An explicit [`write_id`](Self::write_id) is stored as
            /// soon as the future is created.
            pub fn note_write_id(mut self, slot: &$crate::WriteIdSlot) -> Self {
                self.slot = Some(slot.clone());
                self
            }

            /// Sends the write without a session. If the response is lost, the write is not retried
            /// and its outcome can never be resolved.
            pub fn without_session(mut self) -> Self {
                self.session = $crate::call::SessionMode::None;
                self
            }
        }

        impl<'a> IntoFuture for $name<'a> {
            type Output = $crate::Result<$response>;
            type IntoFuture = $crate::ResponseFuture<'a, $response>;

            fn into_future(self) -> Self::IntoFuture {
                let Self { client, mut request, session, slot, timeout, guard } = self;
                let ack = request.ack();
                $crate::kv::builder::require_ack(&mut request.required_features, ack);
                request.after = client.tokens.log_time();
                $(let session = $crate::kv::builder::session_for(ack, $early(&request), session);)?
                let options = $crate::kv::builder::write_options(client, session, slot, timeout);
                $(let options = $adjust(&mut request, options);)?
                let checked = guard.iter().try_for_each(|it| it.check_keyspace(&request.keyspace));
                let keep_lease = $crate::kv::guard::Guarded::keep_lease;
                let checked = checked.and_then(|()| keep_lease(&mut request, guard.as_ref()));
                if let Err(error) = checked {
                    return Box::pin(std::future::ready(Err::<$response, _>(error)));
                }
                Box::pin(client.execute(request, options))
            }
        }
    };
}

/// Defines the condition methods of a single-key write. `$field` holds the request's condition.
macro_rules! condition_methods {
    ($field:ident) => {
        /// Applies the write only if the key is absent.
        pub fn if_absent(self) -> Self {
            self.expecting($crate::api::condition::Expect::Absent(true))
        }

        /// Applies the write only if the key is present. Needs cluster version 8.
        pub fn if_present(self) -> Self {
            let absent = $crate::api::RevisionList { revisions: vec![0] };
            self.expecting($crate::api::condition::Expect::RevisionNotIn(absent))
        }

        /// Applies the write only if the key has this revision. Revision 0 means absent.
        pub fn if_revision(self, revision: u64) -> Self {
            self.expecting($crate::api::condition::Expect::Revision(revision))
        }

        /// Applies the write only if the key has this value.
        pub fn if_value(self, value: impl Into<bytes::Bytes>) -> Self {
            self.expecting($crate::api::condition::Expect::Value(value.into()))
        }

        /// Sets the condition.
        pub fn condition(mut self, condition: $crate::api::Condition) -> Self {
            self.request.$field = Some(condition);
            self
        }

        /// Requests the key's previous value, or its current value if the condition fails.
        pub fn return_previous(mut self) -> Self {
            self.request.return_previous = true;
            self
        }

        fn expecting(self, expect: $crate::api::condition::Expect) -> Self {
            self.condition($crate::api::Condition { expect: Some(expect) })
        }
    };
}

/// Defines the `ttl` method of a write. `$otherwise` documents a write without one.
macro_rules! ttl_method {
    ($otherwise:literal) => {
        /// Deletes the key after this time, from 1 s to 10 years.
        #[doc = $otherwise]
        pub fn ttl(mut self, ttl: std::time::Duration) -> Self {
            let features = &mut self.request.required_features;
            $crate::kv::builder::require(features, $crate::api::Feature::Ttl);
            self.request.ttl = $crate::kv::builder::wire_ttl(ttl);
            self
        }
    };
}

/// Defines the `keep_ttl` method of a write.
macro_rules! keep_ttl_method {
    () => {
        /// Keeps the key's deadline or lease. A [`ttl`](Self::ttl) then applies only to a key that
        /// has neither. Cannot be combined with a lease.
        pub fn keep_ttl(mut self) -> Self {
            let features = &mut self.request.required_features;
            $crate::kv::builder::require(features, $crate::api::Feature::Expire);
            self.request.keep_ttl = true;
            self
        }
    };
}

/// Defines the `lease` method of a write.
macro_rules! lease_method {
    () => {
        /// Deletes the key when this [lease](crate::Client::lease) ends. If it has ended already,
        /// the write fails with `NO_LEASE`. Cannot be combined with a TTL.
        pub fn lease(mut self, id: u64) -> Self {
            let features = &mut self.request.required_features;
            $crate::kv::builder::require(features, $crate::api::Feature::Lease);
            self.request.lease_id = id;
            self
        }
    };
}

/// Defines the methods that make a write depend on a lock.
macro_rules! fence_methods {
    () => {
        /// Applies the write only while `lock` is held. Otherwise it fails with `FENCED`.
        /// A lock of another keyspace is [invalid](crate::Error::Invalid). A put of the lock's own
        /// key keeps the lock's lease, and any write that gives that key a TTL is invalid.
        pub fn guarded_by(self, lock: &$crate::Lock) -> Self {
            let mut fenced = self.fence(lock.name().clone(), lock.fence());
            fenced.guard = Some(lock.guard());
            fenced
        }

        /// Like [`guarded_by`](Self::guarded_by), given the name and fence of a lock in the same
        /// keyspace. A put of the lock's own key is invalid without a lease.
        pub fn fence(mut self, lock: impl Into<bytes::Bytes>, fence: u64) -> Self {
            let features = &mut self.request.required_features;
            $crate::kv::builder::require(features, $crate::api::Feature::Fence);
            (self.request.lock, self.request.fence) = (lock.into(), fence);
            self.guard = None;
            self
        }
    };
}

pub(crate) use {
    common_methods, condition_methods, fence_methods, keep_ttl_method, lease_method, read_methods,
    ttl_method, write_builder,
};

/// Returns the session mode of writes that do not set one.
pub(crate) fn default_session(client: &ClientInner) -> SessionMode {
    match client.config.sessions {
        true => SessionMode::Shared,
        false => SessionMode::None,
    }
}

/// Makes nodes that lack `feature` reject the request, instead of ignoring a field.
pub(crate) fn require(features: &mut Vec<u32>, feature: Feature) {
    if !features.contains(&(feature as u32)) {
        features.push(feature as u32);
    }
}

/// Adds the feature that an acknowledgement level requires. A node without levels waits for a
/// quorum, which satisfies all but the strongest.
pub(crate) fn require_ack(features: &mut Vec<u32>, ack: AckLevel) {
    if ack == AckLevel::All {
        require(features, Feature::AckLevels);
    }
}

/// Converts a TTL. One that does not fit saturates, so that it is rejected rather than omitted.
pub(crate) fn wire_ttl<D: TryFrom<Duration>>(ttl: Duration) -> Option<D> {
    ttl.min(Duration::from_secs(i64::MAX.unsigned_abs())).try_into().ok()
}

/// Omits the session if only it prevents an early acknowledgement. A retry keeps its write id.
pub(crate) fn session_for(ack: AckLevel, may_be_early: bool, session: SessionMode) -> SessionMode {
    let is_retry = matches!(session, SessionMode::Explicit(_));
    if ack == AckLevel::Leader && may_be_early && !is_retry { SessionMode::None } else { session }
}

pub(crate) fn write_options(
    client: &ClientInner,
    session: SessionMode,
    slot: Option<WriteIdSlot>,
    timeout: Option<Duration>,
) -> CallOptions {
    // An earlier call has sent the write: its id is known even if this call does not send it.
    if let (Some(slot), SessionMode::Explicit(id)) = (&slot, &session) {
        slot.set(id.clone());
    }
    CallOptions {
        slot,
        route: Route::Leader,
        class: match session {
            SessionMode::None => RetryClass::SessionlessWrite,
            _ => RetryClass::SessionWrite,
        },
        session,
        deadline: client.deadline(timeout),
    }
}

pub(crate) fn read_options(route: Route, deadline: Instant) -> CallOptions {
    CallOptions { route, class: RetryClass::Read, session: SessionMode::None, slot: None, deadline }
}

/// Returns the options of a write that is safe to repeat without a session.
pub(crate) fn idempotent_options(route: Route, deadline: Instant) -> CallOptions {
    CallOptions { class: RetryClass::SessionWrite, ..read_options(route, deadline) }
}
