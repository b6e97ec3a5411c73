//! Checks the keyspaces that a restore fills, and takes them through their modes.

use std::cell::Cell;
use std::collections::BTreeSet;

use quorate_archive::{KeyspacePlan, Selection};
use quorate_client::api::{
    KeyspaceMode, KeyspaceStatus, KeyspaceVersion, MapKeyspace, ReadLevel, Reason, SetModeRequest,
};
use quorate_proto::version::IMPORT_ATTRIBUTES_LEVEL;

use crate::coverage::is_crdt;
use crate::error::{Error, Result};
use crate::observer::Observer;
use crate::transfer::{
    Cluster, DefineOptions, Defined, Error as TransferError, Importer, LeasedKeys,
};

/// A keyspace to restore.
pub(crate) struct Target<'a> {
    pub name: &'a str,
    pub plan: &'a KeyspacePlan,
    /// `None` while it does not exist.
    pub version: Option<KeyspaceVersion>,
    /// Whether an earlier restore may have left keys in it.
    unfinished: bool,
}

/// The keyspaces of one restore.
pub(crate) struct Targets<'a> {
    cluster: &'a Cluster,
    ignore_placement: bool,
    pub list: Vec<Target<'a>>,
}

impl<'a> Targets<'a> {
    pub fn new(
        cluster: &'a Cluster,
        plans: &'a [KeyspacePlan],
        rename: Option<&'a str>,
        ignore_placement: bool,
    ) -> Self {
        let list = plans.iter().map(|plan| {
            let name = rename.unwrap_or(&plan.definition.name);
            Target { name, plan, version: None, unfinished: false }
        });
        Targets { cluster, ignore_placement, list: list.collect() }
    }

    /// Checks that all keyspaces can be restored, and returns how they would be adapted.
    pub async fn check(&mut self, observer: &dyn Observer) -> Result<Vec<String>> {
        let (mut obstacles, mut notices) = (Vec::new(), Vec::new());
        for keyspace in existing(self.cluster).await? {
            let (name, mode) = (&keyspace.name, keyspace.mode());
            let Some(target) = self.list.iter_mut().find(|target| target.name == name) else {
                if mode == KeyspaceMode::Restoring {
                    notices.push(format!("keyspace {name} belongs to another unfinished restore"));
                }
                continue;
            };
            target.version = Some(keyspace.version());
            match mode {
                KeyspaceMode::Restoring => {
                    target.unfinished = true;
                    notices.push(format!("the unfinished restore of keyspace {name} starts again"));
                }
                // A node that fails within `SetMode` can leave a keyspace read-only.
                KeyspaceMode::Active | KeyspaceMode::ReadOnly => {
                    if has_keys(self.cluster, &keyspace).await? {
                        obstacles.push(format!("keyspace {name} is not empty"));
                    }
                }
                _ => obstacles.push(format!("keyspace {name} has the mode {}", mode.name())),
            }
        }
        if !obstacles.is_empty() {
            return Err(Error::Refused(format!(
                "{}, and a restore never overwrites data; restore into a new cluster, under \
                 another name with --keyspaces NAME --as NEW, or use --exclude",
                obstacles.join(", ")
            )));
        }
        let mut adapted = Vec::new();
        for target in &self.list {
            adapted.extend(self.define(target, true).await?.adaptations);
        }
        notices.iter().for_each(|notice| observer.notice(notice));
        Ok(adapted)
    }

    /// Makes all keyspaces ready for imports, and returns how they were adapted.
    pub async fn prepare(
        &mut self,
        min_revision: impl Fn(&KeyspacePlan) -> u64,
        changed: &Cell<bool>,
    ) -> Result<Vec<String>> {
        // The cluster checks again that they are empty. This also fences an earlier restore.
        changed.set(true);
        let entered = self.set_mode(KeyspaceMode::Restoring, 0, |_| true).await;
        changed.set(!matches!(entered, Err(Error::Cluster(TransferError::Client(_)))));
        entered?;

        let mut adapted = Vec::new();
        for index in 0..self.list.len() {
            let target = &self.list[index];
            if let Some(version) = target.version.clone().filter(|_| target.unfinished) {
                clear(self.cluster, version).await?;
            }
            let (name, defined) = (target.name, self.define(target, false).await?);
            adapted.extend(defined.adaptations);
            if target.version.is_none() {
                // Nothing is imported in the first epoch. An older cluster creates it active.
                let (mode, epoch) = (defined.keyspace.mode(), defined.keyspace.mode_epoch);
                if !matches!(
                    (mode, epoch),
                    (KeyspaceMode::Restoring, 1) | (KeyspaceMode::Active, _)
                ) {
                    return Err(TransferError::Fenced { keyspace: name.to_owned() }.into());
                }
                self.list[index].version = Some(defined.keyspace.version());
                self.set_mode(KeyspaceMode::Restoring, 0, |it| it.name == name).await?;
            }
        }
        // The shards are rebuilt while they are empty. CRDT keyspaces have no revisions, but their
        // next importer needs a new epoch too.
        let crdt = |target: &Target<'_>| is_crdt(&target.plan.definition);
        for revision in BTreeSet::from_iter(self.list.iter().map(|it| min_revision(it.plan))) {
            let chosen = |it: &Target<'_>| !crdt(it) && min_revision(it.plan) == revision;
            self.set_mode(KeyspaceMode::Restoring, revision, chosen).await?;
        }
        self.set_mode(KeyspaceMode::Restoring, 0, |it| crdt(it) && it.unfinished).await?;
        Ok(adapted)
    }

