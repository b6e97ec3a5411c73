//! Follows the leaders of an election and their values.

use std::collections::VecDeque;

use bytes::Bytes;
use quorate_proto::etcdserverpb::event::EventType;
use quorate_proto::etcdserverpb::{Event, KeyValue, LeaderResponse};
use quorate_proto::limits::TIMEOUT_DEFAULT;
use quorate_proto::raft::v1::EtcdState;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::Failure;
use quorate_service::direct::encode;

use super::keys::read_leader;
use crate::access::candidates;
use crate::ongoing::{LongCall, retry_while_unavailable};
use crate::transfer::Source;
use crate::watch::KeyWatch;

pub(super) struct Observer {
    long_call: LongCall,
    name: Bytes,
    watch: KeyWatch,
    /// The key and the modify revision of the last response.
    sent: (Bytes, i64),
    /// Whether the next key that is written leads.
    is_vacant: bool,
    /// The state in which the leader was last read.
    read: EtcdState,
    events: VecDeque<Event>,
}

impl Observer {
    pub async fn open(watch: KeyWatch, long_call: LongCall, name: Bytes) -> Result<Self, Failure> {
        let current = read_leader(&long_call.step(long_call.context.remaining()), &name).await?;
        let (sent, read, events) = Default::default();
        let mut observer = Self { long_call, name, watch, sent, is_vacant: true, read, events };
        observer.start_at(current);
        Ok(observer)
    }

    fn start_at(&mut self, (state, leader): (EtcdState, Option<KeyValue>)) {
        let keys = leader.as_ref().map_or(candidates(&self.name), |it| KeyRange::of(&it.key, &[]));
        self.watch.follow(&self.long_call, &[keys], &state);
        self.events =
            leader.map(|kv| Event { kv: Some(kv), ..Event::default() }).into_iter().collect();
        (self.is_vacant, self.read) = (true, state);
    }

    /// Returns the next encoded response. An observer that falls far behind skips values.
    pub async fn next(&mut self) -> Result<Bytes, Failure> {
        loop {
            let Some(event) = self.events.pop_front() else {
                match self.watch.next().await? {
                    Some(events) => self.events = events.into(),
                    None => self.read_again().await?,
                }
                continue;
            };
            let (kind, mut kv) = (event.r#type(), event.kv.unwrap_or_default());
            let is_of_leader = std::mem::take(&mut self.is_vacant) || kv.key == self.sent.0;
            if !is_of_leader || (&kv.key, kv.mod_revision) == (&self.sent.0, self.sent.1) {
                continue;
            }
            let source = Source::of(&self.long_call.step(TIMEOUT_DEFAULT));
            if kind == EventType::Delete || source.resolve(vec![&mut kv]).await.is_err() {
                self.read_again().await?;
                continue;
            }
            self.sent = (Bytes::copy_from_slice(&kv.key), kv.mod_revision);
            let revision = self.read.revision.max(kv.mod_revision.cast_unsigned());
            let header =
                self.long_call.step(TIMEOUT_DEFAULT).header(&EtcdState { revision, ..self.read });
            return Ok(encode(&LeaderResponse { header, kv: Some(kv) }));
        }
    }

    async fn read_again(&mut self) -> Result<(), Failure> {
        let Self { long_call, name, .. } = &*self;
        let current = retry_while_unavailable(&long_call.keyspace, || async {
            read_leader(&long_call.step(TIMEOUT_DEFAULT), name).await
        })
        .await?;
        self.start_at(current);
        Ok(())
    }
}
