//! Advances a set of keyspaces from one common cut to the next.
//!
//! A step reads everything first, and then confirms the source's identity before it writes. So a
//! failure of the source leaves nothing half applied, and a recreated source erases nothing.

mod attach;

use std::collections::BTreeMap;
use std::mem;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use quorate_client::api::{CutKeyspacesResponse, KeyspaceMode, KeyspaceStatus};
use quorate_client::keyspace::STANDBY_HOLD;

use crate::error::{Error, Result};
use crate::mirror::config::{EventKind, Mirror};
use crate::mirror::copy::{Chunk, Page};
use crate::mirror::error::{is_fenced, is_gone, is_history_lost};
use crate::mirror::link::{Link, Phase};
use crate::mirror::plan::{Sites, exclusion, is_restoring};
use crate::mirror::site::{Survey, names};
use crate::mirror::slice::Slicer;
use crate::transfer::{Error as TransferError, max_revision_of, mirror_min_revision};

/// How often the holds move. Each move changes the cluster map.
const HOLD_INTERVAL: Duration = Duration::from_secs(60);

const SLICE_BYTES_MAX: u64 = 8 << 20;

/// How many slices the standby's history must fit. It stores each value twice, and undoing a slice
/// adds as much again.
const SLICES_PER_HISTORY: u64 = 8;

/// The pause after a step that the source could not serve.
const RECOVERY_PAUSE: Duration = Duration::from_millis(200);

/// The keyspaces that one process mirrors.
pub(crate) struct Session<'a> {
    mirror: &'a Mirror<'a>,
    pub sites: Sites,
    pub links: Vec<Link>,
    /// The source's keyspaces at the last step.
    pub listed: Vec<KeyspaceStatus>,
    /// The epoch of the source's map at that step.
    map_epoch: Option<u64>,
    /// Whether checkpoints announce a switchover, so that a restarted mirror does not fence it.
    is_switchover: bool,
    slicer: Slicer,
    holds_due: Instant,
}

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// A copy or a backlog remains.
    Behind,
    /// Every keyspace has a checkpoint at a cut that this step took.
    Current { has_changed: bool },
}

impl<'a> Session<'a> {
    pub fn new(mirror: &'a Mirror<'a>, sites: Sites, is_switchover: bool) -> Self {
        let (links, listed, map_epoch, slicer) = Default::default();
        let holds_due = Instant::now();
        Session { mirror, sites, links, listed, map_epoch, is_switchover, slicer, holds_due }
    }

    /// Applies one chunk of a copy and one slice of changes, and stores the checkpoints.
    pub async fn step(&mut self) -> Result<Step> {
        let mut result = self.advance().await;
        while let Err(Error::Source(error)) = &result
            && (is_history_lost(error) || is_gone(error) || is_fenced(error))
        {
            result = self.recover(error).await.map(|()| Step::Behind);
            tokio::time::sleep(RECOVERY_PAUSE).await;
        }
        result
    }

    async fn advance(&mut self) -> Result<Step> {
        let chunk = self.read_chunk().await?;
        let reader = self.sites.source.reader(self.links.iter().map(|link| &link.source));
        let cut = reader.cut(false).await.map_err(Error::of_source)?;

        // The keyspaces that are furthest behind advance until they meet the next ones.
        let positions = self.links.iter().map(|link| link.position);
        let after = positions.clone().min().unwrap_or(cut.time);
        let until = positions.filter(|position| *position > after).fold(cut.time, u64::min);
        let last = self.links.iter().filter(|link| link.position == after);
        let reader = self.sites.source.reader(last.map(|link| &link.source));
        let slice = self.slicer.read(&reader, after, until, slice_bytes(&self.links)).await;
        let slice = slice.map_err(Error::of_source)?;

        // Reading the slice has refreshed the map, so it lists every value that a key can have.
        let epoch = self.sites.source.cluster.client().known_map().map(|map| map.epoch);
        if mem::replace(&mut self.map_epoch, epoch) != epoch && self.follow_definitions().await? {
            return Ok(Step::Behind);
        }
        self.raise_revisions(&cut).await?;
        if let Some((index, chunk)) = chunk {
            self.links[index].add_chunk(self.mirror, chunk, cut.time);
        }
        let last = self.links.iter_mut().filter(|link| link.position == after);
        last.zip(slice.events).for_each(|(link, events)| link.add_changes(events, slice.end));
        let written = try_join_all(self.links.iter_mut().map(Link::flush)).await;
        let has_changed = written.map_err(Error::of_standby)?.contains(&true);

        let moves_holds = self.holds_due <= Instant::now();
        self.checkpoint(has_changed || moves_holds).await.map_err(Error::of_standby)?;
        if moves_holds {
            self.move_holds().await?;
        }
        let is_current = |link: &Link| link.is_consistent() && link.position >= cut.time;
        Ok(match self.links.iter().all(is_current) {
            true => Step::Current { has_changed },
            false => Step::Behind,
        })
    }

