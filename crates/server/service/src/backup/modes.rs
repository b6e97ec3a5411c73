//! Changes the modes of keyspaces.
//!
//! Imports must not overwrite data, so a keyspace that starts to accept them has to be empty. It is
//! checked once as it is, which refuses a keyspace in use without disturbing it. It is then made
//! read-only and checked again. If a write came in between, it gets its old mode back.

use futures::future::try_join_all;
use quorate_crdt_replica::{CrdtReplicaService, requests};
use quorate_proto::limits::{MIN_REVISION_MAX, TIMEOUT_MAX};
use quorate_proto::v1::KeyspaceMode::{self, Promoting, ReadOnly, Restoring, Standby};
use quorate_proto::v1::{
    ClusterMap, Failure, KeyspaceVersion, MapKeyspace, Reason, SetModeRequest,
};
use quorate_proto::version::PERIOD_LEVEL;
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::routing::{RETRY_DELAY, wait_for_route};
use quorate_router::time;
use quorate_router::validate::invalid;
use quorate_shard_leader::ShardLeaderService;
use quorate_state_machine::LogTime;
use tokio::time::{Instant, timeout_at};

use super::map::{MapEditor, check_names, current, find_version};
use super::{mirrors, periods};

/// One SetMode request.
#[derive(Clone)]
pub(super) struct ModeChange {
    pub editor: MapEditor,
    pub importer: ShardLeaderService,
    pub crdt_replica: CrdtReplicaService,
    pub request: SetModeRequest,
}

impl ModeChange {
    /// Returns the keyspaces with their new epochs.
    pub async fn run(self, context: &RequestContext) -> Result<Vec<KeyspaceVersion>, Failure> {
        let node_ctx = &self.editor.node_ctx;
        let map = current(node_ctx, context).await?;
        let must_be_empty = validate(map.proto(), &self.request)?;
        self.check_all_empty(context, &must_be_empty).await?;

        // In a task of its own, so that a caller who leaves cannot leave a keyspace read-only.
        let (change, own_context, guard) =
            (self.clone(), extended(context), node_ctx.lifecycle.call());
        let task = tokio::spawn(async move {
            let _delays_drain = guard;
            change.commit(&own_context, &must_be_empty).await
        });
        let Ok(Ok(committed)) = timeout_at(context.deadline, task).await else {
            return Err(incomplete("it continues in the background"));
        };
        let keyspaces = committed?;
        self.complete(context, &keyspaces).await.map_err(after_change)?;
        Ok(keyspaces.iter().map(MapKeyspace::version).collect())
    }

    async fn check_all_empty(
        &self,
        context: &RequestContext,
        keyspaces: &[MapKeyspace],
    ) -> Result<(), Failure> {
        let checks: Vec<_> = keyspaces.iter().map(|it| self.check_empty(context, it)).collect();
        try_join_all(checks).await.map(drop)
    }

    /// Waits until the shards enforce the keyspace's mode, and checks that they have no keys.
    async fn check_empty(
        &self,
        context: &RequestContext,
        keyspace: &MapKeyspace,
    ) -> Result<(), Failure> {
        let MapKeyspace { id, name, mode_epoch, .. } = keyspace;
        let mut is_empty = self.importer.wait_for_mode(context, *id, *mode_epoch).await?.is_empty;
        if keyspace.is_crdt() {
            is_empty = requests::is_empty(&self.crdt_replica, context, name).await?;
        }
        if is_empty {
            return Ok(());
        }
        let consequence = match self.request.mode() {
            Standby => "a mirror would overwrite its keys",
            _ => "a restore never overwrites data",
        };
        Err(refused(format!("keyspace {name} is not empty, and {consequence}")))
    }

