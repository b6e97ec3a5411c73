//! Removes old chains, and the leftovers of interrupted backups.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use crate::archive::Archive;
use crate::chain::{Chain, ChainState};
use crate::error::{Error, Result};
use crate::manifest::Manifest;
use crate::name::Name;
use crate::reader::READER_TTL;
use crate::store::{Listing, sequences};
use crate::time;
use crate::verify::Keyspaces;

/// What a prune removes. It applies separately to each cluster and selection of keyspaces, whose
/// newest intact chain is always kept. Without `keep` and `older_than`, only leftovers are removed.
#[derive(Clone, Debug)]
pub struct PrunePolicy {
    /// Keep at least this many intact chains.
    pub keep: Option<usize>,
    /// Remove only chains that ended at least this long ago.
    pub older_than: Option<Duration>,
    /// A backup that has written nothing for this long counts as interrupted.
    pub grace: Duration,
    /// The names of the keyspaces whose last copy may be removed.
    pub forget: Vec<String>,
    /// Report without deleting.
    pub dry_run: bool,
}

impl Default for PrunePolicy {
    fn default() -> Self {
        Self {
            keep: None,
            older_than: None,
            grace: Duration::from_hours(24),
            forget: Vec::new(),
            dry_run: false,
        }
    }
}

/// What a prune did with one chain.
#[derive(Clone, Debug)]
pub struct Pruned {
    /// The chain before the prune.
    pub chain: Chain,
    /// Whether it was removed.
    pub removed: bool,
    /// Why it was removed or kept.
    pub reason: &'static str,
    /// The keyspaces that no newer intact chain has, if there is such a chain.
    pub last_copy_of: Vec<String>,
    /// The number of deleted objects. In a kept chain, these were leftovers.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
}

const IN_PROGRESS: &str = "a backup may be in progress";
const BEING_READ: &str = "a restore may be reading it";

/// The intact chains of one cluster and selection that a prune has kept so far.
#[derive(Default)]
struct Successors {
    /// Their last manifests.
    manifests: Vec<Manifest>,
    keyspaces: Keyspaces,
}

impl Successors {
    /// Returns the names of the keyspaces that none of the chains has, unless there is no chain.
    fn lack(&self, keyspaces: &Keyspaces) -> Vec<String> {
        let lacking = keyspaces.difference(&self.keyspaces).filter(|_| !self.manifests.is_empty());
        let mut names = Vec::from_iter(lacking.map(|(name, _)| name.clone()));
        names.dedup();
        names
    }
}

impl PrunePolicy {
    fn removes_chains(&self) -> bool {
        self.keep.is_some() || self.older_than.is_some()
    }

    /// Decides whether to remove a chain that has `newer` intact successors, and gives the reason.
    fn decide(&self, chain: &Chain, listing: &Listing, newer: usize) -> (bool, &'static str) {
        let is_idle = listing.values().all(|entry| has_age(entry.modified, self.grace));
        let is_old = self.older_than.is_none_or(|age| has_age(time::to_system(chain.end), age));
        match chain.state {
            ChainState::Damaged(Error::NewerFormat { .. }) => (false, "newer format"),
            _ if has_reader(listing) => (false, BEING_READ),
            ChainState::Pruning => (true, "interrupted prune"),
            _ if self.is_in_use(chain, listing) => (false, IN_PROGRESS),
            ChainState::Incomplete if is_idle => (true, "interrupted backup"),
            ChainState::Incomplete => (false, IN_PROGRESS),
            _ if newer == 0 => (false, "no newer intact chain of its cluster and keyspaces"),
            _ if !self.removes_chains() => (false, "no --keep or --older-than"),
            _ if self.keep.is_some_and(|keep| newer < keep) => (false, "within --keep"),
            _ if !is_old => (false, "within --older-than"),
            _ => (true, "superseded"),
        }
    }

    /// Whether the chain has a writer, or has grown since it was read.
    fn is_in_use(&self, chain: &Chain, listing: &Listing) -> bool {
        sequences(listing).any(|sequence| sequence > chain.length)
            || listing.iter().any(|(name, entry)| {
                matches!(name, Name::Writer(_)) && !has_age(entry.modified, self.grace)
            })
    }

    /// Whether the object is listed, and it and its writer's marker are past the grace period.
    fn is_abandoned(&self, name: Name, listing: &Listing) -> bool {
        let is_old = |name| listing.get(&name).map(|entry| has_age(entry.modified, self.grace));
        match name {
            Name::Data { writer, .. } if is_old(Name::Writer(writer)) == Some(false) => false,
            _ => is_old(name) == Some(true),
        }
    }
}

/// A backup omits a keyspace that is being restored, and that restore needs the older chain.
fn supersedes(newer: &Manifest, older: &Chain, policy: &PrunePolicy) -> bool {
    let lacks = |name: &String| {
        !policy.forget.contains(name)
            && newer.omitted.iter().any(|it| it.name == *name)
            && newer.keyspaces.iter().all(|it| it.definition.name != *name)
    };
    !older.last.iter().flat_map(|last| &last.keyspaces).any(|it| lacks(&it.definition.name))
}