    /// Reads the next chunk of the first keyspace that is being copied.
    async fn read_chunk(&self) -> Result<Option<(usize, Chunk)>> {
        for (index, link) in self.links.iter().enumerate() {
            let Phase::Copying { after, .. } = &link.phase else { continue };
            let (source, standby) = tokio::join!(
                Page::read(&self.sites.source.cluster, &link.source.name, after),
                Page::read(&self.sites.standby.cluster, &link.target.keyspace.name, after),
            );
            let standby = standby.map_err(Error::of_standby)?;
            return Ok(Some((
                index,
                Chunk::compare(source.map_err(Error::of_source)?, standby, link.with_attributes),
            )));
        }
        Ok(None)
    }

    /// Adds new list values to the standby, and removes the links whose source is gone. Returns
    /// whether it removed any.
    async fn follow_definitions(&mut self) -> Result<bool> {
        self.listed = self.sites.source.cluster.keyspaces().await.map_err(Error::of_source)?;
        let (mut ended, mut has_completed) = (Vec::new(), false);
        for link in &mut self.links {
            let mut listed = self.listed.iter().filter_map(|it| Some((it, it.keyspace.as_ref()?)));
            let Some((status, source)) = listed.find(|(_, it)| it.id == link.source.id) else {
                ended.push((link.source.name.clone(), "the source has dropped it"));
                continue;
            };
            // Copying again would erase what may be the only copy of the lost writes.
            if source.recovered != link.source.recovered {
                return Err(Error::of_source(TransferError::HistoryChanged));
            }
            if let Some(reason) = exclusion(source) {
                ended.push((link.source.name.clone(), reason));
                // Only an empty keyspace is restored, so an empty first copy is complete.
                if is_restoring(source) && !link.target.has_copy() {
                    let is_empty = self.sites.standby.is_empty(&link.target.keyspace.name).await;
                    if is_empty.map_err(Error::of_standby)? {
                        (link.phase, has_completed) = (Phase::Settling(link.position), true);
                    }
                }
            } else if source.partitions != link.source.partitions {
                self.sites.define(self.mirror, status, Some(&link.target)).await?;
                link.source.partitions.clone_from(&source.partitions);
            }
        }
        if !ended.is_empty() {
            self.check_ownership().await?;
        }
        if has_completed {
            self.checkpoint(true).await.map_err(Error::of_standby)?;
        }
        for (name, reason) in &ended {
            self.links.retain(|link| link.source.name != *name);
            let message = format!("no longer mirrored: {reason}; the standby keeps its copy");
            if self.has_nothing_left() || self.is_switchover {
                return Err(Error::Refused(format!("keyspace {name} is {message}")));
            }
            self.mirror.emit(EventKind::Omitted, Some(name), &message);
        }
        Ok(!ended.is_empty())
    }

    /// Returns whether no keyspace is mirrored, or will be after its restore.
    pub fn has_nothing_left(&self) -> bool {
        let mut listed = self.listed.iter().flat_map(|status| &status.keyspace);
        self.links.is_empty() && !listed.any(|it| self.mirror.selects(&it.name) && is_restoring(it))
    }

    /// Surveys the standby, and fails if this process has been fenced.
    pub async fn check_ownership(&self) -> Result<Survey> {
        let survey = self.sites.standby.survey().await.map_err(Error::of_standby)?;
        let confirm = |link: &Link| survey.confirm(&link.target.keyspace).map(drop);
        self.links.iter().try_for_each(confirm).map_err(Error::of_standby)?;
        Ok(survey)
    }

