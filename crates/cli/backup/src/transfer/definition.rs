//! Creates or updates a keyspace from its definition in another cluster.

mod placement;
mod plan;
#[cfg(test)]
mod tests;

use quorate_client::AdminRequest;
use quorate_client::api::{KeyspaceStatus, MapKeyspace, MapShard, Reason};

pub use self::plan::{DefineOptions, reduced_shard_count, user_shards};
use self::plan::{plan, plan_settings};
use crate::transfer::cluster::{Cluster, Retries, find};
use crate::transfer::error::{Result, stalled};

/// The result of [`Cluster::ensure_keyspace`].
#[derive(Clone, Debug)]
pub struct Defined {
    /// The keyspace as it is now. It is blank if a dry run would create it.
    pub keyspace: MapKeyspace,
    /// Whether the keyspace was missing.
    pub created: bool,
    /// Sentences that name each difference from the source.
    pub adaptations: Vec<String>,
}

impl Cluster {
    /// Gives the keyspace `name` all settings of `source` except its placement. Returns sentences
    /// that name the changes and the remaining differences.
    ///
    /// # Errors
    /// See [`Cluster::retry`].
    pub async fn copy_settings(&self, name: &str, source: &MapKeyspace) -> Result<Vec<String>> {
        let (request, notes) = plan_settings(&self.keyspace(name).await?, source);
        if !request.fields.is_empty() {
            self.retry(|| self.client().admin(AdminRequest::AlterKeyspace(request.clone())))
                .await?;
        }
        Ok(notes)
    }

    /// Creates the keyspace `name` with the definition and the user's boundaries of `source`, or
    /// gives an existing one its settings and listed values. The placement is reduced to what the
    /// nodes can satisfy. An existing keyspace keeps its mode, its shards and any placement of its
    /// own.
    ///
    /// # Errors
    /// [`Error::Incompatible`](crate::transfer::Error::Incompatible) and
    /// [`Error::Placement`](crate::transfer::Error::Placement) change nothing.
    pub async fn ensure_keyspace(
        &self,
        name: &str,
        source: &KeyspaceStatus,
        options: DefineOptions,
    ) -> Result<Defined> {
        let mut map = self.map().await?;
        let created = find(&map, name, None).is_err();
        let (mut request, adaptations) = plan(&map, name, source, options)?;
        let (mut retries, mut maybe_applied) = (Retries::new(self.patience), false);
        while let Some(attempt) = request.clone() {
            let result = Box::pin(self.client().admin(attempt)).await;
            map = self.map().await?;
            let Err(error) = result else { break };
            maybe_applied |= error.is_unknown();
            let may_exist = error.is_unknown() || error.reason() == Some(Reason::ChangeRefused);
            if created && maybe_applied && may_exist && find(&map, name, None).is_ok() {
                // Another client may have created it, so check it but leave its settings.
                let options = DefineOptions { keep_settings: true, ..options };
                (request, maybe_applied) = (plan(&map, name, source, options)?.0, false);
                if request.is_none() {
                    break;
                }
            }
            retries.wait(error).await?;
        }
        if options.dry_run {
            let keyspace = find(&map, name, None).cloned().unwrap_or_default();
            return Ok(Defined { keyspace, created, adaptations });
        }
        retries.reset();
        loop {
            let keyspace = find(&map, name, None)?.clone();
            if !map.shards_in(keyspace.id).iter().any(MapShard::is_creating) {
                return Ok(Defined { keyspace, created, adaptations });
            }
            retries.wait(stalled(format!("shards of keyspace {name} have not started"))).await?;
            map = self.map().await?;
        }
    }
}
