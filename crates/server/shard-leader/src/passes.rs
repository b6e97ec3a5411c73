//! Runs the passes of background jobs, each in its own task, so that a shard which cannot commit
//! delays no other.

use std::collections::BTreeSet;

use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use quorate_router::jobs::Job;
use quorate_router::led::LedShard;
use tokio::task::JoinSet;

/// The passes in progress. Dropping it cancels them.
#[derive(Default)]
pub(crate) struct Passes {
    running: BTreeSet<(Job, GroupId)>,
    tasks: JoinSet<Option<(Job, GroupId)>>,
}

impl Passes {
    pub fn is_running(&self, job: Job, group: GroupId) -> bool {
        self.running.contains(&(job, group))
    }

    /// Starts the pass of a job in a shard that has none. If it fails, that is logged and counted.
    pub fn start(
        &mut self,
        job: Job,
        led: &LedShard,
        pass: impl Future<Output = Result<(), Failure>> + Send + 'static,
    ) {
        let (led, key) = (led.clone(), (job, led.shard.group));
        self.running.insert(key);
        self.tasks.spawn(async move {
            if let Err(failure) = pass.await {
                led.report(job, &failure);
            }
            Some(key)
        });
    }

    /// Starts work for several shards, which reports the failure of each itself.
    pub fn start_shared(
        &mut self,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> tokio::task::AbortHandle {
        self.tasks.spawn(async move {
            work.await;
            None
        })
    }

    /// Waits until a shard's pass has ended. Cancel-safe.
    pub async fn finished(&mut self) -> (Job, GroupId) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Ok(Some(key)) = ended {
                self.running.remove(&key);
                return key;
            }
        }
        std::future::pending().await
    }
}