    /// Handles a source keyspace that was dropped, or has lost its hold or its history.
    async fn recover(&mut self, error: &TransferError) -> Result<()> {
        self.check_ownership().await?;
        self.sites.source.reader([]).cut(false).await.map_err(Error::of_source)?;
        self.follow_definitions().await?;
        let (source, keyspaces) = (&self.sites.source, self.links.iter().map(|link| &link.source));
        source.hold(&self.hold_name(), names(keyspaces), 0).await.map_err(Error::of_source)?;
        if let TransferError::Compacted { keyspace } = error
            && let Some(link) = self.links.iter_mut().find(|link| link.source.name == *keyspace)
        {
            let cut = source.reader([&link.source]).cut(false).await.map_err(Error::of_source)?;
            let message = "copying again: the source has discarded changes (--retention-bytes)";
            link.start_copy(self.mirror, cut.time, message);
        }
        Ok(())
    }

    /// Keeps the standby's revisions above the source's, so that a switchover need not rebuild it.
    async fn raise_revisions(&mut self, cut: &CutKeyspacesResponse) -> Result<()> {
        let standby = &self.sites.standby;
        let mut low = Vec::new();
        for link in &mut self.links {
            link.target.checkpoint.source_revision = max_revision_of(cut, &link.source);
            low.extend(link.target.needed_revision(mirror_min_revision).map(|_| link));
        }
        let targets = low.iter_mut().map(|link| &mut link.target);
        let raised = standby.raise_revisions(targets, KeyspaceMode::Standby, mirror_min_revision);
        raised.await.map_err(Error::of_standby)?;
        low.into_iter().for_each(|link| link.importer = standby.importer(&link.target));
        Ok(())
    }

    /// Stores the checkpoints. An unchanged standby keeps its cut, so that its shards stay idle.
    async fn checkpoint(&mut self, needs_cut: bool) -> crate::transfer::Result<()> {
        let standby = &self.sites.standby;
        let consistent = self.links.iter().filter(|link| link.is_consistent());
        // The hold starts only now, because nothing needs the history of the first copy.
        let new = consistent.clone().filter(|link| !matches!(link.phase, Phase::Following));
        let new = names(new.map(|link| &link.target.keyspace));
        let mut time = None;
        if needs_cut || self.is_switchover || !new.is_empty() {
            standby.hold(STANDBY_HOLD, new, 0).await?;
            let reader = standby.reader(consistent.map(|link| &link.target.keyspace));
            time = Some(reader.cut(false).await?.time);
        } else {
            // The last import may have got its history mark from a node with an outdated map.
            standby.reader([]).cut(false).await?;
        }
        for link in &mut self.links {
            let is_consistent = link.is_consistent();
            let checkpoint = &mut link.target.checkpoint;
            checkpoint.switchover_time = time.filter(|_| self.is_switchover).unwrap_or_default();
            if is_consistent {
                checkpoint.source_time = link.position;
                checkpoint.source_mark = self.sites.source.cluster.history_mark();
                checkpoint.standby_time = time.unwrap_or(checkpoint.standby_time);
                checkpoint.has_attributes = link.with_attributes;
                checkpoint.has_leased_keys = link.with_attributes;
            }
        }
        standby.record(self.links.iter_mut().map(|link| &mut link.target)).await?;
        for link in self.links.iter_mut().filter(|link| link.is_consistent()) {
            link.checkpointed(self.mirror);
        }
        Ok(())
    }

    /// Releases the history before the stored checkpoints.
    async fn move_holds(&mut self) -> Result<()> {
        let (mut in_source, mut in_standby) =
            <(BTreeMap<_, Vec<_>>, BTreeMap<_, Vec<_>>)>::default();
        for Link { source, target, position, .. } in &self.links {
            in_source.entry(*position).or_default().push(source.name.clone());
            if target.has_copy() {
                let time = target.checkpoint.standby_time;
                in_standby.entry(time).or_default().push(target.keyspace.name.clone());
            }
        }
        let Sites { source, standby } = &self.sites;
        for (time, keyspaces) in in_standby {
            standby.hold(STANDBY_HOLD, keyspaces, time).await.map_err(Error::of_standby)?;
        }
        for (time, keyspaces) in in_source {
            source.hold(&self.hold_name(), keyspaces, time).await.map_err(Error::of_source)?;
        }
        self.holds_due = Instant::now() + HOLD_INTERVAL;
        Ok(())
    }

    fn hold_name(&self) -> String {
        self.sites.standby.hold_name(self.mirror.new_name())
    }
}

fn slice_bytes(links: &[Link]) -> usize {
    let limits = links.iter().map(|link| link.target.keyspace.settings().history_bytes_max());
    limits.map(|bytes| bytes / SLICES_PER_HISTORY).fold(SLICE_BYTES_MAX, u64::min) as usize
}
