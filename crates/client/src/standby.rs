//! Keeps a client from taking a standby's values for current after a switchover.

use std::sync::atomic::Ordering;
use std::time::Instant;

use quorate_proto::v1::Reason;

use crate::attempt::AttemptError;
use crate::client::Client;
use crate::inner::ClientInner;
use crate::router::is_standby;

impl Client {
    /// Lets this client and its clones keep reading keyspaces that have become standbys.
    ///
    /// By default, once a keyspace that the client has seen active is a standby, these fail with
    /// `WRONG_MODE`, because its values may be outdated: linearizable, lease and bounded reads,
    /// fresh cuts, transactions, reads of a lock's holder, and watches without an end.
    pub fn accept_standbys(&self) {
        self.inner.accepts_standbys.store(true, Ordering::Relaxed);
    }
}

impl ClientInner {
    /// After a refusal for a keyspace's mode, checks whether the endpoints now lead elsewhere.
    /// Requests go to the nodes of the map, so nothing else would reveal that to a writer.
    pub(crate) fn observe_mode(&self, error: &AttemptError) {
        if error.reason() == Some(Reason::WrongMode) {
            self.has_met_wrong_mode.store(true, Ordering::Relaxed);
            self.refresh_if_due();
        }
    }

    /// Returns whether the client's cluster is a standby that cannot serve it. A client that
    /// connected during a switchover has never seen it active, but its writes are refused.
    pub(crate) fn needs_active_cluster(&self) -> bool {
        let is_refused = self.has_met_wrong_mode.load(Ordering::Relaxed)
            && !self.accepts_standbys.load(Ordering::Relaxed)
            && self.router.table().map.keyspaces.iter().any(is_standby);
        is_refused || self.has_demoted_keyspaces()
    }

    /// Fails if a response from a node with the map `epoch` may be that of a former primary.
    pub(crate) async fn check_response(
        &self,
        keyspace: &str,
        epoch: u64,
        deadline: Instant,
    ) -> Result<(), AttemptError> {
        if epoch > self.router.epoch() && !self.accepts_standbys.load(Ordering::Relaxed) {
            // Boxed to keep the future of every call small.
            let _ = Box::pin(tokio::time::timeout_at(deadline.into(), self.catch_up(epoch))).await;
        }
        self.check_primary(keyspace)
    }

    /// Fails if the keyspace is known to have become a standby, or the cluster was replaced.
    pub(crate) fn check_primary(&self, keyspace: &str) -> Result<(), AttemptError> {
        self.clusters.check_replacement()?;
        if !self.has_demoted_keyspaces() {
            return Ok(());
        }
        let table = self.router.table();
        let Some(demoted) = table.keyspace(keyspace).filter(|it| table.demoted.contains(&it.id))
        else {
            return Ok(());
        };
        // The endpoints may lead to the active cluster by now.
        self.refresh_if_due();
        let message = format!(
            "the keyspace \"{}\" has become a standby, so its values may be outdated; connect \
             again, to the active cluster",
            demoted.name
        );
        Err(AttemptError::local(Reason::WrongMode, message))
    }
}
