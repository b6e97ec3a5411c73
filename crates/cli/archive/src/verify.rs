//! Finds damage and leftovers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use quorate_proto::v1::{AuthExport, CrdtRow};

use crate::archive::Archive;
use crate::chain::{Chain, ChainState};
use crate::data::ObjectRef;
use crate::error::{Error, Result, record};
use crate::manifest::Manifest;
use crate::name::Name;
use crate::plan::selects;
use crate::store::{Listing, sequences};
use crate::{Kind, Row, time};

/// The result of verifying a location.
#[derive(Clone, Debug)]
pub struct Verification {
    /// One report for each chain, oldest first, and then for each deleted one.
    pub chains: Vec<ChainReport>,
}

impl Verification {
    /// Whether there is a complete backup and no damage.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.chains.iter().all(|report| report.findings.is_empty())
            && self.chains.iter().any(|report| report.chain.state == ChainState::Complete)
    }

    /// Returns the keyspaces whose newest intact backup is older than `age`, with its time. Only
    /// the cluster of the newest backup counts.
    #[must_use]
    pub fn older_than(&self, age: Duration) -> BTreeMap<&str, u64> {
        let chains = self.chains.iter().map(|report| &report.chain);
        let intact = chains.filter(|it| it.state == ChainState::Complete).flat_map(|it| &it.last);
        let source = intact.clone().next_back().map(|last| &last.source);
        let mut times = BTreeMap::new();
        for last in intact.filter(|last| Some(&last.source) == source) {
            // A keyspace that a later backup would have included has been dropped.
            times.retain(|name: &&String, _| !selects(&last.selection, name));
            times.extend(last.keyspaces.iter().map(|it| (&it.definition.name, last.time)));
        }
        times.retain(|_, cut| time::to_system(*cut).elapsed().is_ok_and(|it| it > age));
        times.into_iter().map(|(name, cut)| (name.as_str(), cut)).collect()
    }
}

/// The result of verifying a chain.
#[derive(Clone, Debug)]
pub struct ChainReport {
    /// The chain, which is damaged if there are findings.
    pub chain: Chain,
    /// The number of data objects in its readable manifests.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// All damage that was found.
    pub findings: Vec<Error>,
    /// The objects of a running or interrupted backup or prune.
    pub leftovers: Vec<String>,
}

/// Keyspaces by name and id, so that a recreated one differs from its predecessor.
pub(crate) type Keyspaces = BTreeSet<(String, u32)>;

/// What the manifests and the listing of a chain show, without reading its data.
#[derive(Default)]
pub(crate) struct Inventory {
    /// The data objects that are present with the right size.
    pub present: Vec<ObjectRef>,
    pub findings: Vec<Error>,
    pub leftovers: Listing,
    /// The keyspaces of all readable manifests.
    pub keyspaces: Keyspaces,
    objects: u64,
    bytes: u64,
}

impl Archive {
    /// Reads and checks every object of one chain or of all. `progress` receives the bytes checked
    /// so far and their total. Without an identity, encrypted objects are checked only by hash.
    ///
    /// # Errors
    /// The location or the chain does not exist, no identity fits a chain, or the store fails.
    /// Damage is not an error.
    pub async fn verify(
        &self,
        chain: Option<&str>,
        progress: &(dyn Fn(u64, u64) + Sync),
    ) -> Result<Verification> {
        let chains = self.choose(&self.list().await?, chain)?;
        let deleted = if chain.is_none() { self.deleted(&chains).await? } else { Vec::new() };
        let total = chains
            .iter()
            .filter_map(|chain| chain.last.as_ref())
            .fold(0, |total, last| last.chain_bytes.saturating_add(total));
        let (mut done, mut reports) = (0, Vec::new());
        for mut chain in chains {
            let Inventory { present, mut findings, leftovers, objects, bytes, .. } =
                self.inventory(&chain).await?;
            let advance = |size| {
                done += size;
                progress(done, total.max(done));
            };
            findings.extend(self.check_data(present, advance).await?);
            if let Some(first) = findings.first() {
                // A concurrent prune is not damage.
                if self.chain(&chain.name).await?.is_none_or(|it| it.state == ChainState::Pruning) {
                    continue;
                }
                chain.state = ChainState::Damaged(first.clone());
            }
            let leftovers = leftovers.keys().map(|name| name.path(&chain.name)).collect();
            reports.push(ChainReport { chain, objects, bytes, findings, leftovers });
        }
        for chain in deleted {
            let ChainState::Damaged(loss) = &chain.state else { continue };
            let (findings, leftovers) = (vec![loss.clone()], Vec::new());
            reports.retain(|it| it.chain.name != chain.name);
            reports.push(ChainReport { chain, objects: 0, bytes: 0, findings, leftovers });
        }
        Ok(Verification { chains: reports })
    }

