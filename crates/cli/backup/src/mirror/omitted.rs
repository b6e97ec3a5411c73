//! The source's keyspaces that a mirror leaves out. The standby stores their list, so that it can
//! name them after the source is lost.

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use quorate_client::api::{
    KeyspaceMode, MapKeyspace, MirrorOmission, MirrorOmissions, RecordMirrorRequest,
};
use quorate_client::escape::controls;
use quorate_client::limits::{MIRROR_OMISSIONS_MAX, OMISSION_REASON_BYTES_MAX};
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::mirror::config::{EventKind, Mirror};
use crate::mirror::plan::Pair;
use crate::mirror::session::Session;
use crate::mirror::site::Target;

/// How often an omitted keyspace is examined again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Omitted {
    /// By id: why, and when and in which mode epoch that was last checked.
    problems: BTreeMap<u32, (String, Instant, u64)>,
    /// The list that was last compared with the standby's, and when.
    stored: Option<(Vec<MirrorOmission>, Instant)>,
}

impl Omitted {
    /// Records a keyspace's problem, and reports it if it is new.
    pub fn add(&mut self, mirror: &Mirror<'_>, pair: &Pair, replace_hint: &str) {
        let Some(problem) = pair.problem() else { return };
        let entry = (problem.clone(), Instant::now(), pair.source.mode_epoch);
        if self.problems.insert(pair.source.id, entry).is_none_or(|(known, ..)| known != problem) {
            let hint = if pair.is_occupied() { replace_hint } else { "" };
            let message = format!("not mirrored: {problem}{hint}");
            mirror.emit(EventKind::Omitted, Some(&pair.source.name), &message);
        }
    }

    pub fn is_due(&self, source: &MapKeyspace) -> bool {
        self.problems.get(&source.id).is_none_or(|(_, checked, epoch)| {
            *epoch != source.mode_epoch || checked.elapsed() >= RECHECK_INTERVAL
        })
    }

    /// Updates the list in the first of the mirror's standby keyspaces, and clears the others'.
    pub async fn store(&mut self, mirror: &Mirror<'_>, session: &Session<'_>) -> Result<()> {
        let list = self.list(mirror, session);
        if self.stored.as_ref().is_some_and(|(stored, at)| {
            *stored == list && (list.is_empty() || at.elapsed() < RECHECK_INTERVAL)
        }) {
            return Ok(());
        }
        let mut standbys = session.check_ownership().await?.targets;
        standbys.retain(|it| {
            it.keyspace.mode() == KeyspaceMode::Standby
                && it.checkpoint.source_history == session.sites.source.history
        });
        let (own, others): (Vec<_>, Vec<_>) =
            standbys.into_iter().partition(|Target { keyspace, checkpoint }| {
                let source = &checkpoint.source_keyspace;
                mirror.selects(source) && mirror.standby_name(source) == keyspace.name
            });
        let mut omitted = list.clone();
        omitted.retain(|it| {
            others.iter().all(|other| other.checkpoint.source_keyspace != it.keyspace)
        });
        shorten(&mut omitted);
        let changed = own.iter().filter_map(|Target { keyspace, .. }| {
            let omitted = mem::take(&mut omitted);
            (omitted != keyspace.mirror_omissions)
                .then(|| MirrorOmissions { keyspace: Some(keyspace.version()), omitted })
        });
        let request = RecordMirrorRequest { omissions: changed.collect(), ..Default::default() };
        if !request.omissions.is_empty() {
            let cluster = &session.sites.standby.cluster;
            let stored = cluster.retry(|| cluster.client().record_mirror(request.clone())).await;
            stored.map_err(Error::of_standby)?;
        }
        self.stored = Some((list, Instant::now()));
        Ok(())
    }

    /// Lists the keyspaces without a link. A standby in the source has its original elsewhere.
    fn list(&self, mirror: &Mirror<'_>, session: &Session<'_>) -> Vec<MirrorOmission> {
        let unlinked = session.listed.iter().flat_map(|it| &it.keyspace).filter(|it| {
            it.mode() != KeyspaceMode::Standby
                && session.links.iter().all(|link| link.source.id != it.id)
        });
        let mut list = Vec::from_iter(unlinked.filter_map(|it| {
            let reason = match mirror.selects(&it.name) {
                true => controls(self.problems.get(&it.id)?.0.clone()),
                false => "it was not selected".to_owned(),
            };
            Some(MirrorOmission { keyspace: it.name.clone(), reason })
        }));
        list.sort_by_key(|it| !mirror.selects(&it.keyspace));
        list
    }
}

/// Fits a list into the standby's limits.
fn shorten(list: &mut Vec<MirrorOmission>) {
    if let more @ 1.. = list.len().saturating_sub(MIRROR_OMISSIONS_MAX) {
        list.truncate(MIRROR_OMISSIONS_MAX);
        list[MIRROR_OMISSIONS_MAX - 1].reason.insert_str(0, &format!("nor are {more} more; "));
    }
    for MirrorOmission { reason, .. } in list {
        while reason.len() > OMISSION_REASON_BYTES_MAX {
            reason.pop();
        }
    }
}