    /// Opens all keyspaces to clients in one step.
    pub async fn activate(&mut self) -> Result<()> {
        self.set_mode(KeyspaceMode::Active, 0, |_| true).await
    }

    async fn define(&self, target: &Target<'_>, dry_run: bool) -> Result<Defined> {
        let source = KeyspaceStatus {
            keyspace: Some(target.plan.definition.clone()),
            shards: target.plan.shards.clone(),
            ..Default::default()
        };
        let ignore_placement = self.ignore_placement;
        let options = DefineOptions {
            ignore_placement,
            dry_run,
            keep_settings: false,
            mode: KeyspaceMode::Restoring,
        };
        Ok(self.cluster.ensure_keyspace(target.name, &source, options).await?)
    }

    /// Sets the mode of the chosen keyspaces that exist.
    async fn set_mode(
        &mut self,
        mode: KeyspaceMode,
        min_revision: u64,
        chosen: impl Fn(&Target<'_>) -> bool,
    ) -> Result<()> {
        let targets = self.list.iter_mut().filter(|target| chosen(target));
        let slots = Vec::from_iter(targets.filter_map(|target| target.version.as_mut()));
        let versions = slots.iter().map(|slot| KeyspaceVersion::clone(slot)).collect();
        let versions = set_mode(self.cluster, versions, mode, min_revision).await?;
        slots.into_iter().zip(versions).for_each(|(slot, version)| *slot = version);
        Ok(())
    }
}

/// Empties and activates the selected keyspaces that are being restored, and returns their names.
///
/// # Errors
/// [`Error::Refused`] if the selection names a keyspace that is not being restored.
pub async fn abandon(cluster: &Cluster, selection: &Selection) -> Result<Vec<String>> {
    let Selection { keyspaces: named, exclude } = selection;
    let mut keyspaces = existing(cluster).await?;
    keyspaces.retain(|keyspace| keyspace.mode() == KeyspaceMode::Restoring);
    let is_restoring = |name: &String| keyspaces.iter().any(|keyspace| keyspace.name == *name);
    if let Some(name) = named.iter().chain(exclude).find(|name| !is_restoring(name)) {
        return Err(Error::Refused(format!("keyspace {name} is not being restored")));
    }
    keyspaces
        .retain(|it| (named.is_empty() || named.contains(&it.name)) && !exclude.contains(&it.name));
    // The new epoch fences a restore that is still running.
    let versions = keyspaces.iter().map(MapKeyspace::version).collect();
    let versions = set_mode(cluster, versions, KeyspaceMode::Restoring, 0).await?;
    for version in &versions {
        clear(cluster, version.clone()).await?;
    }
    set_mode(cluster, versions, KeyspaceMode::Active, 0).await?;
    Ok(keyspaces.into_iter().map(|keyspace| keyspace.name).collect())
}

/// Removes what an unfinished restore has written. One from a snapshot of etcd also has leases.
async fn clear(cluster: &Cluster, version: KeyspaceVersion) -> Result<()> {
    let map = cluster.map().await?;
    let is_etcd = map.keyspace(version.id).is_some_and(|it| it.etcd);
    let mut importer = Importer::new(cluster, version, LeasedKeys::Omit);
    importer.clear().await?;
    if is_etcd && map.cluster_version >= IMPORT_ATTRIBUTES_LEVEL {
        importer.clear_leases(false).await?;
    }
    Ok(())
}

/// Lists the keyspaces. As the first request, it does not wait long for a wrong endpoint.
async fn existing(cluster: &Cluster) -> Result<Vec<MapKeyspace>> {
    let keyspaces = cluster.client().keyspaces().await?.into_iter().filter_map(|it| it.keyspace);
    Ok(keyspaces.filter(|keyspace| !keyspace.is_dropping()).collect())
}

async fn set_mode(
    cluster: &Cluster,
    keyspaces: Vec<KeyspaceVersion>,
    mode: KeyspaceMode,
    min_revision: u64,
) -> Result<Vec<KeyspaceVersion>> {
    if keyspaces.is_empty() {
        return Ok(keyspaces);
    }
    let request =
        SetModeRequest { keyspaces, mode: mode.into(), min_revision, ..Default::default() };
    Ok(cluster.set_mode(request).await?)
}

/// Returns whether the caller can see a key. `SetMode` has the last word, and needs no read right.
pub(crate) async fn has_keys(cluster: &Cluster, keyspace: &MapKeyspace) -> Result<bool> {
    let client = cluster.client().keyspace(&keyspace.name);
    let look = || async {
        if is_crdt(keyspace) {
            return Ok(!client.crdt(&keyspace.name).list().limit(1).await?.values.is_empty());
        }
        let scan = client.scan().level(ReadLevel::Linearizable).keys_only().limit(1);
        Ok(!scan.collect().await?.is_empty())
    };
    match cluster.retry(look).await {
        Err(TransferError::Client(it)) if it.detail().reason == Some(Reason::PermissionDenied) => {
            Ok(false)
        }
        found => Ok(found?),
    }
}
