//! Named keyspaces. They have their own shards and sessions, but share the rows of the store.

use bytes::Bytes;
use quorate_proto::keyspace::{DEFAULT_KEYSPACE_ID, is_default};
use quorate_proto::lane::Lane;
use quorate_proto::v1::{Failure, MapKeyspace, MapShard, Partitioner, Reason, RouteHint};

use crate::state::{State, failure};

impl State {
    /// Adds a range keyspace, split at `m`, or a round-robin keyspace with two lanes. Keyspace N
    /// has the shards N01 and N02, and the last node leads the second.
    pub fn create_keyspace(&mut self, name: &str, partitioner: Partitioner) -> &mut MapKeyspace {
        let map = self.map.as_mut().expect("the cluster has formed");
        let id = map.next_keyspace_id.max(1);
        (map.next_keyspace_id, map.epoch) = (id + 1, map.epoch + 1);
        let (lanes, spans) = match partitioner {
            Partitioner::RoundRobin => (2, [Lane(0).span(), Lane(1).span()]),
            _ => (0, [("".into(), "m".into()), ("m".into(), "".into())]),
        };
        let mut shard = MapShard {
            id: u64::from(id) * 100,
            keyspace: id,
            last: u64::MAX,
            ..map.shards[0].clone()
        };
        for (start, end) in spans {
            shard.id += 1;
            map.put_shard(MapShard { start, end, ..shard.clone() });
            shard.replicas.reverse();
        }
        let (name, partitioner) = (name.to_owned(), partitioner.into());
        map.keyspaces.push(MapKeyspace { id, name, partitioner, lanes, ..MapKeyspace::default() });
        map.keyspaces.last_mut().expect("one was added")
    }

    /// Removes all named keyspaces from the map.
    pub fn drop_keyspaces(&mut self) {
        let map = self.map.as_mut().expect("the cluster has formed");
        map.epoch += 1;
        map.keyspaces.clear();
        map.keyspace_shards.clear();
    }

    pub(crate) fn keyspace_id(&self, name: &str) -> Result<u32, Failure> {
        if is_default(name) {
            return Ok(DEFAULT_KEYSPACE_ID);
        }
        let keyspace = self.map.as_ref().and_then(|map| map.keyspace_named(name));
        keyspace.map(|keyspace| keyspace.id).ok_or_else(|| failure(Reason::BadKeyspace))
    }

    /// Checks that a write's hint and session belong to its keyspace.
    pub(crate) fn check_keyspace(
        &self,
        name: &str,
        route: Option<&RouteHint>,
        session: Option<&Bytes>,
    ) -> Result<(), Failure> {
        let id = self.keyspace_id(name)?;
        if route.is_some_and(|route| route.shard != 0 && route.keyspace_id != id) {
            return Err(failure(Reason::WrongShard));
        }
        match session.and_then(|session| self.session_keyspaces.get(session)) {
            Some(opened_in) if *opened_in != id => Err(failure(Reason::BadToken)),
            _ => Ok(()),
        }
    }

    pub(crate) fn shard_id(&self, keyspace: &str, key: &[u8]) -> Option<u64> {
        Some(self.map.as_ref()?.shard_in(self.keyspace_id(keyspace).ok()?, key)?.id)
    }
}