    /// Puts the new mode into the map.
    async fn commit(
        &self,
        context: &RequestContext,
        must_be_empty: &[MapKeyspace],
    ) -> Result<Vec<MapKeyspace>, Failure> {
        // One that is read-only already was checked in that mode.
        let writable: Vec<_> = must_be_empty.iter().filter(|it| it.mode() != ReadOnly).collect();
        if writable.is_empty() {
            return self.enter(context, &[]).await;
        }
        let freeze = |map: &ClusterMap| {
            let found = writable.iter().map(|it| find_version(map, &it.version()));
            found.map(|it| Ok(with_mode(it?, ReadOnly, &self.request))).collect()
        };
        let entered = match self.editor.update(context, freeze).await {
            Ok(frozen) => match self.check_all_empty(context, &frozen).await {
                Ok(()) => self.enter(context, &frozen).await,
                Err(failure) => Err(failure),
            },
            Err(failure) if failure.reason() == Reason::OutcomeUnknown => Err(failure),
            Err(failure) => return Err(failure),
        };
        if entered.is_err() {
            self.revert(&extended(context), &writable).await?;
        }
        entered.map_err(after_change)
    }

    /// Gives all keyspaces the new mode, unless another request has changed one of them.
    async fn enter(
        &self,
        context: &RequestContext,
        frozen: &[MapKeyspace],
    ) -> Result<Vec<MapKeyspace>, Failure> {
        let mut versions = self.request.keyspaces.clone();
        for version in &mut versions {
            if let Some(frozen) = frozen.iter().find(|it| it.id == version.id) {
                *version = frozen.version();
            }
        }
        let (_, stored) = mirrors::read(&self.editor.node_ctx, context).await?;
        let now = time::now(&self.editor.node_ctx);
        let edit = |map: &ClusterMap| {
            let changed = versions.iter().map(|version| {
                let old = find_version(map, version)?;
                let mut new = apply(old, &self.request, now);
                if map.cluster_version >= PERIOD_LEVEL {
                    periods::follow_mode(old, &mut new, &stored, now);
                }
                Ok(new)
            });
            changed.collect()
        };
        self.editor.update(context, edit).await
    }

    /// Gives their old modes to the keyspaces that are still read-only because of this request.
    async fn revert(&self, context: &RequestContext, old: &[&MapKeyspace]) -> Result<(), Failure> {
        let edit = |map: &ClusterMap| {
            let reverted = old.iter().filter_map(|old| {
                let now = map.keyspace(old.id).filter(|it| !it.is_dropping())?;
                let frozen = (ReadOnly, old.mode_epoch + 1, self.request.change_id);
                let is_frozen = (now.mode(), now.mode_epoch, now.mode_change_id) == frozen;
                // A new epoch also stops a change to read-only that is still in flight.
                (is_frozen || now.mode_epoch == old.mode_epoch)
                    .then(|| with_mode(now, old.mode(), &self.request))
            });
            Ok(reverted.collect())
        };
        loop {
            match self.editor.update(context, edit).await {
                Ok(reverted) => {
                    return self.wait_for_shards(context, &reverted).await.map_err(after_change);
                }
                Err(_) if context.remaining() > RETRY_DELAY => {
                    wait_for_route(&self.editor.node_ctx, GroupId::META, RETRY_DELAY).await;
                }
                Err(failure) => {
                    let error = &failure.message;
                    tracing::warn!(error, "mode: not reverted; a keyspace may remain read-only");
                    return Err(incomplete(error));
                }
            }
        }
    }

    /// Waits until a committed change has taken effect.
    async fn complete(
        &self,
        context: &RequestContext,
        keyspaces: &[MapKeyspace],
    ) -> Result<(), Failure> {
        let node_ctx = &self.editor.node_ctx;
        if keyspaces.iter().any(|it| it.standby_epoch != 0) {
            mirrors::fence(node_ctx, context).await?;
        }
        // A promotion must not wait for a rebuild that an earlier request has started.
        if self.request.min_revision != 0 {
            current(node_ctx, context).await?;
            let is_rebuilt = |map: &ClusterMap| {
                keyspaces.iter().all(|it| map.shards_below_min_revision(it.id).next().is_none())
            };
            let mut maps = node_ctx.map.watch();
            let rebuilt =
                maps.wait_for(|map| map.as_ref().is_some_and(|it| is_rebuilt(it.proto())));
            if timeout_at(context.deadline, rebuilt).await.is_err() {
                let message = "shards are still being rebuilt to raise their revisions";
                return Err(Failure::of(Reason::OutcomeUnknown, message));
            }
        }
        self.wait_for_shards(context, keyspaces).await
    }

