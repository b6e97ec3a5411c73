//! Outgoing links: one task per peer and lane, which connects, monitors and reconnects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_proto::raft::v1 as wire;
use tokio::sync::{mpsc, watch};
use tracing::{debug, info, warn};
use wire::link_response::Content;

use super::admission::Connection;
use super::hello::HELLO_DEADLINE;
use super::memory::StartId;
use super::outbox::{FrameStream, Outbox, Queue};
use super::peer::{Peer, State};
use super::presence::Refused;
use super::proof::{Claim, STRANGE_WORDS_MAX};
use super::{Lane, PeerHello, PeerTarget, Shared, dial, hello};

/// The size limit of a response. The largest is a Hello.
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// The client's handshake messages: the Hello and the proof.
const OPENING_MESSAGES: usize = 2;
/// Warn of an unreachable peer only after this long: it may still be starting.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that lasted this long is redialled without delay when it fails.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// A reconnect that is refused within this time of a failure means that the process has exited.
const REFUSED_AFTER_BREAK: Duration = Duration::from_secs(1);

/// Starts the two links to a new peer.
pub(super) fn spawn(shared: &Arc<Shared>, peer: &Arc<Peer>) {
    let control = Link::new(shared, peer, Lane::Control, &peer.control);
    let bulk = Link::new(shared, peer, Lane::Bulk, &peer.bulk);
    shared.runtime.spawn(control.run());
    shared.runtime.spawn(bulk.run());
}

/// How a connection attempt ended.
enum End {
    /// No connection was established.
    Unreachable(dial::DialError),
    /// The server is not verifiably the peer: it is another node, unauthenticated, or too old.
    Stranger(Refused),
    /// One side refused the other's Hello.
    Refused(Refused),
    /// The connection was established at the given time, and later failed.
    Broke(Instant, String),
}

fn unreachable(sentence: String) -> End {
    End::Unreachable(dial::DialError { sentence, refused: false })
}

#[expect(clippy::needless_pass_by_value, reason = "passed to map_err")]
fn lost(status: tonic::Status) -> End {
    unreachable(dial::status_sentence(&status))
}

struct Link<Q> {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    lane: Lane,
    outbox: Arc<Outbox<Q>>,
}

impl<Q: Queue> Link<Q> {
    fn new(shared: &Arc<Shared>, peer: &Arc<Peer>, lane: Lane, outbox: &Arc<Outbox<Q>>) -> Self {
        let (shared, peer, outbox) = (Arc::clone(shared), Arc::clone(peer), Arc::clone(outbox));
        Self { shared, peer, lane, outbox }
    }

    /// Dials until the peer is dropped or the transport stops.
    async fn run(self) {
        let stop = self.peer.stop.clone();
        stop.run_until_cancelled(self.keep_connected()).await;
        self.cut();
        if let Some(sentence) = self.shared.fenced.get() {
            self.peer.state.lock().connected = false;
            self.peer.note(&format!("refused: {sentence}"));
        }
    }

    async fn keep_connected(&self) {
        let mut moves = self.peer.target.subscribe();
        let (pause_min, pause_max) = self.shared.config.backoff;
        let mut pause = pause_min;
        let mut broke_at: Option<Instant> = None;
        loop {
            let target = moves.borrow_and_update().clone();
            let end = self.connection(&target).await;
            self.cut();
            match end {
                End::Broke(since, sentence) => {
                    self.disconnected(&sentence);
                    broke_at = Some(Instant::now());
                    pause = pause_min;
                    if since.elapsed() >= STABLE_AFTER {
                        continue;
                    }
                }
                End::Unreachable(error) => {
                    let told = broke_at.is_some_and(|at| at.elapsed() <= REFUSED_AFTER_BREAK);
                    if error.refused && broke_at.take().is_some() && told && self.is_control() {
                        info!(peer = self.peer.node.0, "peer: ended; its host refuses to connect");
                        self.shared.inbound.peer_refused(self.peer.node);
                    }
                    let sentence = format!("cannot reach {}: {}", target.address, error.sentence);
                    // Nodes that start together take a moment to become reachable.
                    self.say(&sentence, self.peer.born.elapsed() >= START_TIMEOUT);
                }
                End::Stranger(refused) | End::Refused(refused) => {
                    let Refused { reason, sentence } = refused;
                    broke_at = None;
                    self.say(&format!("refused: {sentence}"), true);
                    let refused_pause = self.shared.config.refused_pause;
                    let refused_pause = match reason {
                        // The other process may have exited already, so do not delay a restart.
                        wire::RefusalReason::AnotherProcess => refused_pause.min(pause_max),
                        _ => refused_pause,
                    };
                    self.pause(refused_pause, &mut moves).await;
                    continue;
                }
            }
            self.pause(pause, &mut moves).await;
            pause = (pause * 2).min(pause_max);
        }
    }