    pub(crate) async fn inventory(&self, chain: &Chain) -> Result<Inventory> {
        let mut listing = self.store.list(&chain.name).await?;
        if chain.state == ChainState::Pruning {
            return Ok(Inventory { leftovers: listing, ..Inventory::default() });
        }
        let length = sequences(&listing).next_back().unwrap_or(0).max(chain.length);
        if length > chain.length {
            // The listing may lack the objects of a manifest that was committed while it ran.
            listing = self.store.list(&chain.name).await?;
        }
        let listed: Vec<u64> = sequences(&listing).filter(|sequence| *sequence <= length).collect();
        let findings = gaps(&chain.name, &listed, length);
        let mut found = Inventory { findings, ..Inventory::default() };
        let mut readable = BTreeSet::new();
        let mut previous: Option<Manifest> = None;
        let mut manifests = self.read_manifests(&chain.name, listed.into_iter());
        while let Some(manifest) = manifests.next().await {
            let Some(manifest) = record(manifest, &mut found.findings)? else { continue };
            if manifest.sequence == previous.as_ref().map_or(1, |it| it.sequence + 1) {
                record(manifest.check_follows(previous.as_ref()), &mut found.findings)?;
            }
            if !self.codec.identities.is_empty() {
                record(manifest.unseal(&self.codec), &mut found.findings)?;
            }
            for object in manifest.objects.iter().map(|object| manifest.locate(object)) {
                found.objects += 1;
                found.bytes += object.size;
                let checked = record(object.check_listed(&listing), &mut found.findings)?;
                listing.remove(&object.name);
                found.present.extend(checked.map(|()| object));
            }
            let definitions = manifest.keyspaces.iter().map(|it| &it.definition);
            found.keyspaces.extend(definitions.map(|it| (it.name.clone(), it.id)));
            readable.insert(manifest.sequence);
            previous = Some(manifest);
        }
        if let ChainState::Damaged(damage) = &chain.state
            && !found.findings.contains(damage)
        {
            found.findings.insert(0, damage.clone());
        }
        listing.retain(|name, _| match name {
            // The data of a lost manifest is not a leftover.
            Name::Data { sequence, .. } => *sequence > length || readable.contains(sequence),
            Name::Writer(_) | Name::Partial(_) => true,
            Name::Head | Name::Manifest(_) | Name::Reader(_) | Name::Pruned | Name::Entry(_) => {
                false
            }
        });
        Ok(Inventory { leftovers: listing, ..found })
    }

    /// Reads the objects as a restore would, and returns the damage.
    pub(crate) async fn check_data(
        &self,
        objects: Vec<ObjectRef>,
        mut advance: impl FnMut(u64),
    ) -> Result<Vec<Error>> {
        let mut findings = Vec::new();
        let (codec, mut downloads) = (&*self.codec, self.download(objects));
        while let Some((object, bytes)) = downloads.next().await {
            let decoded = bytes.and_then(|bytes| match object.name {
                _ if object.encrypted && codec.identities.is_empty() => Ok(()),
                Name::Data { kind: Kind::Users, .. } => {
                    object.decode::<AuthExport>(codec, bytes).map(drop)
                }
                Name::Data { kind: Kind::Crdt, .. } => {
                    object.decode::<CrdtRow>(codec, bytes).map(drop)
                }
                _ => object.decode::<Row>(codec, bytes).map(drop),
            });
            record(decoded, &mut findings)?;
            advance(object.size);
        }
        Ok(findings)
    }
}

/// Returns one finding for each run of missing manifests.
fn gaps(chain: &str, listed: &[u64], length: u64) -> Vec<Error> {
    let (mut findings, mut expected) = (Vec::new(), 1);
    for sequence in listed.iter().copied().chain([length + 1]) {
        let path = || Name::Manifest(expected).path(chain);
        match sequence - expected {
            0 => {}
            1 => findings.push(Error::missing(&path())),
            _ => {
                let problem = format!("to {} are missing", Name::Manifest(sequence - 1));
                findings.push(Error::damaged(&path(), problem));
            }
        }
        expected = sequence + 1;
    }
    findings
}
