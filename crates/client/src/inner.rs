//! State shared by all clones of a client, and the code that fetches the cluster map.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::StreamExt;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::map::CHANGES_KNOWN;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{ClusterMap, GetMapRequest, GetMapResponse, SessionToken};
use tonic::Code;

use crate::affinity::Affinity;
use crate::attempt::AttemptError;
use crate::budget::RetryBudget;
use crate::channel::{Channel, Observed};
use crate::cluster_check::ClusterCheck;
use crate::config::ClientConfig;
use crate::early_writes::EarlyWrites;
use crate::error::{Detail, Error, Result};
use crate::login::LoginRenewal;
use crate::outage::Outage;
use crate::pool::{Connection, Pool, RECONNECTS_MAX};
use crate::renewals::Keepers;
use crate::request_id::RequestIds;
use crate::retry::Backoff;
use crate::router::{Router, supersedes};
use crate::session::Sessions;
use crate::token::TokenTracker;

/// The timeout for one node's response to `GetMap`.
const MAP_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a map that has proved too large for [`MAP_TIMEOUT`].
const SLOW_MAP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long to wait, after the first map arrives, for the other endpoints' cluster ids.
const CLUSTERS_TIMEOUT: Duration = Duration::from_millis(50);

/// How long to wait for the other nodes once a majority has no newer map.
const MINORITY_TIMEOUT: Duration = Duration::from_millis(100);

/// Minimum time between two attempts to fetch the first map, or to complete a partial one.
const MAP_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long a response may be held back for the map that its node has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// State that all calls of a client share.
#[derive(Debug)]
pub(crate) struct ClientInner {
    pub config: ClientConfig,
    pub pool: Arc<Pool>,
    pub router: Router,
    pub affinity: Affinity,
    pub sessions: Sessions,
    pub tokens: TokenTracker,
    pub early_writes: EarlyWrites,
    pub request_ids: RequestIds,
    pub clusters: ClusterCheck,
    pub retries: RetryBudget,
    pub keepers: Keepers,
    pub login: LoginRenewal,
    pub outage: Outage,
    pub created: Instant,
    pub accepts_standbys: AtomicBool,
    /// Whether a node has ever refused a request because of its keyspace's mode.
    pub has_met_wrong_mode: AtomicBool,
    /// Held while reads wait for a map. The value is the last epoch that they waited for.
    catching_up: tokio::sync::Mutex<u64>,
    /// Held while one task fetches the map, so that others wait for it. The value is the time of
    /// the last attempt.
    fetching: tokio::sync::Mutex<Option<Instant>>,
    /// Whether a background task is fetching the map.
    refreshing: AtomicBool,
    /// Held while a slow map arrives, so that it is not requested again.
    slow_fetch: Arc<tokio::sync::Mutex<()>>,
    me: Weak<ClientInner>,
}

/// Creates a `Cluster` stub with this crate's message size limit.
pub(crate) fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX)
}

impl ClientInner {
    /// Creates the state of a client that has no map yet.
    pub fn new(config: ClientConfig, pool: Arc<Pool>, router: Router) -> Arc<ClientInner> {
        Arc::new_cyclic(|me| ClientInner {
            config,
            pool,
            router,
            affinity: Affinity::default(),
            sessions: Sessions::default(),
            tokens: TokenTracker::default(),
            early_writes: EarlyWrites::default(),
            request_ids: RequestIds::new(),
            clusters: ClusterCheck::default(),
            retries: RetryBudget::new(),
            keepers: Keepers::default(),
            login: LoginRenewal::default(),
            outage: Outage::new("the client"),
            created: Instant::now(),
            accepts_standbys: AtomicBool::new(false),
            has_met_wrong_mode: AtomicBool::new(false),
            catching_up: tokio::sync::Mutex::default(),
            fetching: tokio::sync::Mutex::default(),
            refreshing: AtomicBool::new(false),
            slow_fetch: Arc::default(),
            me: me.clone(),
        })
    }

    /// Returns the deadline of a call that starts now. `None` selects the default timeout.
    pub fn deadline(&self, timeout: Option<Duration>) -> Instant {
        Instant::now() + timeout.unwrap_or(self.config.timeout)
    }