    /// Sleeps before the next attempt. A changed target or a probe request shortens the delay to
    /// the minimum.
    async fn pause(&self, pause: Duration, moves: &mut watch::Receiver<PeerTarget>) {
        let (least, _) = self.shared.config.backoff;
        tokio::time::sleep(jittered(least)).await;
        tokio::select! {
            () = tokio::time::sleep(jittered(pause.saturating_sub(least))) => {}
            // Cannot fail: `self.peer` owns the sender.
            _ = moves.changed() => {}
            () = self.peer.look.notified(), if self.is_control() => {}
        }
    }

    /// Runs one connection to the last known address. If the peer is not there and was not active
    /// recently, tries its seed address, because all nodes may have moved at once. If both fail,
    /// returns the outcome of the first attempt.
    async fn connection(&self, target: &PeerTarget) -> End {
        let mut end = self.connection_to(target, true).await;
        let (ended, sentence) = match &mut end {
            End::Unreachable(error) => (error.refused, &mut error.sentence),
            End::Stranger(refused) => (false, &mut refused.sentence),
            End::Refused(_) | End::Broke(..) => return end,
        };
        if self.is_control() {
            self.peer.not_found(ended);
        }
        let seed = self.shared.config.seeds.get(&self.peer.node);
        let seed = seed.filter(|seed| **seed != target.address && self.peer.may_have_moved());
        let Some(seed) = seed else { return end };
        let at_seed = PeerTarget { address: seed.clone(), ..target.clone() };
        match self.connection_to(&at_seed, false).await {
            End::Unreachable(dial::DialError { sentence: why, .. })
            | End::Stranger(Refused { sentence: why, .. }) => {
                sentence.push_str(&format!("; also tried its configured address {seed}: {why}"));
                end
            }
            found => found,
        }
    }

    /// Runs one connection, from dialling until it closes.
    async fn connection_to(&self, target: &PeerTarget, in_place: bool) -> End {
        let dialer = self.shared.local.key.dialer().to_node(self.peer.node.0);
        let channel = match dial::connect(&dialer, &target.address).await {
            Ok(channel) => channel,
            Err(error) => return End::Unreachable(error),
        };
        let generation = self.outbox.begin();
        let lane = hello::lane_to_wire(self.lane);
        let mine = self.shared.hello(self.peer.node, target.incarnation, lane);
        let claim = Claim::of_hello(&mine);
        let (says, opening) = mpsc::channel(OPENING_MESSAGES);
        // The channel has capacity for the whole handshake.
        let _ = says.try_send(wire::link_request::Content::Hello(mine));
        let outbox = Arc::clone(&self.outbox);
        let frames = FrameStream::new(outbox, generation, opening, Arc::clone(&self.shared));
        let mut client =
            wire::peer_client::PeerClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        let opening = async {
            let mut answers = client.link(frames).await.map_err(lost)?.into_inner();
            let challenge = match answers.message().await.map_err(lost)?.and_then(|r| r.content) {
                Some(Content::Challenge(challenge)) => challenge,
                first => return Err(self.unproven(target, first)),
            };
            let proof = claim
                .answer(&self.shared.local.key, &challenge)
                .map_err(|why| End::Stranger(format!("{}: {why}", target.address).into()))?;
            let _ = says.try_send(wire::link_request::Content::Proof(proof));
            // Frames follow.
            drop(says);
            let first = answers.message().await.map_err(lost)?;
            Ok((answers, first))
        };
        let (answers, first) = match tokio::time::timeout(HELLO_DEADLINE, opening).await {
            Ok(Ok(opened)) => opened,
            Ok(Err(end)) => return end,
            Err(_) => return unreachable(format!("no Hello within {HELLO_DEADLINE:?}")),
        };
        let greeted = match first.and_then(|response| response.content) {
            Some(Content::Hello(theirs)) => self.check(&theirs, target),
            Some(Content::Refusal(refusal)) => return self.refused(refusal),
            Some(Content::Ack(_) | Content::Challenge(_)) | None => {
                return unreachable("the peer did not respond to the Hello".into());
            }
        };
        let hello = match greeted {
            Ok(hello) => hello,
            Err(sentence) => return End::Stranger(sentence.into()),
        };
        let connection = match self.peer.take(&hello, in_place, &self.shared.memory).await {
            Ok(connection) => connection,
            Err(Refused { reason: wire::RefusalReason::Undecided, sentence }) => {
                return unreachable(sentence);
            }
            Err(refused) => return End::Refused(refused),
        };
        self.connected(hello);
        let since = Instant::now();
        self.outbox.open();
        End::Broke(since, self.watch(answers, connection).await)
    }

