//! Takes over standby keyspaces.

use std::time::Instant;

use quorate_client::api::{KeyspaceMode, KeyspaceStatus, MapKeyspace, MirrorCheckpoint};

use super::Session;
use crate::error::{Error, Result};
use crate::mirror::config::{EventKind, Mirror};
use crate::mirror::link::Link;
use crate::mirror::plan::{Pair, Sites, Verdict, define_options};
use crate::mirror::site::{Target, demote, enter, names};
use crate::mirror::{leases, rewind};

impl Session<'_> {
    /// Adds keyspaces, and fences their previous mirror. Occupied ones will be overwritten.
    pub async fn attach(&mut self, mut pairs: Vec<Pair>) -> Result<()> {
        pairs.sort_by_key(Pair::is_occupied);
        let time = self.hold_source(&pairs).await.map_err(Error::of_source)?;
        let targets = self.claim(&pairs).await?;
        for (pair, target) in pairs.into_iter().zip(targets) {
            let link = self.link(pair.source, target, time).await?;
            self.links.push(link);
        }
        (self.holds_due, self.map_epoch) = (Instant::now(), None);
        let targets = self.links.iter_mut().map(|link| &mut link.target);
        self.sites.standby.record(targets).await.map_err(Error::of_standby)
    }

    /// Makes the source record its changes, and returns a cut after which it has them all.
    async fn hold_source(&self, pairs: &[Pair]) -> crate::transfer::Result<u64> {
        let (source, keyspaces) = (&self.sites.source, pairs.iter().map(|pair| &pair.source));
        source.hold(&self.hold_name(), names(keyspaces.clone()), 0).await?;
        Ok(source.reader(keyspaces).cut(false).await?.time)
    }

    /// Makes the targets standbys of their sources. The occupied ones must come last.
    async fn claim(&self, pairs: &[Pair]) -> Result<Vec<Target>> {
        let (Sites { source, standby }, failed) = (&self.sites, Error::of_standby);
        let mut targets = Vec::new();
        for pair in pairs {
            let keyspace = match &pair.target {
                Some(target) => target.keyspace.clone(),
                None => self.sites.define(self.mirror, &pair.status, None).await?,
            };
            targets.push(Target { keyspace, ..Target::default() });
        }
        // Without `replace`, the standby checks that no key has arrived in the meantime.
        let (free, occupied) = targets.split_at_mut(pairs.partition_point(|it| !it.is_occupied()));
        standby.take_over(occupied, demote()).await.map_err(failed)?;
        standby.take_over(free, enter(KeyspaceMode::Standby)).await.map_err(failed)?;

        let now = standby.reader([]).cut(false).await.map_err(failed)?.time;
        for (pair, target) in pairs.iter().zip(&mut targets) {
            let follows = target.follows(&source.history, &pair.source);
            if !follows && target.has_source() && !pair.is_occupied() {
                return Err(Error::Fenced);
            }
            if let Some(before) = &pair.target {
                let defined = self.sites.define(self.mirror, &pair.status, Some(before)).await?;
                target.keyspace.settings = defined.settings;
            }
            if !follows || pair.verdict != Verdict::Resume {
                target.checkpoint = MirrorCheckpoint {
                    source_history: source.history.clone(),
                    source_keyspace: pair.source.name.clone(),
                    source_keyspace_id: pair.source.id,
                    ..MirrorCheckpoint::default()
                };
            }
            target.checkpoint.has_leases = false;
            target.checkpoint.source.clone_from(&self.mirror.source_endpoints);
            target.checkpoint.switchover_time = if self.is_switchover { now } else { 0 };
        }
        standby.record(&mut targets).await.map_err(failed)?;
        Ok(targets)
    }

    /// Continues at the checkpoint, or else starts a copy after the source's cut at `time`.
    async fn link(&self, source: MapKeyspace, target: Target, time: u64) -> Result<Link> {
        let standby = &self.sites.standby;
        // The next slice may end before the one that the previous mirror left half applied.
        let undo = rewind::undo_rows(standby, &target).await?;
        let importer = standby.importer(&target);
        let allows_attributes = self.sites.source.imports_attributes
            && standby.imports_attributes
            && (target.keyspace.can_have_leases() || !source.can_have_leases());
        let mut link = Link::new(source, target, importer, allows_attributes);
        match undo {
            Some(rows) => {
                rewind::apply(standby, &mut link.target, &mut link.importer, rows).await?;
                if !link.with_attributes
                    && link.target.checkpoint.has_leased_keys
                    && let count @ 1.. =
                        leases::end_all(standby, &mut link.target, &mut link.importer)
                            .await
                            .map_err(Error::of_standby)?
                {
                    let message = format!("deleted the standby's keys with a lease: {count}");
                    self.mirror.emit(EventKind::Replacing, Some(&link.source.name), &message);
                }
                // A copy can make the standby unpromotable for a while, so a mirror starts none.
                if self.is_switchover && allows_attributes && !link.with_attributes {
                    let message = "copying again: the standby lacks leases and create revisions";
                    link.start_copy(self.mirror, time, message);
                }
            }
            None if link.target.has_copy() => {
                let message =
                    "copying again: the standby's history no longer reaches its checkpoint";
                link.start_copy(self.mirror, time, message);
            }
            None => link.start_copy(self.mirror, time, "copying"),
        }
        Ok(link)
    }
}

impl Sites {
    /// Creates or updates the standby's counterpart of a source keyspace.
    pub(super) async fn define(
        &self,
        mirror: &Mirror<'_>,
        source: &KeyspaceStatus,
        target: Option<&Target>,
    ) -> Result<MapKeyspace> {
        let name = source.keyspace.as_ref().map_or("", |keyspace| &keyspace.name);
        let (cluster, options) = (&self.standby.cluster, define_options(mirror, target));
        let defined = cluster.ensure_keyspace(mirror.standby_name(name), source, options).await;
        let defined = defined.map_err(Error::of_standby)?;
        for adaptation in &defined.adaptations {
            mirror.emit(EventKind::Omitted, Some(name), adaptation);
        }
        Ok(defined.keyspace)
    }
}