    /// Repeats a call that has no retry loop of its own while it awaits a new login.
    pub async fn with_login<T, F>(&self, deadline: Instant, call: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let mut backoff = Backoff::default();
        loop {
            let error = match Box::pin(call()).await {
                Err(Error::Refused(detail)) if detail.code == Code::Unauthenticated => detail,
                result => return result,
            };
            let wait = backoff.wait(None);
            let may_retry = self.config.retries && Instant::now() + wait < deadline;
            if !(self.login.report_rejection() && may_retry) {
                return Err(Error::Refused(error));
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Fetches the map if there is none and no recent attempt failed. A call continues without a
    /// map, because any node can route it.
    pub async fn ensure_map(&self, deadline: Instant) {
        if self.router.epoch() == 0 && !self.is_map_arriving() {
            // Boxed to keep the future of every call small.
            Box::pin(self.fetch_first_map(deadline)).await;
        }
    }

    async fn fetch_first_map(&self, deadline: Instant) {
        let Ok(mut last) = tokio::time::timeout_at(deadline.into(), self.fetching.lock()).await
        else {
            return;
        };
        let paused = last.is_some_and(|at| at.elapsed() < MAP_RETRY_INTERVAL);
        if self.router.epoch() == 0 && !paused && !self.is_map_arriving() {
            // The call itself uses the same endpoints, and will report any failure.
            let _ = self.query_map(deadline, None).await;
            *last = Some(Instant::now());
        }
    }

    /// Fetches the map after a request was routed with an outdated one.
    pub async fn refresh_map(&self, deadline: Instant) {
        let epoch = self.router.epoch();
        let Ok(mut last) = tokio::time::timeout_at(deadline.into(), self.fetching.lock()).await
        else {
            return;
        };
        if self.wait_for_slow_map(deadline).await && self.router.epoch() == epoch {
            let _ = self.query_map(deadline, None).await;
            *last = Some(Instant::now());
        }
    }

    /// Fetches the map unconditionally, and reports any failure.
    pub async fn fetch_map(&self, deadline: Instant) -> Result<()> {
        let mut last = self.fetching.lock().await;
        self.wait_for_slow_map(deadline).await;
        let mut result = self.query_map(deadline, Some(MINORITY_TIMEOUT)).await;
        if result.is_err() && self.is_map_arriving() && self.wait_for_slow_map(deadline).await {
            result = self.query_map(deadline, Some(MINORITY_TIMEOUT)).await;
        }
        *last = Some(Instant::now());
        result
    }

    fn is_map_arriving(&self) -> bool {
        self.slow_fetch.try_lock().is_err()
    }

    /// Returns `false` if a slow map is still arriving at the deadline.
    async fn wait_for_slow_map(&self, deadline: Instant) -> bool {
        tokio::time::timeout_at(deadline.into(), self.slow_fetch.lock()).await.is_ok()
    }

    /// Fetches the map from a single node, in a task that outlives the caller's deadline.
    fn fetch_slow_map(&self, node: Arc<Connection>) {
        let Ok(guard) = Arc::clone(&self.slow_fetch).try_lock_owned() else { return };
        let Some(me) = self.me.upgrade() else { return };
        tokio::spawn(async move {
            let _guard = guard;
            let (table, deadline) = (me.router.table(), Instant::now() + SLOW_MAP_TIMEOUT);
            let fetched = get_full_map(&node, &table.map, deadline, SLOW_MAP_TIMEOUT).await;
            let Ok(response) = fetched else { return };
            let is_new = response.map.as_ref().is_some_and(|map| supersedes(map, &table.map));
            if me.router.update_map(response, &me.pool) && is_new && table.map.epoch != 0 {
                me.tokens.follow(&table.map, &me.router.table().map);
            }
        });
    }

    /// Fetches the map in the background if `epoch` is newer than the known map.
    pub fn observe_epoch(&self, epoch: u64) {
        if epoch > self.router.epoch() {
            self.refresh_in_background();
        }
    }

    /// Waits briefly, and once for each epoch, for a map that a node is known to have. It does not
    /// queue behind other fetches, which may be waiting for a frozen node.
    pub async fn catch_up(&self, epoch: u64) {
        let mut awaited = self.catching_up.lock().await;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut known = 0;
        // The first newer map may come from a node that lags too.
        while *awaited != epoch && (known + 1..epoch).contains(&self.router.epoch()) {
            known = self.router.epoch();
            let _ = tokio::time::timeout_at(deadline.into(), self.query_map(deadline, None)).await;
        }
        *awaited = epoch;
    }

    /// Returns whether a keyspace has become a standby, and the client does not accept that.
    pub fn has_demoted_keyspaces(&self) -> bool {
        !self.router.table().demoted.is_empty() && !self.accepts_standbys.load(Ordering::Relaxed)
    }

    /// Merges the session token of a response.
    pub fn merge_token(&self, token: &SessionToken) {
        self.tokens.merge(token, &self.router);
        // After a rollback, a new map need not have a greater epoch.
        if token.history_mark > self.router.history_mark() {
            self.refresh_if_due();
        }
    }

    /// Fetches the map in the background, unless that was tried recently.
    pub fn refresh_if_due(&self) {
        let is_due =
            |last: &Option<Instant>| last.is_none_or(|at| at.elapsed() >= MAP_RETRY_INTERVAL);
        if self.fetching.try_lock().is_ok_and(|last| is_due(&last)) {
            self.refresh_in_background();
        }
    }

    pub fn refresh_in_background(&self) {
        if self.refreshing.swap(true, Ordering::AcqRel) {
            return;
        }
        let Some(me) = self.me.upgrade() else {
            return;
        };
        tokio::spawn(async move {
            me.refresh_map(Instant::now() + me.config.timeout).await;
            me.refreshing.store(false, Ordering::Release);
        });
    }

    /// Queries all nodes in parallel, and stops at the first newer map. For the initial map, it
    /// waits up to [`CLUSTERS_TIMEOUT`] longer to compare the other endpoints' cluster ids.
    /// `minority_timeout` limits the wait after a majority has confirmed the known map.
    async fn query_map(&self, deadline: Instant, minority_timeout: Option<Duration>) -> Result<()> {
        let table = self.router.table();
        let (known, newer_than) = (&table.map, table.map.epoch);
        let ask = |connection: Arc<Connection>| async move {
            // The endpoint that would stand in for it is asked anyway.
            if !Arc::ptr_eq(&self.router.reachable(connection.clone()).await, &connection) {
                return None;
            }
            let response = get_full_map(&connection, known, deadline, MAP_TIMEOUT).await;
            Some((connection, response))
        };
        let asked = self.router.discover(deadline).map(ask).buffer_unordered(usize::MAX);
        let mut asked = asked.filter_map(std::future::ready).boxed();
        let mut answered = false;
        let (mut confirmed, nodes) = (BTreeSet::new(), table.nodes().count());
        let mut last = None;
        let mut clusters = Vec::new();
        let (started, mut has_members, mut stranger) = (Instant::now(), false, None);
        let (mut until, mut rejecting_seed) = (None::<Instant>, None);
        loop {
            let next = match until {
                None => asked.next().await,
                // Do not wait for slower endpoints.
                Some(until) => {
                    tokio::time::timeout_at(until.into(), asked.next()).await.unwrap_or(None)
                }
            };
            let Some((connection, result)) = next else { break };
            let address = connection.address().to_owned();
            match result {
                Ok(response) => {
                    answered = true;
                    if newer_than != 0 && response.map_epoch == newer_than {
                        confirmed.insert(response.node_id);
                    }
                    if let Some(timeout) = minority_timeout.filter(|_| confirmed.len() > nodes / 2)
                    {
                        until.get_or_insert_with(|| Instant::now() + timeout);
                    }
                    let cluster = response.map.as_ref().map(|map| map.cluster_id.clone());
                    let is_new = response.map.as_ref().is_some_and(|map| supersedes(map, known));
                    let has_map = response.map_epoch != 0;
                    let is_ours = self.router.update_map(response, &self.pool);
                    has_members |= is_ours && has_map;
                    if !is_ours {
                        if self.router.is_seed(&connection) {
                            stranger = cluster.clone().map(|cluster| (address.clone(), cluster));
                        }
                        tracing::warn!(
                            address,
                            "map: ignored because it belongs to another cluster"
                        );
                    } else if is_new && newer_than != 0 {
                        self.tokens.follow(known, &self.router.table().map);
                        return Ok(());
                    }
                    if let Some(cluster) = cluster.filter(|_| newer_than == 0) {
                        clusters.push((address, cluster));
                        until.get_or_insert_with(|| Instant::now() + CLUSTERS_TIMEOUT);
                    }
                }
                Err(error) => {
                    if connection.has_slow_map.swap(false, Ordering::Relaxed) {
                        self.fetch_slow_map(Arc::clone(&connection));
                    }
                    // Members can disagree briefly, as during a key rotation.
                    if error.code == Code::Unauthenticated
                        && self.router.is_seed(&connection)
                        && !table.nodes().any(|(_, node)| Arc::ptr_eq(node, &connection))
                    {
                        rejecting_seed = Some(address);
                    }
                    last = last.filter(AttemptError::is_auth_error).or(Some(error));
                }
            }
        }
        if newer_than == 0 {
            self.clusters.record(clusters.iter().map(|(address, cluster)| (&address[..], cluster)));
            if let Err(error) = self.clusters.check() {
                return Err(Error::Invalid(Box::new(error.detail(""))));
            }
        }
        // One stranger proves nothing, because addresses are reused. Neither does the silence of
        // members that had no time to respond.
        let is_complete = Instant::now() < deadline || started.elapsed() >= MAP_TIMEOUT;
        let is_gone = (!has_members && is_complete) || self.needs_active_cluster();
        if newer_than != 0 && is_gone {
            if let Some((address, cluster)) = stranger {
                self.clusters.record_replacement(&address, &known.cluster_id, Some(&cluster));
            } else if let Some(address) = rejecting_seed.filter(|_| has_members) {
                // A login is valid only in the cluster that issued it.
                self.clusters.record_replacement(&address, &known.cluster_id, None);
            }
        }
        if let Err(error) = self.clusters.check_replacement() {
            let error = error.into_error("");
            self.keepers.abandon(&error);
            return Err(error);
        }
        match last {
            Some(error) if !answered && error.is_auth_error() => Err(error.into_error("")),
            Some(error) if !answered => {
                let detail = error.detail("");
                let listed = self.router.listed();
                let asked: Vec<_> = listed.iter().map(|(_, c)| c.address()).collect();
                Err(Error::NotApplied(Box::new(Detail {
                    message: format!("none of {} answers: {}", asked.join(", "), detail.message),
                    ..detail
                })))
            }
            _ => Ok(()),
        }
    }
}

/// Fetches a node's map if it is newer than `known`. The node may send only the changes since
/// `known`, but the result always contains the full map.
async fn get_full_map(
    connection: &Arc<Connection>,
    known: &ClusterMap,
    deadline: Instant,
    limit: Duration,
) -> Result<GetMapResponse, AttemptError> {
    // A partial map can be outdated at the same epoch, and is no base for changes.
    let (newer_than, changes_known) =
        if known.partial { (0, 0) } else { (known.epoch, CHANGES_KNOWN) };
    let request = |changes_known| GetMapRequest {
        newer_than,
        changes_known,
        history_mark: known.history_mark(),
        ..GetMapRequest::default()
    };
    let mut response = get_map_within(connection, request(changes_known), deadline, limit).await?;
    // A node without an id is no member, but the next one behind this address may be.
    for _ in 0..RECONNECTS_MAX {
        let useless =
            connection.open_channel().filter(|_| response.node_id == 0 && known.epoch == 0);
        let Some((_, generation)) = useless else { break };
        connection.close(generation);
        response = get_map_within(connection, request(changes_known), deadline, limit).await?;
    }
    connection.record_map_served();
    response.map = response.take_map(known);
    if response.map.is_none() && response.changes_from != 0 {
        return get_map_within(connection, request(0), deadline, limit).await;
    }
    Ok(response)
}

pub(crate) async fn get_map(
    connection: &Arc<Connection>,
    request: GetMapRequest,
    deadline: Instant,
) -> Result<GetMapResponse, AttemptError> {
    get_map_within(connection, request, deadline, MAP_TIMEOUT).await
}

async fn get_map_within(
    connection: &Arc<Connection>,
    request: GetMapRequest,
    deadline: Instant,
    limit: Duration,
) -> Result<GetMapResponse, AttemptError> {
    let deadline = deadline.min(Instant::now() + limit + connection.connect_timeout());
    let has_begun = Arc::new(AtomicBool::new(false));
    let ask = async {
        let (channel, generation) =
            connection.channel().await.map_err(AttemptError::unreachable)?;
        let stub = ClusterClient::new(Observed(channel, Arc::clone(&has_begun)));
        let response = stub.max_decoding_message_size(DECODE_BYTES_MAX).get_map(request).await;
        response.map_err(|status| {
            let error = AttemptError::from_status(&status);
            if error.broken {
                connection.close(generation);
            }
            error
        })
    };
    match tokio::time::timeout_at(deadline.into(), ask).await {
        Ok(result) => result.map(tonic::Response::into_inner),
        Err(_) => {
            connection.has_slow_map.store(has_begun.load(Ordering::Relaxed), Ordering::Relaxed);
            Err(AttemptError::timed_out(connection.address(), limit))
        }
    }
}
