//! The phase of a node, its membership, and the calls that a drain waits for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use quorate_proto::v1::{Failure, NodePhase, Reason};
use tokio::sync::watch;

/// What a node knows about its own membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberStanding {
    /// It has just started, and waits for its peers' answers.
    Unconfirmed,
    /// Nothing speaks against it.
    Member,
    /// It has this evidence that the cluster goes on without it.
    Out(String),
}

/// The lifecycle of a node: its phase, and its calls in flight.
#[derive(Debug)]
pub struct Lifecycle {
    phase: AtomicU8,
    detail: Mutex<String>,
    membership: Mutex<MemberStanding>,
    /// Spares a member's requests the lock of `membership`.
    is_member: AtomicBool,
    /// Client calls being served.
    in_flight: AtomicUsize,
    /// Set when a draining node rejects new calls.
    refusing: AtomicBool,
    /// Announces changes. The state is outside the channel, so that requests take no lock.
    changed: watch::Sender<()>,
    /// When the process started.
    pub started: Instant,
}

impl Default for Lifecycle {
    fn default() -> Self {
        Self {
            phase: AtomicU8::new(NodePhase::Forming as u8),
            detail: Mutex::default(),
            membership: Mutex::new(MemberStanding::Member),
            is_member: AtomicBool::new(true),
            in_flight: AtomicUsize::new(0),
            refusing: AtomicBool::new(false),
            changed: watch::Sender::new(()),
            started: Instant::now(),
        }
    }
}

impl Lifecycle {
    /// Returns a receiver that is notified when the phase, its detail or the membership changes,
    /// storage has opened, the node starts rejecting calls, and the last call then ends.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Waits for a condition on the state that [`Self::subscribe`] covers.
    pub async fn wait_until(&self, holds: impl Fn(&Self) -> bool) {
        let mut changes = self.subscribe();
        while !holds(self) && changes.changed().await.is_ok() {}
    }

    pub(crate) fn notify(&self) {
        self.changed.send_replace(());
    }

    /// The current phase. Only a member is ready.
    #[must_use]
    pub fn phase(&self) -> NodePhase {
        match NodePhase::try_from(i32::from(self.phase.load(Ordering::Acquire))) {
            Ok(NodePhase::Ready) if !self.is_member() => NodePhase::Starting,
            phase => phase.unwrap_or(NodePhase::Unspecified),
        }
    }

    /// Records the membership, and returns whether it changed. A node that is out and rejects
    /// requests stays out.
    pub fn set_membership(&self, new: MemberStanding) -> bool {
        let mut now = self.membership.lock();
        if *now == new || matches!(*now, MemberStanding::Out(_)) && self.refuses() {
            return false;
        }
        self.is_member.store(new == MemberStanding::Member, Ordering::Release);
        *now = new;
        self.notify();
        true
    }

    /// Stops serving for good, and ends the open streams.
    pub fn exclude(&self, evidence: String) {
        let mut now = self.membership.lock();
        self.is_member.store(false, Ordering::Release);
        *now = MemberStanding::Out(evidence);
        self.start_rejecting();
    }

    /// Whether the node's membership allows it to serve.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.is_member.load(Ordering::Acquire)
    }

    /// Whether the node has evidence that it is out.
    #[must_use]
    pub fn is_out(&self) -> bool {
        !self.is_member() && matches!(*self.membership.lock(), MemberStanding::Out(_))
    }

    /// Checks that the node's membership allows it to serve.
    ///
    /// # Errors
    /// STARTING, on which clients try another node.
    pub fn check_member(&self) -> Result<(), Failure> {
        let Some(why) = self.membership_detail() else { return Ok(()) };
        let state = if self.is_out() { "does not serve" } else { "is starting" };
        Err(Failure::of(Reason::Starting, format!("the node {state}: {why}")))
    }

    fn membership_detail(&self) -> Option<String> {
        if self.is_member() {
            return None;
        }
        match &*self.membership.lock() {
            MemberStanding::Member => None,
            MemberStanding::Unconfirmed => Some("its peers have not answered yet".to_owned()),
            MemberStanding::Out(evidence) => Some(evidence.clone()),
        }
    }

    /// Enters a phase. `detail` describes what the node is waiting for, or what failed.
    pub fn enter(&self, phase: NodePhase, detail: impl Into<String>) {
        let mut now = self.detail.lock();
        *now = detail.into();
        self.phase.store(phase as u8, Ordering::Release);
        self.notify();
    }

    /// Enters `to` only if the node is still in `from`, and returns whether it was.
    pub fn advance(&self, from: NodePhase, to: NodePhase, detail: impl Into<String>) -> bool {
        let mut now = self.detail.lock();
        let (from, to) = (from as u8, to as u8);
        let phase = &self.phase;
        let advanced =
            phase.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire).is_ok();
        if advanced {
            *now = detail.into();
            self.notify();
        }
        advanced
    }

    /// Starts rejecting new requests; until then a draining node keeps serving.
    ///
    /// A request is counted before it checks this flag, and both use `SeqCst`. It is therefore
    /// either rejected or visible to [`Self::in_flight`].
    pub fn start_rejecting(&self) {
        self.refusing.store(true, Ordering::SeqCst);
        self.notify();
    }

    /// Waits until new calls are rejected.
    pub async fn wait_until_rejecting(&self) {
        self.wait_until(Self::refuses).await;
    }

    /// Whether new calls are rejected.
    #[must_use]
    pub fn refuses(&self) -> bool {
        self.refusing.load(Ordering::SeqCst)
    }

    /// What the node is waiting for, or what failed.
    #[must_use]
    pub fn detail(&self) -> String {
        self.membership_detail().unwrap_or_else(|| self.detail.lock().clone())
    }

    /// Locks the detail, which blocks a request that is about to be rejected.
    #[cfg(debug_assertions)]
    pub fn hold_detail(&self) -> parking_lot::MutexGuard<'_, String> {
        self.detail.lock()
    }

    /// Counts a client call for as long as the guard lives.
    #[must_use]
    pub fn call(self: &Arc<Self>) -> DrainGuard {
        self.in_flight.fetch_add(1, Ordering::SeqCst);
        DrainGuard(self.clone())
    }

    /// How many client calls are being served.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst)
    }
}

/// Counts one client call.
#[derive(Debug)]
pub struct DrainGuard(Arc<Lifecycle>);

impl Drop for DrainGuard {
    fn drop(&mut self) {
        if self.0.in_flight.fetch_sub(1, Ordering::SeqCst) == 1 && self.0.refuses() {
            self.0.notify();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_is_announced_and_the_end_of_a_call_only_to_a_drain() {
        let life = Arc::new(Lifecycle::default());
        let mut changes = life.subscribe();
        let mut was_notified = || changes.borrow_and_update().has_changed();
        drop(life.call());
        assert!(!was_notified());
        life.enter(NodePhase::Starting, "");
        assert!(was_notified());
        assert!(life.advance(NodePhase::Starting, NodePhase::Ready, "") && was_notified());
        assert!(life.set_membership(MemberStanding::Unconfirmed) && was_notified());
        let (first, last) = (life.call(), life.call());
        life.start_rejecting();
        assert!(was_notified());
        drop(first);
        assert!(!was_notified());
        drop(last);
        assert!(was_notified());
    }
}
