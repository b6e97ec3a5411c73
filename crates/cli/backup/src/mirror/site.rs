//! The modes, holds and checkpoints of one cluster, in either role.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_client::IMPORT_ATTRIBUTES_LEVEL;
use quorate_client::api::{
    HoldRequest, KeyspaceMode, MapKeyspace, MirrorCheckpoint, MirrorOmission, ReadLevel,
    RecordMirrorRequest, SetModeRequest,
};
use quorate_client::keyspace::{MIRROR_HOLD_PREFIX, STANDBY_HOLD};
use xxhash_rust::xxh3::xxh3_64;

use crate::transfer::{Cluster, Error, Importer, LeasedKeys, Result, RevisionRule, Source};

/// A standby must stay promotable however long its mirror is down.
pub(crate) const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// A cluster whose identity is known.
#[derive(Clone)]
pub(crate) struct Site {
    pub cluster: Cluster,
    pub history: Bytes,
    /// Whether it has the cluster version for leases, create revisions and etcd versions.
    pub imports_attributes: bool,
}

/// A keyspace that is, was or may become a standby.
#[derive(Clone, Debug, Default)]
pub(crate) struct Target {
    pub keyspace: MapKeyspace,
    /// Its valid checkpoint; all zero if it has none.
    pub checkpoint: MirrorCheckpoint,
}

/// The keyspaces of a cluster.
pub(crate) struct Survey {
    pub targets: Vec<Target>,
    /// The cluster's clock, as a log time.
    pub now: u64,
}

impl Target {
    /// Returns whether a mirror has recorded its source.
    pub fn has_source(&self) -> bool {
        !self.checkpoint.source_history.is_empty()
    }

    /// Returns whether the checkpoint refers to this source.
    pub fn follows(&self, history: &Bytes, source: &MapKeyspace) -> bool {
        self.checkpoint.source_history == history && self.checkpoint.source_keyspace_id == source.id
    }

    /// Returns whether a copy was completed.
    pub fn has_copy(&self) -> bool {
        self.checkpoint.source_time != 0
    }

    pub fn is_passive(&self) -> bool {
        self.keyspace.is_passive()
    }

    pub fn was_promoted(&self) -> bool {
        self.keyspace.standby_epoch != 0 && !self.keyspace.mode().accepts_imports()
    }

    pub fn has_standby_hold(&self) -> bool {
        self.keyspace.holds.iter().any(|hold| hold.name == STANDBY_HOLD)
    }

    /// Returns a new `min_revision`, unless the current one is far enough above the source's.
    pub fn needed_revision(&self, rule: RevisionRule) -> Option<u64> {
        rule(&self.keyspace, self.checkpoint.source_revision, SystemTime::now())
    }
}

impl Survey {
    /// Returns the keyspaces of the source of `target` that its mirrors have left out.
    pub fn omissions(&self, target: &Target) -> Vec<MirrorOmission> {
        let related = self.targets.iter().filter(|it| {
            it.checkpoint.source_history == target.checkpoint.source_history
                && it.is_passive() == target.is_passive()
        });
        let mut all = Vec::from_iter(related.flat_map(|it| it.keyspace.mirror_omissions.clone()));
        all.sort_by(|a, b| a.keyspace.cmp(&b.keyspace));
        all.dedup();
        all
    }

    pub fn find(&self, name: &str) -> Option<&Target> {
        self.targets.iter().find(|target| target.keyspace.name == name)
    }

    /// Returns the current state of `known`, unless its mode epoch has changed.
    pub fn confirm(&self, known: &MapKeyspace) -> Result<&Target> {
        let keyspace = known.name.clone();
        match self.find(&known.name).filter(|target| target.keyspace.id == known.id) {
            None => Err(Error::KeyspaceGone { keyspace }),
            Some(target) if target.keyspace.mode_epoch == known.mode_epoch => Ok(target),
            Some(_) => Err(Error::Fenced { keyspace }),
        }
    }
}

impl Site {
    pub async fn open(cluster: &Cluster) -> Result<Site> {
        let map = cluster.retry(|| cluster.client().map()).await?;
        let imports_attributes = map.cluster_version >= IMPORT_ATTRIBUTES_LEVEL;
        Ok(Site { cluster: cluster.continuing(0), history: map.history, imports_attributes })
    }

    /// Returns whether a rollback has discarded the state with this history mark.
    pub async fn has_lost(&self, mark: u64) -> Result<bool> {
        match self.cluster.continuing(mark).cut(&[], false).await {
            Err(Error::HistoryChanged) => Ok(true),
            result => result.map(|_| false),
        }
    }

