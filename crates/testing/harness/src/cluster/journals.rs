//! Waits for the journals of CRDT shards.

use quorate_proto::v1::{JournalStatus, WriterState};

use super::{Cluster, TIMEOUT};
use crate::wait::try_until;

impl Cluster {
    /// Waits until the writers of every CRDT shard are exactly its replicas.
    pub(crate) async fn wait_writers_open(&self) -> Result<(), String> {
        self.wait_journals("the writers do not match the replicas", |_| true).await
    }

    /// Waits until, in addition, no replica has an unsettled update.
    pub(crate) async fn wait_updates_settled(&self) -> Result<(), String> {
        self.wait_journals("the updates did not settle", |journal| journal.unsettled == 0).await
    }

    async fn wait_journals(
        &self,
        failure: &str,
        is_done: fn(&JournalStatus) -> bool,
    ) -> Result<(), String> {
        let done = try_until(TIMEOUT, || async {
            let statuses = self.statuses().await;
            let map = self.map_of(&statuses).await?;
            let mut shards = map.groups().filter(|(shard, _)| map.crdt_type_of(*shard).is_some());
            let all_done = shards.all(|(shard, replicas)| {
                let journals = statuses.values().flat_map(|status| &status.journals);
                let journals: Vec<_> = journals.filter(|it| it.shard == shard).collect();
                journals.len() == replicas.len()
                    && journals.iter().all(|it| it.state() == WriterState::Open && is_done(it))
                    && journals.iter().all(|it| it.writer_nodes.len() == replicas.len())
            });
            all_done.then_some(())
        });
        if done.await.is_some() {
            return Ok(());
        }
        let statuses = self.statuses().await;
        let journals: Vec<_> = statuses.iter().map(|(id, it)| (id, &it.journals)).collect();
        Err(format!("{failure} within {TIMEOUT:?}: {journals:?}"))
    }
}