fn has_reader(listing: &Listing) -> bool {
    listing
        .iter()
        .any(|(name, it)| matches!(name, Name::Reader(_)) && !has_age(it.modified, READER_TTL))
}

fn has_age(time: SystemTime, age: Duration) -> bool {
    time.elapsed().unwrap_or_default() >= age
}

impl Archive {
    /// Applies the policy, and reports on every chain, oldest first. A chain is removed only after
    /// every object of a newer one has been verified, for each of its keyspaces.
    ///
    /// # Errors
    /// The policy keeps no chain, or the store fails. A later prune completes the work.
    pub async fn prune(&self, policy: &PrunePolicy) -> Result<Vec<Pruned>> {
        if policy.keep == Some(0) {
            return Err(Error::Invalid("--keep must be at least 1".into()));
        }
        let group = |chain: &Chain| {
            (chain.source_tag().to_owned(), chain.last.as_ref().map(|last| last.selection.clone()))
        };
        let mut chains = self.list().await?;
        let (mut intact, mut reports) = (HashMap::new(), Vec::new());
        while let Some(mut chain) = chains.pop() {
            let successors: &mut Successors = intact.entry(group(&chain)).or_default();
            let newer =
                successors.manifests.iter().filter(|it| supersedes(it, &chain, policy)).count();
            let keyspaces = match policy.removes_chains() && chain.is_committed() {
                true => self.inventory(&chain).await?.keyspaces,
                false => Keyspaces::new(),
            };
            let last_copy_of = successors.lack(&keyspaces);
            let mut deleted = self.store.list(&chain.name).await?;
            let (mut removed, mut reason) = policy.decide(&chain, &deleted, newer);
            if removed && last_copy_of.iter().any(|name| !policy.forget.contains(name)) {
                (removed, reason) = (false, "not released by --forget");
            }
            if removed
                && !policy.dry_run
                && let Some(obstacle) = self.remove(&chain, policy).await?
            {
                (removed, reason) = (false, obstacle);
            }
            if !removed {
                let read_data = (newer == 0 || !last_copy_of.is_empty())
                    && policy.removes_chains()
                    && chains.iter().any(|older| group(older) == group(&chain));
                deleted = self.clean(&mut chain, &deleted, policy, read_data).await?;
                if chain.state == ChainState::Complete {
                    successors.manifests.extend(chain.last.clone());
                    successors.keyspaces.extend(keyspaces);
                }
            }
            let bytes = deleted.values().fold(0, |sum, entry| entry.size.saturating_add(sum));
            reports.push(Pruned {
                chain,
                removed,
                reason,
                last_copy_of,
                objects: deleted.len() as u64,
                bytes,
            });
        }
        reports.reverse();
        Ok(reports)
    }

    /// Removes a chain, or returns the reason if a writer or reader has arrived meanwhile.
    async fn remove(&self, chain: &Chain, policy: &PrunePolicy) -> Result<Option<&'static str>> {
        // Each side writes its marker before looking for the other's, so at least one yields.
        self.mark(&chain.name, Name::Pruned).await?;
        let mut listing = self.store.list(&chain.name).await?;
        let obstacle = match chain.state {
            ChainState::Pruning => None,
            _ if has_reader(&listing) => Some(BEING_READ),
            _ => policy.is_in_use(chain, &listing).then_some(IN_PROGRESS),
        };
        if obstacle.is_none() {
            // An incomplete chain with an entry has lost its backups, which must stay known.
            if chain.state != ChainState::Incomplete {
                self.forget(chain).await?;
            }
            listing.remove(&Name::Pruned);
            self.store.delete(&chain.name, listing.into_keys().collect()).await?;
        }
        self.store.delete(&chain.name, vec![Name::Pruned]).await?;
        Ok(obstacle)
    }

    /// Checks a kept chain and, if it is intact, deletes and returns its abandoned objects.
    async fn clean(
        &self,
        chain: &mut Chain,
        listing: &Listing,
        policy: &PrunePolicy,
        read_data: bool,
    ) -> Result<Listing> {
        if chain.state != ChainState::Complete {
            return Ok(Listing::new());
        }
        // The markers go before the manifests are read, so that a stalled writer cannot commit
        // objects that are about to be deleted.
        let mut deleted = listing.clone();
        deleted.retain(|name, entry| match name {
            Name::Writer(_) => policy.is_abandoned(*name, listing),
            Name::Reader(_) => has_age(entry.modified, READER_TTL),
            _ => false,
        });
        self.delete(chain, &deleted, policy).await?;
        let mut found = self.inventory(chain).await?;
        if read_data && found.findings.is_empty() {
            found.findings = self.check_data(found.present, drop).await?;
        }
        if let Some(damage) = found.findings.into_iter().next() {
            chain.state = ChainState::Damaged(damage);
            return Ok(deleted);
        }
        found.leftovers.retain(|name, _| policy.is_abandoned(*name, listing));
        self.delete(chain, &found.leftovers, policy).await?;
        deleted.extend(found.leftovers);
        Ok(deleted)
    }

    async fn delete(&self, chain: &Chain, objects: &Listing, policy: &PrunePolicy) -> Result<()> {
        if policy.dry_run || objects.is_empty() {
            return Ok(());
        }
        self.store.delete(&chain.name, objects.keys().copied().collect()).await
    }
}
