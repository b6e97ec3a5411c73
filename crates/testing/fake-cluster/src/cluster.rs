//! The handle that starts and controls a fake cluster.

use std::net::TcpListener;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_proto::v1::ClusterMap;
use tokio::sync::oneshot;

use crate::node::{self, Shared};
use crate::state::{Calls, SeenWrite, State, Step, map_of};

/// A running fake cluster, which shuts down on drop.
pub struct FakeCluster {
    /// The node addresses, ordered by node id. Ids start at 1.
    pub addresses: Vec<String>,
    shared: Arc<Shared>,
    /// Stops the server thread on drop.
    _stop: oneshot::Sender<()>,
}

impl FakeCluster {
    /// Starts `nodes` nodes that all replicate one shard. No leader is reported, so clients assume
    /// that the first replica leads.
    ///
    /// # Panics
    ///
    /// If a socket or thread cannot be created.
    #[must_use]
    pub fn start(nodes: usize) -> FakeCluster {
        let bind = |_| {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
            listener.set_nonblocking(true).expect("a socket can be made not to block");
            listener
        };
        let listeners: Vec<TcpListener> = (0..nodes).map(bind).collect();
        let address = |listener: &TcpListener| {
            listener.local_addr().expect("a bound socket has an address").to_string()
        };
        let addresses: Vec<String> = listeners.iter().map(address).collect();
        let state = Mutex::new(State::new(&addresses));
        let shared = Arc::new(Shared { state, sockets: Mutex::default() });
        let (stop, stopped) = oneshot::channel();
        let serving = Arc::clone(&shared);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime can be made");
        std::thread::spawn(move || {
            runtime.block_on(async {
                for (id, listener) in (1..).zip(listeners) {
                    tokio::spawn(node::serve(id, listener, Arc::clone(&serving)));
                }
                // Returns an error when the cluster is dropped.
                let _ = stopped.await;
            });
        });
        FakeCluster { addresses, shared, _stop: stop }
    }

    /// Starts a single node, which is the leader.
    #[must_use]
    pub fn single() -> FakeCluster {
        let cluster = FakeCluster::start(1);
        cluster.state().leader = 1;
        cluster
    }

    /// Locks the shared state. The nodes block while the guard is held.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    /// Appends steps to a node's script. Each request consumes one step.
    pub fn script(&self, node: u64, steps: impl IntoIterator<Item = Step>) {
        self.state().script.entry(node).or_default().extend(steps);
    }

    /// Sets how a node handles all requests once its script is exhausted.
    pub fn always(&self, node: u64, step: Step) {
        self.always_on(node, Calls::All, step);
    }

    /// Sets how a node handles one kind of request once its script is exhausted.
    pub fn always_on(&self, node: u64, calls: Calls, step: Step) {
        self.state().always.insert((node, calls), step);
    }

    /// Returns all writes received, including failed writes.
    #[must_use]
    pub fn writes(&self) -> Vec<SeenWrite> {
        self.state().writes.clone()
    }

    /// Builds a map with `shards` shards, each replicated on every node in node order.
    #[must_use]
    pub fn map_of(&self, epoch: u64, shards: u64) -> ClusterMap {
        map_of(&self.addresses, epoch, shards)
    }
}
