//! Exchanges the roles of source and standby without losing a write.
//!
//! 1. Catch up, make the source read-only, and copy its last changes, settings and leases.
//! 2. Store the source's mode epoch in the checkpoint, as `final_epoch`.
//! 3. Make the source a standby if it still has that epoch. This commits the switchover: the
//!    source's `standby_epoch` now proves that the checkpoint has all of its writes.
//! 4. Give the old source the reverse checkpoint. Copy the leases again, now that it renews none,
//!    and promote the standby.
//! 5. Raise the old source's revisions, which can take long. If this is interrupted, its next
//!    mirror or promotion does it.
//!
//! The source gets the standby hold before step 1 makes it read-only. One that the operator made
//! read-only gets it only after step 4, which tells a repeated or aborted switchover its mode.

use std::slice;
use std::time::{Duration, Instant};

use quorate_client::api::{KeyspaceMode, MapKeyspace, MirrorCheckpoint};
use quorate_client::keyspace::STANDBY_HOLD;

use crate::error::{Error, Result};
use crate::mirror::config::{EventKind, Mirror};
use crate::mirror::error::is_fenced;
use crate::mirror::leases;
use crate::mirror::plan::{Pair, Sites, Verdict, check_named};
use crate::mirror::promote::{Promotion, activate};
use crate::mirror::session::{Session, Step};
use crate::mirror::site::{Site, Target, demote, enter, names};
use crate::mirror::users::Users;
use crate::transfer::{max_revision_of, mirror_min_revision};

/// A mirror that is starting at the same moment can fence an attempt.
const ATTEMPTS: u32 = 3;

/// The source becomes read-only after a step this short, or after `STEPS_MAX` that caught up.
const SHORT_STEP: Duration = Duration::from_millis(500);
const STEPS_MAX: u32 = 5;

/// A switchover, which remembers how far it got.
pub struct Switchover<'a> {
    mirror: &'a Mirror<'a>,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Checking,
    CatchingUp,
    ReadOnly,
    Committed,
    Promoted,
}

impl<'a> Switchover<'a> {
    /// Prepares to make the standby of `mirror` active.
    pub fn new(mirror: &'a Mirror<'a>) -> Self {
        Switchover { mirror, stage: Stage::Checking }
    }