    async fn wait_for_shards(
        &self,
        context: &RequestContext,
        keyspaces: &[MapKeyspace],
    ) -> Result<(), Failure> {
        let wait = |it: &MapKeyspace| self.importer.wait_for_mode(context, it.id, it.mode_epoch);
        let waits: Vec<_> = keyspaces.iter().map(wait).collect();
        try_join_all(waits).await.map(drop)
    }
}

/// Checks a request against the map, and returns the keyspaces that must be empty.
pub(super) fn validate(
    map: &ClusterMap,
    request: &SetModeRequest,
) -> Result<Vec<MapKeyspace>, Failure> {
    check_names("keyspaces", request.keyspaces.iter().map(|it| &it.name))?;
    let Ok(mode) = KeyspaceMode::try_from(request.mode) else {
        let message = format!("{} is not a keyspace mode", request.mode);
        return Err(invalid(Reason::BadRequest, "mode", message));
    };
    if request.min_revision > MIN_REVISION_MAX {
        let message =
            format!("min_revision is {}; the limit is {MIN_REVISION_MAX}", request.min_revision);
        return Err(invalid(Reason::BadRequest, "min_revision", message));
    }
    let mut must_be_empty = Vec::new();
    for version in &request.keyspaces {
        let keyspace = find_version(map, version)?;
        let (name, old) = (&keyspace.name, keyspace.mode());
        match mode {
            _ if mode == old => {}
            Standby if keyspace.is_crdt() => {
                return Err(refused(format!("the CRDT keyspace {name} cannot be a standby")));
            }
            Promoting if old != Standby => {
                let old = old.name();
                return Err(refused(format!("keyspace {name} is {old}, not a standby")));
            }
            Standby if request.replace => {}
            Standby | Restoring => must_be_empty.push(keyspace.clone()),
            _ => {}
        }
    }
    Ok(must_be_empty)
}

/// Returns the keyspace as a valid request leaves it.
pub(super) fn apply(old: &MapKeyspace, request: &SetModeRequest, now: LogTime) -> MapKeyspace {
    let mut new = with_mode(old, request.mode(), request);
    if new.mode() == Standby && old.mode() != Standby {
        (new.standby_epoch, new.standby_since) = (new.mode_epoch, now.0);
        if old.mode() != Promoting {
            new.mirror_omissions.clear();
        }
    } else if new.mode() == Standby && new.standby_since == 0 {
        // It was created as a standby.
        new.standby_since = now.0;
    }
    if !new.is_crdt() {
        new.min_revision = new.min_revision.max(request.min_revision);
    }
    new
}

fn with_mode(keyspace: &MapKeyspace, mode: KeyspaceMode, request: &SetModeRequest) -> MapKeyspace {
    let (mode_epoch, mode_change_id) = (keyspace.mode_epoch + 1, request.change_id);
    MapKeyspace { mode: mode.into(), mode_epoch, mode_change_id, ..keyspace.clone() }
}

/// The context of work that outlasts its request.
fn extended(context: &RequestContext) -> RequestContext {
    let started = Instant::now();
    RequestContext { started, deadline: started + TIMEOUT_MAX, ..context.clone() }
}

fn refused(message: String) -> Failure {
    Failure::of(Reason::ChangeRefused, message)
}

fn incomplete(cause: &str) -> Failure {
    let message = format!("the change of mode is not complete: {cause}; see `kvctl keyspaces`");
    Failure::of(Reason::OutcomeUnknown, message)
}

/// Once the epochs have changed, a transient failure must not invite a retry with the old ones.
fn after_change(failure: Failure) -> Failure {
    match failure.reason() {
        Reason::ChangeRefused | Reason::WrongMode | Reason::BadKeyspace => failure,
        _ => incomplete(&failure.message),
    }
}
