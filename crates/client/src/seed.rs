//! Seeds: the configured endpoints and the addresses to which they resolve.
//!
//! Each seed has a connection by name, which goes to whichever address accepts first. The addresses
//! may be different nodes, and a frozen node also accepts connections, so a name with several
//! addresses gets an additional connection to each. So does a name whose address has changed.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::pool::{Connection, Pool};

/// How long resolved addresses are used before the next use triggers another lookup.
pub(crate) const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// Resolves `host:port`.
pub(crate) trait Resolver: std::fmt::Debug + Send + Sync {
    fn lookup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;
}

/// The resolver of the operating system.
#[derive(Debug)]
pub(crate) struct SystemResolver;

impl Resolver for SystemResolver {
    fn lookup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move { Ok(tokio::net::lookup_host(name).await?.collect()) })
    }
}

/// One configured endpoint.
#[derive(Debug)]
pub(crate) struct Seed {
    /// The connection to the endpoint as configured.
    pub given: Arc<Connection>,
    is_name: bool,
    /// The result of the first lookup that succeeded.
    first_addresses: OnceLock<Vec<SocketAddr>>,
    /// `None` until the first lookup has ended.
    resolved: watch::Sender<Option<Vec<Arc<Connection>>>>,
    /// The latest lookup and its start.
    lookup: Mutex<Option<(JoinHandle<()>, Instant)>>,
    resolver: Arc<dyn Resolver>,
    pool: Arc<Pool>,
}

impl Seed {
    pub fn new(address: &str, pool: Arc<Pool>, resolver: Arc<dyn Resolver>) -> Arc<Seed> {
        Arc::new(Seed {
            given: pool.connection(address),
            is_name: address.parse::<SocketAddr>().is_err(),
            first_addresses: OnceLock::new(),
            resolved: watch::Sender::new(None),
            lookup: Mutex::default(),
            resolver,
            pool,
        })
    }

    /// Returns a connection to each known address, or nothing if there has only ever been one.
    /// Lookups run in the background, so a slow name server delays no call.
    pub fn resolved(self: &Arc<Self>) -> Vec<Arc<Connection>> {
        if !self.is_name {
            return Vec::new();
        }
        self.refresh();
        self.resolved.borrow().clone().unwrap_or_default()
    }

    /// Like [`Self::resolved`], but waits up to the connection timeout for the first lookup.
    pub async fn resolve(self: Arc<Self>, deadline: Instant) -> Vec<Arc<Connection>> {
        if self.is_name {
            let deadline = deadline.min(self.refresh() + self.given.connect_timeout());
            // The connection by name reports why a lookup fails.
            let _ = timeout_at(deadline, self.resolved.subscribe().wait_for(Option::is_some)).await;
        }
        self.resolved()
    }

    /// Starts a lookup unless one is running or recent. Returns the start of the latest.
    fn refresh(self: &Arc<Self>) -> Instant {
        let mut lookup = self.lookup.lock();
        lookup.take_if(|(task, start)| task.is_finished() && start.elapsed() >= LOOKUP_INTERVAL);
        lookup.get_or_insert_with(|| (tokio::spawn(self.clone().look_up()), Instant::now())).1
    }

    async fn look_up(self: Arc<Self>) {
        let name = self.given.address();
        let found = self.resolver.lookup(name).await;
        self.resolved.send_modify(|known| {
            let known = known.get_or_insert_default();
            // The old addresses are the best guess while the name server fails.
            let Ok(mut addresses) = found else { return };
            addresses.sort_unstable();
            addresses.dedup();
            // If there used to be other addresses, keep even a single one, because the connection
            // by name may still lead to an old one.
            let first = self.first_addresses.get_or_init(|| addresses.clone());
            if addresses.len() == 1 && known.is_empty() && *first == addresses {
                return;
            }
            let connection = |address: SocketAddr| {
                let text = address.to_string();
                let open = known.iter().find(|known| known.address() == text);
                open.cloned().unwrap_or_else(|| self.pool.resolved(name, address))
            };
            *known = addresses.into_iter().map(connection).collect();
        });
    }
}
