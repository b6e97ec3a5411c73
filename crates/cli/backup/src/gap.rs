//! Confines a loss of changes to its keyspace, and names the times that cannot be restored.

use quorate_archive::{Keyspace, Manifest, Omission, Selection, Source, format_time};
use quorate_client::api::BackupGap;

use crate::coverage::is_crdt;
use crate::hold::Hold;

/// The start of the name under which a manifest lists a gap among its omissions.
const OMISSION_PREFIX: &str = "times of keyspace ";

/// Why a keyspace can lack changes.
pub(crate) const CAUSES: &str = "the hold has ended (--hold), they exceeded its --retention-bytes \
                                 or the disk, or it was restored or recovered";

/// Returns the gaps within the chain that ends with `last`: the latest of each keyspace.
pub fn gaps_within(last: &Manifest) -> impl Iterator<Item = &Omission> {
    // Those of the first manifest precede the chain.
    last.omitted.iter().filter(|it| last.sequence > 1 && it.name.starts_with(OMISSION_PREFIX))
}

/// Returns whether the chain of `last` can go on for some keyspace other than the `lost` ones.
pub(crate) fn has_survivor(last: &Manifest, lost: &[String]) -> bool {
    let mut keyspaces = last.keyspaces.iter().map(|it| &it.definition);
    keyspaces.any(|it| !is_crdt(it) && !lost.contains(&it.name))
}

/// What precedes a new chain.
#[derive(Default)]
pub(crate) enum Predecessor {
    /// The user has asked for a full backup, and so expects no earlier times from it.
    #[default]
    Ignored,
    /// An increment was wanted. This is the last manifest of the same cluster and selection.
    Ended(Option<Box<Manifest>>),
    /// A chain that continues until the new one is complete.
    Overlapping,
}

impl Predecessor {
    /// Chooses among the last manifests of a location's chains, which are sorted by time.
    pub fn among(heads: &[Manifest], source: &Source, selection: &Selection) -> Self {
        let fits =
            |it: &&Manifest| it.source.cluster == source.cluster && it.selection == *selection;
        Self::Ended(heads.iter().rfind(fits).cloned().map(Box::new))
    }
}

/// The times before a backup to which its keyspaces cannot be restored.
#[derive(Default)]
pub(crate) struct Gaps(Vec<(String, BackupGap)>);

impl Gaps {
    /// Finds the `keyspaces` of a backup at `until` that were backed up before, and start anew.
    pub fn find(
        previous: Option<&Manifest>,
        hold: &Hold<'_>,
        keyspaces: &[Keyspace],
        until: u64,
    ) -> Gaps {
        let copied = keyspaces.iter().filter(|it| it.base).map(|it| &it.definition);
        let gaps = copied.filter(|it| !is_crdt(it)).filter_map(|keyspace| {
            let has_it =
                |it: &&Manifest| it.keyspaces.iter().any(|it| it.definition.id == keyspace.id);
            // The hold remembers a deleted chain, and a keyspace that some backups have left out.
            let after = previous.filter(has_it).map(|it| it.time).or(hold.last_backup(keyspace))?;
            (after < until).then(|| (keyspace.name.clone(), BackupGap { after, until }))
        });
        Gaps(gaps.collect())
    }

    /// Formats the start of the earliest gap.
    pub fn start(&self) -> Option<String> {
        self.0.iter().map(|(_, gap)| gap.after).min().map(format_time)
    }

    /// Describes the gaps for a manifest. It repeats those of the `last` one, so that listing a
    /// chain need not read them all.
    pub fn omissions(&self, last: Option<&Manifest>) -> Vec<Omission> {
        let mut all = Vec::from_iter(last.into_iter().flat_map(gaps_within).cloned());
        for (keyspace, gap) in &self.0 {
            let name = format!("{OMISSION_PREFIX}{keyspace}");
            let earlier = all.extract_if(.., |it| it.name == name).next();
            let earlier = earlier.map_or("", |_| ", nor can earlier gaps");
            let [after, until] = [gap.after, gap.until].map(format_time);
            let reason = format!("the gap from {after} to {until} cannot be restored{earlier}");
            all.push(Omission { name, reason });
        }
        all
    }

    /// Tells the cluster, for its status and alerts.
    pub async fn report(&self, hold: &Hold<'_>) {
        for same in self.0.chunk_by(|a, b| a.1 == b.1) {
            hold.report_gap(same.iter().map(|it| it.0.clone()).collect(), same[0].1).await;
        }
    }
}
