//! Proposes commands on a shard that this node leads.

use quorate_proto::etcdserverpb::TxnResponse;
use quorate_proto::raft::v1::EtcdCommand;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::v1::{Failure, MapKeyspace, MapShard};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::keyspace::{check_mode_applied, over_quota};
use quorate_router::led::LedShard;
use quorate_router::overdue;
use quorate_router::proposal::LocalProposal;
use quorate_router::write::{propose_behind, rejected};
use quorate_state_machine::etcd::{Deferred, key_values};
use quorate_state_machine::{CommandResponse, EtcdResponse, command};
use tokio::time::Instant;

pub(super) struct Leader<'a> {
    pub led: &'a LedShard,
    pub context: &'a RequestContext,
    pub keyspace: &'a MapKeyspace,
    pub owner: &'a MapShard,
}

impl Leader<'_> {
    /// Proposes a command once. The response's header has the revision and the term.
    pub async fn propose(&self, command: EtcdCommand) -> Result<TxnResponse, Failure> {
        let Self { led: led @ LedShard { node_ctx, shard, .. }, context, keyspace, .. } = *self;
        self.check(&command)?;
        if shard.has_intents() {
            // A strict cut holds all keys for up to a second. Apply checks this again.
            let _parked = context.park();
            led.wait_for(Instant::now() + context.remaining() / 2, |now| now.intents.is_empty())
                .await;
        }
        // Its changes own the values that it returns, and could be trimmed at once.
        let returns_values =
            matches!(&command.action, Some(Action::Txn(it)) if it.returns_values());
        let hold = returns_values.then(|| led.response_holds().hold(shard.watermark().log_time));
        let command = EtcdCommand { min_revision: keyspace.min_revision, ..command };
        let mut command = command::etcd(command);
        command::upgrade_to(&mut command, node_ctx.map()?.cluster_version());
        let payload = command::encode(&mut command, shard.group.0, shard.epoch);
        // Only the native API gives a key a deadline.
        let due = overdue::find_for(node_ctx, context, shard, &command).await?;
        match propose_behind(node_ctx, context, shard, LocalProposal::new(payload), &due).await? {
            Some((receipt, CommandResponse::Etcd(EtcdResponse(result)))) => {
                let mut txn = *result?;
                txn.header.get_or_insert_default().raft_term = receipt.term;
                if let Some(hold) = hold
                    && key_values(&mut txn).iter().any(|kv| Deferred::of(kv).is_some())
                {
                    hold.pass_on();
                }
                Ok(txn)
            }
            Some((_, response)) => Err(rejected(response, false)),
            None => Err(led.deposed()),
        }
    }

    /// Deletes and compactions free space, so they pass the quota and may use the disk reserve.
    fn check(&self, command: &EtcdCommand) -> Result<(), Failure> {
        let Self { led: LedShard { node_ctx, shard, .. }, keyspace, owner, .. } = *self;
        let stores = matches!(&command.action, Some(Action::Txn(txn)) if txn.stores_values());
        if stores && keyspace.over_quota {
            return Err(over_quota(keyspace));
        }
        check_mode_applied(keyspace, shard)?;
        node_ctx.check_quorum(owner)?;
        node_ctx.check_disks(GroupId(owner.id), !stores)
    }
}