    pub fn reader<'a>(&self, keyspaces: impl IntoIterator<Item = &'a MapKeyspace>) -> Source {
        let keyspaces = keyspaces.into_iter().cloned().collect();
        Source::new(self.cluster.clone(), self.history.clone(), keyspaces)
    }

    pub fn importer(&self, target: &Target) -> Importer {
        Importer::new(&self.cluster, target.keyspace.version(), LeasedKeys::Omit)
    }

    pub async fn is_empty(&self, keyspace: &str) -> Result<bool> {
        let scan = || self.cluster.client().scan().keyspace(keyspace).keys_only().limit(1);
        let first = self.cluster.retry(|| scan().level(ReadLevel::Linearizable).collect()).await?;
        Ok(first.is_empty())
    }

    pub async fn survey(&self) -> Result<Survey> {
        let keyspaces = self.cluster.keyspaces().await?;
        let listed = self.cluster.retry(|| self.cluster.client().list_mirrors()).await?;
        let targets = keyspaces.into_iter().filter_map(|status| status.keyspace).map(|keyspace| {
            let checkpoint = listed.checkpoints.iter().find(|checkpoint| {
                checkpoint.keyspace.as_ref().is_some_and(|version| {
                    version.id == keyspace.id && version.mode_epoch >= keyspace.standby_epoch
                })
            });
            Target { checkpoint: checkpoint.cloned().unwrap_or_default(), keyspace }
        });
        Ok(Survey { targets: targets.collect(), now: listed.now })
    }

    /// Changes the mode in one step, unless an epoch has changed. Updates `keyspaces`.
    pub async fn set_mode<'a>(
        &self,
        keyspaces: impl IntoIterator<Item = &'a mut MapKeyspace>,
        mut request: SetModeRequest,
    ) -> Result<()> {
        let keyspaces = Vec::from_iter(keyspaces);
        if keyspaces.is_empty() {
            return Ok(());
        }
        request.keyspaces = keyspaces.iter().map(|keyspace| keyspace.version()).collect();
        let versions = self.cluster.set_mode(request.clone()).await?;
        for (keyspace, version) in keyspaces.into_iter().zip(versions) {
            (keyspace.mode, keyspace.mode_epoch) = (request.mode, version.mode_epoch);
            keyspace.min_revision = keyspace.min_revision.max(request.min_revision);
        }
        Ok(())
    }

    /// Changes the mode, and then reads the checkpoints, which the previous owner of the keyspaces
    /// could change until now.
    pub async fn take_over(&self, targets: &mut [Target], request: SetModeRequest) -> Result<()> {
        if targets.is_empty() {
            return Ok(());
        }
        self.set_mode(targets.iter_mut().map(|target| &mut target.keyspace), request).await?;
        let survey = self.survey().await?;
        for target in targets {
            *target = survey.confirm(&target.keyspace)?.clone();
        }
        Ok(())
    }

    /// Rebuilds the keyspaces whose revisions could repeat the source's. Their epochs change.
    pub async fn raise_revisions<'a>(
        &self,
        targets: impl IntoIterator<Item = &'a mut Target>,
        mode: KeyspaceMode,
        rule: RevisionRule,
    ) -> Result<()> {
        let (mut request, mut low) = (enter(mode), Vec::new());
        for target in targets {
            let Some(min_revision) = target.needed_revision(rule) else { continue };
            if target.keyspace.etcd {
                // It must not get the higher revisions of the others.
                let own = SetModeRequest { min_revision, ..enter(mode) };
                self.set_mode([&mut target.keyspace], own).await?;
            } else {
                request.min_revision = request.min_revision.max(min_revision);
                low.push(&mut target.keyspace);
            }
        }
        self.set_mode(low, request).await
    }

    /// Stores the checkpoints in one step.
    pub async fn record<'a>(
        &self,
        targets: impl IntoIterator<Item = &'a mut Target>,
    ) -> Result<()> {
        let mut request =
            RecordMirrorRequest { history_mark: self.cluster.history_mark(), ..Default::default() };
        for target in targets.into_iter().filter(|target| target.has_source()) {
            target.checkpoint.keyspace = Some(target.keyspace.version());
            target.checkpoint.sequence = target.checkpoint.sequence.saturating_add(1);
            request.checkpoints.push(target.checkpoint.clone());
        }
        if !request.checkpoints.is_empty() {
            self.cluster.retry(|| self.cluster.client().record_mirror(request.clone())).await?;
        }
        Ok(())
    }

    /// Returns the name of the hold that this cluster, as a standby, has on a source.
    pub fn hold_name(&self, rename: Option<&str>) -> String {
        let identity = [&self.history, rename.unwrap_or_default().as_bytes()].concat();
        format!("{MIRROR_HOLD_PREFIX}{:016x}", xxh3_64(&identity))
    }

    /// Keeps the changes after `time`. With 0, an existing hold stays and a new one starts now.
    pub async fn hold(&self, name: &str, keyspaces: Vec<String>, time: u64) -> Result<()> {
        let ttl = TEN_YEARS.try_into().ok().filter(|_| name == STANDBY_HOLD);
        let name = name.to_owned();
        self.send_hold(HoldRequest {
            keyspaces,
            name,
            time,
            ttl,
            trailing: true,
            ..Default::default()
        })
        .await
    }

    pub async fn release(&self, name: &str, keyspaces: Vec<String>) -> Result<()> {
        let name = name.to_owned();
        self.send_hold(HoldRequest { keyspaces, name, release: true, ..Default::default() }).await
    }

    async fn send_hold(&self, request: HoldRequest) -> Result<()> {
        if !request.keyspaces.is_empty() {
            self.cluster.retry(|| self.cluster.client().hold(request.clone())).await?;
        }
        Ok(())
    }
}

/// Returns a request for `mode`, without keyspaces.
pub(crate) fn enter(mode: KeyspaceMode) -> SetModeRequest {
    SetModeRequest { mode: mode.into(), ..Default::default() }
}

/// Returns a request that makes standbys of keyspaces that have keys.
pub(crate) fn demote() -> SetModeRequest {
    SetModeRequest { replace: true, ..enter(KeyspaceMode::Standby) }
}

pub(crate) fn names<'a>(keyspaces: impl IntoIterator<Item = &'a MapKeyspace>) -> Vec<String> {
    keyspaces.into_iter().map(|keyspace| keyspace.name.clone()).collect()
}

/// Returns how long before `now` a log time is.
pub(crate) fn age(time: u64, now: u64) -> Duration {
    Duration::from_millis(now.saturating_sub(time) >> 16)
}