    /// Handles a first response that is not a challenge. The server is unauthenticated, so its
    /// message is displayed but never acted on.
    fn unproven(&self, target: &PeerTarget, first: Option<Content>) -> End {
        let sentence = match first {
            Some(Content::Refusal(refusal)) => {
                refusal.sentence.chars().take(STRANGE_WORDS_MAX).collect()
            }
            Some(Content::Hello(theirs)) => match self.shared.check_versions(&theirs) {
                Err(sentence) => sentence,
                Ok(()) => format!("{} responded without a proof of the secret", target.address),
            },
            Some(Content::Ack(_) | Content::Challenge(_)) | None => {
                return unreachable("the peer did not respond to the Hello".into());
            }
        };
        End::Stranger(sentence.into())
    }

    /// Handles a rejection by an authenticated server.
    fn refused(&self, refusal: wire::Refusal) -> End {
        if refusal.from_node == self.peer.node.0 {
            self.peer.answered(StartId(refusal.start_id));
        }
        let reason = refusal.reason();
        match reason {
            wire::RefusalReason::Undecided => return unreachable(refusal.sentence),
            wire::RefusalReason::WentBack => self.shared.fence(&refusal.sentence),
            wire::RefusalReason::AnotherProcess => {}
            // The server does not know this node, and may belong to another cluster.
            wire::RefusalReason::Unspecified => return End::Stranger(refusal.sentence.into()),
        }
        End::Refused(Refused { reason, sentence: refusal.sentence })
    }

    fn check(&self, theirs: &wire::Hello, target: &PeerTarget) -> Result<PeerHello, String> {
        if theirs.from_node != self.peer.node.0 {
            return Err(format!(
                "{} is node {}, not node {}",
                target.address, theirs.from_node, self.peer.node.0
            ));
        }
        self.shared.check_versions(theirs)?;
        self.shared.check_hello(theirs, Some(target))
    }

    /// Processes acknowledgements until the connection fails or stalls, and returns the reason.
    async fn watch(
        &self,
        mut answers: tonic::Streaming<wire::LinkResponse>,
        connection: Connection,
    ) -> String {
        let silence_max = self.shared.config.silence_max;
        let mut check = tokio::time::interval(silence_max / 4);
        check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                refused = connection.until_dropped() => return refused.sentence,
                answer = answers.message() => match answer {
                    Ok(Some(wire::LinkResponse { content: Some(Content::Ack(ack)) })) => {
                        self.peer.heard();
                        if let Err(why) = self.outbox.acknowledge(ack.number) {
                            return why;
                        }
                    }
                    Ok(Some(wire::LinkResponse { content: Some(Content::Refusal(refusal)) })) => {
                        return refusal.sentence;
                    }
                    Ok(Some(_)) => return "the peer sent something other than an acknowledgement".into(),
                    Ok(None) => return "the peer closed the connection".into(),
                    Err(status) => return dial::status_sentence(&status),
                },
                _ = check.tick() => if let Some(silent) = self.outbox.silent_for()
                    && silent >= silence_max
                {
                    return format!("the peer has acknowledged nothing for {silence_max:?}");
                },
            }
        }
    }

    fn connected(&self, hello: PeerHello) {
        self.peer.heard();
        if !self.is_control() {
            return;
        }
        {
            let mut state = self.peer.state.lock();
            // A restarted peer clears this with its first announcement.
            let departure = state.departure;
            *state = State { connected: true, departure, ..State::default() };
        }
        debug!(
            peer = self.peer.node.0,
            address = hello.peer_address,
            build = hello.build,
            "peer: connected"
        );
        self.peer.update_address(&hello.peer_address);
        self.shared.inbound.peer_connected(self.peer.node, hello);
    }

    fn disconnected(&self, sentence: &str) {
        if !self.is_control() {
            let lane = self.lane.name();
            debug!(peer = self.peer.node.0, lane, sentence, "peer: lane disconnected");
            return;
        }
        self.peer.state.lock().connected = false;
        self.peer.note(sentence);
        self.shared.inbound.peer_disconnected(self.peer.node, sentence);
    }

    /// Clears the outbox and reports lost bulk messages. Control messages queued while the peer was
    /// unreachable are stale, and are dropped too.
    fn cut(&self) {
        for (group, replica) in self.outbox.cut() {
            self.shared.inbound.bulk_dropped(group, replica);
        }
    }

    /// Logs a connection error when it changes, and again when it becomes a warning. The lanes
    /// share this state to avoid duplicates.
    fn say(&self, sentence: &str, warning: bool) {
        let news = self.peer.note(sentence);
        let quietly = {
            let mut state = self.peer.state.lock();
            let quietly = state.told_quietly;
            state.told_quietly = !warning && (news || quietly);
            quietly
        };
        if warning && (news || quietly) {
            warn!(peer = self.peer.node.0, sentence, "peer: not connected");
        } else if news {
            info!(peer = self.peer.node.0, sentence, "peer: not connected");
        }
    }

    fn is_control(&self) -> bool {
        self.lane == Lane::Control
    }
}

/// Scales a delay by 0.5 to 1.5, so that nodes do not reconnect in lockstep.
fn jittered(pause: Duration) -> Duration {
    pause.mul_f64(0.5 + rand::random::<f64>())
}
