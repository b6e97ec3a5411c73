//! The reads and writes of a run in a CRDT keyspace.

use std::time::Duration;

use quorate_client::api::CrdtType;
use quorate_client::crdt::{Crdt, Replicas};
use quorate_client::{Client, Result};

/// The only field of each map.
const FIELD: &str = "field";

/// The parameters of a run in a CRDT keyspace.
#[derive(Clone, Copy, Debug)]
pub struct CrdtPlan {
    /// The type of the keyspace.
    pub kind: CrdtType,
    /// The replicas that each update waits for.
    pub copies: Replicas,
    /// The only node to use, if any.
    pub node: Option<u64>,
}

impl CrdtPlan {
    fn handle(self, client: &Client) -> Crdt {
        let handle = client.crdt(client.keyspace_name());
        self.node.map(|node| handle.pinned(node)).unwrap_or(handle)
    }

    /// Reads one entry, so that the cost does not depend on how far a set has grown.
    pub(crate) async fn read(self, client: &Client, key: String, timeout: Duration) -> Result<()> {
        self.handle(client).get(key).limit(1).timeout(timeout).await.map(drop)
    }

    pub(crate) async fn write(
        self,
        client: &Client,
        key: String,
        value: Vec<u8>,
        timeout: Duration,
    ) -> Result<()> {
        let handle = self.handle(client);
        let update = match self.kind {
            CrdtType::Set | CrdtType::GrowSet => handle.add(key, value),
            CrdtType::Map => handle.put_field(key, FIELD, value),
            CrdtType::Lww => handle.put(key, value),
            // Without a context, siblings would pile up.
            CrdtType::Register => {
                let entry = handle.get(key.clone()).timeout(timeout).entries().await?.pop();
                handle.put(key, value).context(entry.unwrap_or_default().context)
            }
            _ => handle.increment(key, 1),
        };
        update.copies(self.copies).timeout(timeout).await.map(drop)
    }
}