    /// Describes the state of both sides after a failure or cancellation, and what to do.
    pub fn advice(&self) -> &'static str {
        match self.stage {
            Stage::Checking => "This command changed the mode of neither side",
            Stage::CatchingUp => {
                "The source is unchanged, and the standby is still a standby. Repeat the command, \
                 or start `kvctl mirror run` again"
            }
            Stage::ReadOnly => {
                "The source may be read-only, and the standby is still a standby. Repeat the \
                 command to go on, or add --abort to make the source writable"
            }
            Stage::Committed => {
                "The source is now a standby, and the other side may not accept writes yet. Both \
                 have every write up to the switchover. Repeat the command; if one side is lost, \
                 run `kvctl mirror promote` on the other. The source may need \
                 --accept-inconsistent, which loses nothing here"
            }
            Stage::Promoted => {
                "The standby is now active, and the source is a standby. Repeat the command to \
                 finish cleaning up the source"
            }
        }
    }

    /// Performs the switchover, or the rest of an interrupted one.
    ///
    /// # Errors
    /// See [`Self::advice`]. At most one side is active after any error.
    pub async fn run(&mut self) -> Result<Vec<Promotion>> {
        let sites = Sites::open(self.mirror).await?;
        for _ in 1..ATTEMPTS {
            match Box::pin(self.attempt(&sites)).await {
                Err(Error::Fenced) => {}
                result => return result,
            }
        }
        Box::pin(self.attempt(&sites)).await
    }

    async fn attempt(&mut self, sites: &Sites) -> Result<Vec<Promotion>> {
        // Committed keyspaces accept no writes, so they must not wait for others.
        let earlier = self.finish(sites).await?;
        let pairs = self.remaining(sites, &earlier).await?;
        if pairs.is_empty() {
            if self.mirror.users {
                let message = "the switchover had already committed, so users and roles were \
                               copied only if that run had --users";
                self.mirror.emit(EventKind::Omitted, None, message);
            }
            return Ok(earlier);
        }
        let count = pairs.len();
        self.hand_over(sites, pairs).await?;
        let promotions = self.finish(sites).await?;
        if promotions.len() < earlier.len() + count {
            return Err(Error::Refused("someone else has changed a keyspace's mode".into()));
        }
        Ok(promotions)
    }

    /// Returns the keyspaces that have yet to be switched over. Fails unless all of them can be.
    async fn remaining(&mut self, sites: &Sites, done: &[Promotion]) -> Result<Vec<Pair>> {
        let mirror = self.mirror;
        let survey = sites.standby.survey().await.map_err(Error::of_standby)?;
        let mut pairs = Vec::new();
        for pair in sites.pairs(mirror, &survey).await? {
            let name = &pair.source.name;
            match pair.problem() {
                _ if done.iter().any(|it| it.keyspace == mirror.standby_name(name)) => {}
                None => pairs.push(pair),
                Some(problem) if pair.is_excluded() && mirror.keyspaces.is_empty() => {
                    let message = format!("not switched over: {problem}");
                    mirror.emit(EventKind::Omitted, Some(name), &message);
                }
                Some(problem) => {
                    if !done.is_empty() {
                        self.stage = Stage::Checking;
                    }
                    return Err(Error::Refused(format!("cannot switch {name} over: {problem}")));
                }
            }
        }
        if done.is_empty() && pairs.iter().all(|pair| pair.verdict != Verdict::Resume) {
            return Err(Error::Refused(
                "--endpoints has no standby of an active keyspace of --from; check the direction, \
                 or start `kvctl mirror run` first"
                    .into(),
            ));
        }
        Ok(pairs)
    }

    /// Performs steps 1 to 3.
    async fn hand_over(&mut self, sites: &Sites, pairs: Vec<Pair>) -> Result<()> {
        let Sites { source, standby } = sites;
        let mut keyspaces = Vec::from_iter(pairs.iter().map(|pair| pair.source.clone()));
        let (mut writable, mut is_resumed) = (Vec::new(), false);
        for keyspace in &keyspaces {
            let has_hold = keyspace.holds.iter().any(|hold| hold.name == STANDBY_HOLD);
            if keyspace.mode() == KeyspaceMode::ReadOnly {
                if !has_hold {
                    self.note(keyspace, "it is read-only, and stays so");
                    continue;
                }
                self.note(
                    keyspace,
                    "an interrupted switchover left it read-only; it becomes active",
                );
                is_resumed = true;
            }
            writable.push(keyspace.name.clone());
        }
        self.stage = if is_resumed { Stage::ReadOnly } else { Stage::Checking };
        Box::pin(Users::check(self.mirror)).await?;
        // Tests the rights, and that every shard responds, before the mirror is fenced.
        let active = keyspaces.iter_mut().filter(|it| it.mode() == KeyspaceMode::Active);
        source.set_mode(active, enter(KeyspaceMode::Active)).await.map_err(Error::of_source)?;

        self.stage = if is_resumed { Stage::ReadOnly } else { Stage::CatchingUp };
        for pair in pairs.iter().filter(|pair| pair.target.is_some()) {
            self.copy_settings(standby, &pair.source).await?;
        }
        let mut session = Session::new(self.mirror, sites.clone(), true);
        session.attach(pairs).await?;
        for link in session.links.iter_mut().filter(|link| link.with_attributes) {
            // They remain from its time as the source, or from an aborted switchover.
            link.importer.clear_leases(false).await.map_err(Error::of_standby)?;
        }
        catch_up(&mut session).await?;
        Box::pin(Users::default().copy(self.mirror, &session)).await?;

        // The reverse mirror needs the history of both sides from the last checkpoint on.
        self.stage = Stage::ReadOnly;
        let targets = names(session.links.iter().map(|link| &link.target.keyspace));
        standby.hold(&self.reverse_hold(source), targets, 0).await.map_err(Error::of_standby)?;
        source.hold(STANDBY_HOLD, writable, 0).await.map_err(Error::of_source)?;
        let read_only = enter(KeyspaceMode::ReadOnly);
        source.set_mode(&mut keyspaces, read_only).await.map_err(Error::of_source)?;
        while session.step().await? == Step::Behind {}

        for now in session.listed.iter().flat_map(|status| &status.keyspace) {
            if keyspaces.iter().any(|it| it.id == now.id && it.settings != now.settings) {
                self.copy_settings(standby, now).await?;
            }
        }
        for link in &mut session.links {
            if link.with_attributes {
                leases::copy(source, &link.source, &mut link.importer).await?;
                link.target.checkpoint.has_leases = true;
            }
            let stopped = keyspaces.iter().find(|keyspace| keyspace.id == link.source.id);
            link.target.checkpoint.final_epoch = stopped.map_or(0, |it| it.mode_epoch);
        }
        let targets = session.links.iter_mut().map(|link| &mut link.target);
        standby.record(targets).await.map_err(Error::of_standby)?;
        source.set_mode(&mut keyspaces, demote()).await.map_err(Error::of_source)?;
        self.stage = Stage::Committed;
        Ok(())
    }

    /// Performs steps 4 and 5 for the keyspaces whose switchover is committed.
    async fn finish(&mut self, sites: &Sites) -> Result<Vec<Promotion>> {
        let (Sites { source, standby }, mirror) = (sites, self.mirror);
        let sources = source.survey().await.map_err(Error::of_source)?;
        let standbys = standby.survey().await.map_err(Error::of_standby)?;
        let selected = sources.targets.into_iter().filter(|old| mirror.selects(&old.keyspace.name));
        let (mut old, mut new): (Vec<_>, Vec<_>) = selected
            .filter_map(|old| {
                let new = standbys.find(mirror.standby_name(&old.keyspace.name))?;
                is_committed(source, &old, new).then(|| (old, new.clone()))
            })
            .unzip();
        if old.is_empty() {
            return Ok(Vec::new());
        }
        self.stage = Stage::Committed;

        let passive = new.iter().filter(|new| new.is_passive()).map(|new| &new.keyspace);
        let cut = standby.reader(passive).cut(false).await.map_err(Error::of_standby)?;
        let unclaimed =
            old.iter_mut().zip(&new).filter(|(old, new)| !old.has_source() && new.has_copy());
        let reversed = unclaimed.map(|(old, new)| {
            old.checkpoint = MirrorCheckpoint {
                source_history: standby.history.clone(),
                source_mark: standby.cluster.history_mark(),
                source_keyspace: new.keyspace.name.clone(),
                source_keyspace_id: new.keyspace.id,
                source_time: new.checkpoint.standby_time,
                standby_time: new.checkpoint.source_time,
                source: mirror.standby_endpoints.clone(),
                source_revision: max_revision_of(&cut, &new.keyspace)
                    .max(new.keyspace.min_revision),
                switchover_time: sources.now,
                has_leased_keys: true,
                has_leases: true,
                has_attributes: new.checkpoint.has_attributes,
                ..MirrorCheckpoint::default()
            };
            old
        });
        source.record(reversed).await.map_err(Error::of_source)?;
        for (old, new) in old.iter().zip(&mut new) {
            self.copy_final_leases(sites, &old.keyspace, new).await?;
        }
        let mut promotions = Vec::new();
        for (has_hold, mode) in [(true, KeyspaceMode::Active), (false, KeyspaceMode::ReadOnly)] {
            let pairs = old.iter().zip(&new).filter(|(old, _)| old.has_standby_hold() == has_hold);
            let targets = pairs.map(|(_, new)| new.clone()).collect();
            promotions.extend(activate(standby, targets, mode, false, mirror_min_revision).await?);
        }

        self.stage = Stage::Promoted;
        for Target { keyspace, checkpoint } in old.iter().filter(|old| !old.has_standby_hold()) {
            let hold = source.hold(STANDBY_HOLD, names([keyspace]), checkpoint.standby_time);
            hold.await.map_err(Error::of_source)?;
        }
        let held = names(old.iter().map(|old| &old.keyspace));
        let hold = standby.hold_name(mirror.new_name());
        source.release(&hold, held).await.map_err(Error::of_source)?;
        old.retain(|old| old.checkpoint.switchover_time != 0);
        for old in old.iter().filter(|old| !old.checkpoint.has_attributes) {
            self.report_left_behind(source, &old.keyspace).await?;
        }
        match clean_up(source, &mut old).await {
            // If it was fenced, the reverse mirror has taken over that work.
            Err(error) if !is_fenced(&error) => Err(Error::of_source(error)),
            _ => Ok(promotions),
        }
    }

    async fn copy_settings(&self, standby: &Site, source: &MapKeyspace) -> Result<()> {
        let notes =
            standby.cluster.copy_settings(self.mirror.standby_name(&source.name), source).await;
        notes.map_err(Error::of_standby)?.iter().for_each(|note| self.note(source, note));
        Ok(())
    }

    /// Gives the leases deadlines that are not before any that the old source has promised.
    async fn copy_final_leases(
        &self,
        sites: &Sites,
        old: &MapKeyspace,
        new: &mut Target,
    ) -> Result<()> {
        let Sites { source, standby } = sites;
        let is_due = new.keyspace.mode() == KeyspaceMode::Standby && new.checkpoint.has_attributes;
        if !is_due || !leases::exist(source, old).await? {
            return Ok(());
        }
        let taken = standby.take_over(slice::from_mut(new), enter(KeyspaceMode::Standby)).await;
        taken.map_err(Error::of_standby)?;
        for user in leases::copy(source, old, &mut standby.importer(new)).await? {
            let message =
                format!("the standby has no user {user}, whose leases only an admin can renew");
            self.note(old, &message);
        }
        new.checkpoint.has_leases = true;
        standby.record([new]).await.map_err(Error::of_standby)
    }

    /// Names what a switchover without attributes has not carried over.
    async fn report_left_behind(&self, source: &Site, old: &MapKeyspace) -> Result<()> {
        let message = "leases, create revisions and etcd versions were not carried over, which \
                       needs cluster version 6 on both sides and a keyspace that can have leases";
        self.note(old, message);
        let keys = leases::leased_keys(source, old).await.map_err(Error::of_source)?;
        if let Some(key) = keys.first() {
            let message = format!(
                "keys with a lease stay in the old source: {}, such as \"{}\". A mirror to it \
                 deletes them, so save them first with `kvctl dump --include-leased`",
                keys.len(),
                key.escape_ascii()
            );
            self.note(old, &message);
        }
        Ok(())
    }

    fn note(&self, source: &MapKeyspace, message: &str) {
        self.mirror.emit(EventKind::Omitted, Some(&source.name), message);
    }

    /// Makes the source writable after a switchover that was interrupted before it committed, even
    /// if the standby is down. Returns the names of its keyspaces.
    ///
    /// # Errors
    /// [`Error::Refused`] if the switchover has committed, or the standby was promoted.
    pub async fn abort(&self) -> Result<Vec<String>> {
        let mirror = self.mirror;
        let source = Site::open(&mirror.source).await.map_err(Error::of_source)?;
        let survey = source.survey().await.map_err(Error::of_source)?;
        check_named(mirror, |name| survey.find(name).is_some())?;
        let selected = survey.targets.into_iter().filter(|it| mirror.selects(&it.keyspace.name));
        let (passive, stopped): (Vec<_>, Vec<_>) = selected
            .filter(|it| it.has_standby_hold() || it.is_passive())
            .partition(Target::is_passive);
        if let Some(old) = passive.first().filter(|_| stopped.is_empty()) {
            return Err(Error::Refused(format!(
                "the source's keyspace {} is already a standby; repeat the command without \
                 --abort, or run `kvctl mirror promote` on the source if the other side is lost",
                old.keyspace.name
            )));
        }
        let mut keyspaces = Vec::from_iter(stopped.into_iter().map(|old| old.keyspace));
        let stopped = names(&keyspaces);
        match self.abort_in_standby(&source, &stopped).await {
            Err(Error::Standby(crate::transfer::Error::Unavailable(_))) => {
                let message = "the standby is unavailable; make sure that nobody has promoted it";
                mirror.emit(EventKind::Omitted, None, message);
            }
            result => result?,
        }
        let active = enter(KeyspaceMode::Active);
        source.set_mode(&mut keyspaces, active).await.map_err(Error::of_source)?;
        source.release(STANDBY_HOLD, stopped.clone()).await.map_err(Error::of_source)?;
        for Target { keyspace, .. } in &passive {
            if !mirror.keyspaces.is_empty() {
                return Err(Error::Refused(format!(
                    "aborted only for {}: the source's keyspace {} is already a standby; repeat \
                     the command for it without --abort",
                    stopped.join(", "),
                    keyspace.name
                )));
            }
            self.note(keyspace, "not aborted: it is a standby in the source");
        }
        Ok(stopped)
    }

    /// Checks that the keyspaces are still standbys, and releases the reverse mirror's hold.
    async fn abort_in_standby(&self, source: &Site, stopped: &[String]) -> Result<()> {
        let standby = Site::open(&self.mirror.standby).await.map_err(Error::of_standby)?;
        let survey = standby.survey().await.map_err(Error::of_standby)?;
        let targets = stopped.iter().filter_map(|name| survey.find(self.mirror.standby_name(name)));
        let keyspaces = targets.map(|it| &it.keyspace).filter(|it| it.standby_epoch != 0);
        if let Some(promoted) = keyspaces.clone().find(|it| it.mode() != KeyspaceMode::Standby) {
            return Err(Error::Refused(format!(
                "the standby's keyspace {} was promoted, so both sides would accept writes",
                promoted.name
            )));
        }
        let hold = self.reverse_hold(source);
        standby.release(&hold, names(keyspaces)).await.map_err(Error::of_standby)
    }

    fn reverse_hold(&self, source: &Site) -> String {
        let old_name = self.mirror.new_name().and(self.mirror.keyspaces.first());
        source.hold_name(old_name.map(String::as_str))
    }
}

/// Returns whether `old` became a standby directly after `new` had received all of its writes.
fn is_committed(source: &Site, old: &Target, new: &Target) -> bool {
    let final_epoch = new.checkpoint.final_epoch;
    new.follows(&source.history, &old.keyspace)
        && final_epoch != 0
        && old.keyspace.mode() == KeyspaceMode::Standby
        && old.keyspace.standby_epoch.checked_sub(1) == Some(final_epoch)
}

/// Applies changes until few can be left for the time in which the source is read-only.
async fn catch_up(session: &mut Session<'_>) -> Result<()> {
    let mut steps = 0;
    loop {
        let started = Instant::now();
        if session.step().await? != Step::Behind {
            steps += 1;
            if started.elapsed() < SHORT_STEP || steps == STEPS_MAX {
                return Ok(());
            }
        }
    }
}

/// Performs step 5.
async fn clean_up(site: &Site, targets: &mut [Target]) -> crate::transfer::Result<()> {
    site.take_over(targets, enter(KeyspaceMode::Standby)).await?;
    site.raise_revisions(&mut *targets, KeyspaceMode::Standby, mirror_min_revision).await?;
    for target in &mut *targets {
        target.checkpoint.switchover_time = 0;
    }
    site.record(targets).await
}
