//! Workers that run a workload against a cluster and record its history.
//!
//! As in Jepsen, a *process* is a logical client with at most one request in flight.

mod coordination;
mod crdt;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_checker::crdt::Demand;
use quorate_checker::{Ack, FaultState, Header, History, Recorder, Request, Response, Scan, Step};
use quorate_client::TlsFiles;
use quorate_proto::v1::Partitioner;
use tokio::task::JoinHandle;
use tokio::time::Interval;

use crate::clients::{
    ClientKind, Completion, Etcd, Native, Plain, WorkerClient, channels, config, native,
};
use crate::cluster::TIMEOUT;
use crate::keyspace::{self, Keyspace};
use crate::transactions::TxnCounts;
use crate::wait::try_until;
use crate::workload::{Generator, PROCESSES_MAX, Workload};

/// Up to this many keys, the final reads fetch each key individually as well as by scan.
const READ_AGAIN: usize = 2_000;

/// How long the final scan may keep failing before that is a violation.
const UNREADABLE: Duration = Duration::from_secs(60);

/// The number of processes for the final reads.
const READERS: u64 = 16;

/// The default number of processes.
const PROCESSES: u64 = 24;

/// The maximum number of processes derived from a rate.
const WAITING_MAX: f64 = 5_000.0;

/// One process in this many asks only for a quorum, and so keeps writing while a voter is down. It
/// is coprime to the number of client kinds.
const QUORUM_EVERY: u64 = 5;

/// When a process sends its next request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// Closed loop: this long after the previous response.
    ClosedLoop(Duration),
    /// Open loop: at this total rate per second. Requests are delayed while all processes are busy,
    /// so use [`processes_for_rate`].
    OpenLoop(f64),
}

/// Returns the number of processes that sustains `rate` even if every request times out.
#[must_use]
pub fn processes_for_rate(rate: f64, timeout: Duration) -> u64 {
    PROCESSES.max((rate * timeout.as_secs_f64()).ceil().min(WAITING_MAX) as u64)
}

/// The configuration of the workers.
#[derive(Clone, Debug)]
pub struct LoadConfig {
    /// The workload.
    pub workload: Workload,
    /// The number of processes.
    pub processes: u64,
    /// The seed, which determines the requests but not their timing.
    pub seed: u64,
    /// The request pacing.
    pub pace: Pace,
    /// The request timeout of native clients, including retries.
    pub timeout: Duration,
    /// The kinds of client, assigned to processes round-robin.
    pub clients: Vec<ClientKind>,
    /// The prefix of all keys. No key with this prefix may exist yet.
    pub prefix: String,
    /// The clients' TLS files, if any.
    pub tls: Option<TlsFiles>,
    /// The keyspace, which must exist, or `None` for the default one.
    pub keyspace: Option<Keyspace>,
    /// The addresses at which the keyspace is served through the etcd API, if it is.
    pub etcd: Vec<String>,
    /// The acknowledgement level that most processes request.
    pub ack: Ack,
    /// In a CRDT keyspace, the fewest copies that most processes request.
    pub min_copies: Demand,
    /// Whether lock holders omit their fences, which must lead to a violation.
    pub unfenced: bool,
}

impl LoadConfig {
    /// Creates the default configuration for a workload.
    #[must_use]
    pub fn new(workload: Workload, seed: u64) -> LoadConfig {
        LoadConfig {
            workload,
            processes: PROCESSES,
            seed,
            pace: Pace::ClosedLoop(Duration::from_millis(4)),
            timeout: Duration::from_secs(4),
            clients: workload.clients().to_vec(),
            prefix: "w/".to_owned(),
            tls: None,
            keyspace: None,
            etcd: Vec::new(),
            ack: Ack::Quorum,
            min_copies: Demand::One,
            unfenced: false,
        }
    }

    /// Returns the keyspace as requests name it.
    pub(crate) fn keyspace_name(&self) -> &'static str {
        self.keyspace.map_or("", |_| keyspace::NAME)
    }

    fn etcd_client(&self) -> Option<Etcd> {
        let nodes = channels(&self.etcd, self.tls.as_ref());
        (!nodes.is_empty()).then(|| Etcd::new(nodes, self.timeout))
    }

    fn generator(&self, process: u64) -> Generator {
        let ack = if process % QUORUM_EVERY == 1 { Ack::Quorum } else { self.ack };
        let listed = self.keyspace.is_some_and(|it| it.partitioner == Partitioner::List);
        Generator::new(self.workload, &self.prefix, process, self.seed).listed(listed).ack(ack)
    }
}

type Out = Recorder<BufWriter<File>>;

/// A running set of client processes.
pub struct Workers {
    shared: Arc<WorkerState>,
    tasks: Vec<JoinHandle<()>>,
    /// The processes that run until the final reads.
    watchers: Vec<JoinHandle<()>>,
    endpoints: Vec<String>,
    load: LoadConfig,
    path: PathBuf,
}

struct WorkerState {
    recorder: Out,
    stop: AtomicBool,
    heavy: AtomicBool,
    last_written_shard: AtomicU64,
    /// When the last early write was invoked, by shard and leader.
    last_early_writes: Mutex<BTreeMap<(u64, u64), Instant>>,
    tally: Arc<OpCounters>,
    transactions: Mutex<TxnCounts>,
    frontier: Mutex<coordination::Frontier>,
    /// The number of acknowledged CRDT updates, by serving node.
    updates: Mutex<BTreeMap<u64, u64>>,
    /// Descriptions of malformed responses.
    violations: Mutex<Vec<String>>,
    /// Every key accessed so far.
    keys: Mutex<BTreeSet<String>>,
    ticker: Option<tokio::sync::Mutex<Interval>>,
}

impl WorkerState {
    /// Waits until a process may send its next request. Returns `false` if it must stop.
    async fn next_turn(&self) -> bool {
        if self.stop.load(Ordering::SeqCst) {
            return false;
        }
        if let Some(ticker) = &self.ticker {
            ticker.lock().await.tick().await;
        }
        true
    }
}

/// Operation counts by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Received a response.
    pub answered: u64,
    /// Definitely not applied.
    pub failed: u64,
    /// Unknown outcome.
    pub unknown: u64,
}

/// Live operation counters.
#[derive(Debug, Default)]
pub struct OpCounters([AtomicU64; 3]);

impl OpCounters {
    /// Returns the current counts.
    #[must_use]
    pub fn now(&self) -> OpCounts {
        let [answered, failed, unknown] =
            self.0.each_ref().map(|count| count.load(Ordering::Relaxed));
        OpCounts { answered, failed, unknown }
    }
}

/// The result of a workload.
#[derive(Debug)]
pub struct Recorded {
    /// The history, as written to its file.
    pub history: History,
    /// Descriptions of malformed responses and failed final reads.
    pub violations: Vec<String>,
}

impl Workers {
    /// Starts the processes against these client addresses.
    ///
    /// # Errors
    /// Fails if the history cannot be written.
    ///
    /// # Panics
    /// If an address is invalid.
    pub fn start(
        endpoints: Vec<String>,
        load: LoadConfig,
        header: &Header,
        history: &Path,
    ) -> io::Result<Workers> {
        let recorder = Recorder::new(BufWriter::new(File::create(history)?), header)?;
        let ticker = match load.pace {
            Pace::OpenLoop(rate) => {
                Some(tokio::time::interval(Duration::from_secs_f64(1.0 / rate)))
            }
            Pace::ClosedLoop(_) => None,
        };
        let shared = Arc::new(WorkerState {
            recorder,
            stop: AtomicBool::new(false),
            heavy: AtomicBool::new(false),
            last_written_shard: AtomicU64::new(0),
            last_early_writes: Mutex::default(),
            tally: Arc::default(),
            transactions: Mutex::default(),
            frontier: Mutex::default(),
            updates: Mutex::default(),
            violations: Mutex::default(),
            keys: Mutex::default(),
            ticker: ticker.map(tokio::sync::Mutex::new),
        });
        let mut workers = Workers {
            shared,
            tasks: Vec::new(),
            watchers: Vec::new(),
            endpoints,
            load,
            path: history.to_owned(),
        };
        match workers.load.workload {
            Workload::Crdt(kind) => workers.spawn_crdt(kind),
            Workload::Coordination(subject) => workers.spawn_coordination(subject),
            _ => workers.spawn(),
        }
        Ok(workers)
    }

    fn spawn(&mut self) {
        let (clients, nodes) =
            (self.load.clients.clone(), channels(&self.endpoints, self.load.tls.as_ref()));
        let config = config(&self.endpoints, self.load.tls.as_ref()).timeout(self.load.timeout);
        let name = self.keyspace();
        let has_readers = self.load.keyspace.is_some_and(|keyspace| keyspace.readers > 0);
        let connect = |kind| {
            // Half of the native clients prefer the read replicas.
            let locality = (has_readers && kind == ClientKind::Unary).then_some(keyspace::READER);
            native(config.clone().locality(locality), kind).keyspace(name)
        };
        let stream = connect(ClientKind::Pipeline);
        // Session tokens and flushes belong to a client, so they need one client per process.
        let alone = self.load.workload == Workload::Session || self.load.ack == Ack::Leader;
        // Otherwise processes share clients, to keep an open loop from exhausting connections.
        let mut unary = BTreeMap::new();
        for process in 0..self.load.processes {
            let kind = clients[process as usize % clients.len()];
            let (nodes, seed) = (nodes.clone(), self.load.seed ^ process);
            let sender = match kind {
                ClientKind::Etcd => WorkerClient::Etcd(self.load.etcd_client().expect("listeners")),
                ClientKind::Retrying | ClientKind::Once => {
                    let retries = kind == ClientKind::Retrying;
                    WorkerClient::Plain(Box::new(Plain::new(nodes, name, retries, seed)))
                }
                ClientKind::Pipeline | ClientKind::Unary => {
                    let client = match kind {
                        ClientKind::Pipeline if !alone => stream.clone(),
                        ClientKind::Unary if !alone => {
                            let client = unary.entry(process % PROCESSES);
                            client.or_insert_with(|| connect(kind)).clone()
                        }
                        _ => connect(kind),
                    };
                    WorkerClient::Native(Native::new(client, nodes, process % 4 < 2))
                }
            };
            let generator = self.load.generator(process);
            let process = Process { number: process, sender, shared: self.shared.clone() };
            self.tasks.push(tokio::spawn(process.run(generator, self.load.pace)));
        }
    }

    /// Returns the name of the workload's keyspace, which is empty for the default one.
    pub(crate) fn keyspace(&self) -> &'static str {
        self.load.keyspace_name()
    }

    /// Returns the shard that last acknowledged a write. Busier shards are more likely.
    pub(crate) fn last_written_shard(&self) -> u64 {
        self.shared.last_written_shard.load(Ordering::Relaxed)
    }

    /// Whether the workload has early writes, but this leader acknowledged none invoked after
    /// `since`.
    pub(crate) fn missed_early_writes(&self, shard: u64, leader: u64, since: Instant) -> bool {
        let last = self.shared.last_early_writes.lock().get(&(shard, leader)).copied();
        self.load.ack == Ack::Leader && last.is_none_or(|invoked| invoked < since)
    }

    /// Makes half of the native clients write large values without think time.
    pub fn set_heavy(&self, heavy: bool) {
        self.shared.heavy.store(heavy, Ordering::SeqCst);
    }

    /// Waits for `more` further responses. Returns `false` on timeout.
    pub async fn wait_for_responses(&self, more: u64) -> bool {
        let enough = self.tally().answered + more;
        let answered = || async { (self.tally().answered >= enough).then_some(()) };
        try_until(TIMEOUT, answered).await.is_some()
    }

    /// Returns the counts of completed operations.
    #[must_use]
    pub fn tally(&self) -> OpCounts {
        self.shared.tally.now()
    }

    /// Returns the counts of completed transactions.
    pub(crate) fn transactions(&self) -> TxnCounts {
        self.shared.transactions.lock().clone()
    }

    /// Returns a handle to the live counters.
    #[must_use]
    pub fn counter(&self) -> Arc<OpCounters> {
        self.shared.tally.clone()
    }

    /// Records a fault event. `restarts` lists the nodes that it killed, which must not have been
    /// restarted yet.
    pub fn record_fault(&self, kind: &str, target: &str, state: FaultState, restarts: &[u64]) {
        self.shared.recorder.fault(kind, target, state, restarts);
    }

    /// Records the sides of a [`Connectivity`](quorate_checker::Connectivity) event.
    pub(crate) fn record_connectivity(&self, sides: Vec<Vec<u64>>) {
        self.shared.recorder.connectivity(sides);
    }

    /// Stops the processes after their current requests.
    pub(crate) async fn stop(&mut self) {
        self.shared.stop.store(true, Ordering::SeqCst);
        for task in std::mem::take(&mut self.tasks) {
            task.await.expect("a process does not panic");
        }
    }

    /// Stops the processes, performs the final reads, and returns the history.
    ///
    /// # Errors
    /// Fails if the history cannot be written or read back.
    ///
    /// # Panics
    /// If a process panicked.
    pub async fn finish(mut self) -> io::Result<Recorded> {
        self.stop().await;
        match self.load.workload {
            Workload::Crdt(kind) => self.read_replicas(kind).await,
            Workload::Coordination(subject) => self.finish_coordination(subject).await,
            _ => self.read_all().await,
        }
        let Ok(shared) = Arc::try_unwrap(self.shared) else {
            unreachable!("the processes that shared it have ended");
        };
        drop(shared.recorder.finish()?);
        let history = History::read(BufReader::new(File::open(&self.path)?));
        let history = history.map_err(io::Error::other)?;
        Ok(Recorded { history, violations: shared.violations.into_inner() })
    }

    /// Performs the final reads: an audit of a bank, a full scan, then gets for at least the keys
    /// that the scan did not return.
    async fn read_all(&self) {
        let tls = self.load.tls.as_ref();
        let client = native(
            config(&self.endpoints, tls).timeout(Duration::from_secs(30)),
            ClientKind::Pipeline,
        );
        let nodes = channels(&self.endpoints, tls);
        let reader = |number: u64| Process {
            number: PROCESSES_MAX + number,
            sender: WorkerClient::Native(Native::new(
                client.keyspace(self.keyspace()),
                nodes.clone(),
                false,
            )),
            shared: self.shared.clone(),
        };
        if self.load.workload == Workload::Bank {
            let audit = || async {
                let end = reader(0).execute(self.load.generator(0).audit()).await;
                matches!(end, Completion::Ok(_)).then_some(())
            };
            if try_until(UNREADABLE, audit).await.is_none() {
                self.shared.violations.lock().push("the final audit failed".to_owned());
            }
        }
        let mut left = std::mem::take(&mut *self.shared.keys.lock());
        let few = left.len() <= READ_AGAIN;
        let (mut scanner, mut after, mut answered) = (reader(0), None, Instant::now());
        let is_readable = loop {
            if answered.elapsed() >= UNREADABLE {
                break false;
            }
            let prefix = self.load.prefix.clone();
            let page = Scan { prefix, after: after.clone(), ..Scan::default() };
            let Completion::Ok(answer) = scanner.execute(page.into()).await else {
                tokio::time::sleep(Duration::from_millis(500)).await;
                continue;
            };
            answered = Instant::now();
            if !few {
                for row in answer.rows() {
                    left.remove(&row.key);
                }
            }
            if !answer.more {
                break true;
            }
            after = answer.rows().map(|row| row.key.clone()).max().or(after);
        };
        if !is_readable {
            let what = format!("the final scan failed after key {after:?}");
            self.shared.violations.lock().push(what);
            return;
        }
        let left: Vec<String> = left.into_iter().collect();
        let share = left.len().div_ceil(READERS as usize).max(1);
        let readers = (1..).zip(left.chunks(share)).map(|(number, keys)| {
            let (mut reader, keys) = (reader(number), keys.to_vec());
            tokio::spawn(async move {
                for key in keys {
                    reader.execute(Step::get(key).into()).await;
                }
            })
        });
        for reader in readers.collect::<Vec<_>>() {
            reader.await.expect("a reader does not panic");
        }
    }
}

/// One logical client.
struct Process {
    number: u64,
    sender: WorkerClient,
    shared: Arc<WorkerState>,
}

impl Process {
    async fn run(mut self, mut generator: Generator, pace: Pace) {
        let fills = self.number % 4 < 2 && matches!(self.sender, WorkerClient::Native(_));
        while self.shared.next_turn().await {
            let heavy = fills && self.shared.heavy.load(Ordering::SeqCst);
            let request = generator.next(heavy);
            if !self.sender.supports(&request) {
                continue;
            }
            let end = self.execute(request.clone()).await;
            generator.note(&request, &end);
            if let (Pace::ClosedLoop(time), false) = (pace, heavy) {
                tokio::time::sleep(time).await;
            }
        }
    }

    /// Executes a request and records its invocation and completion.
    async fn execute(&mut self, request: Request) -> Completion {
        for step in &request.steps {
            let mut keys = self.shared.keys.lock();
            if !keys.contains(&step.key) {
                keys.insert(step.key.clone());
            }
        }
        let pending = self.shared.recorder.invoke(self.number, request.clone());
        let invoked = Instant::now();
        let end = self.sender.execute(&request).await;
        let counted = match end.clone() {
            Completion::Ok(answer) => {
                if let Some(shard) = shard_of(&answer).filter(|_| request.writes()) {
                    self.shared.last_written_shard.store(shard, Ordering::Relaxed);
                }
                if let Some(entry) = answer.early {
                    self.shared.last_early_writes.lock().insert((entry.shard, entry.node), invoked);
                }
                pending.ok(answer, None);
                0
            }
            Completion::Fail(reason) => {
                pending.fail(reason);
                1
            }
            Completion::Info(reason, write) => {
                pending.info(reason, write);
                2
            }
            Completion::Malformed(why) => {
                self.shared.violations.lock().push(format!("{request}: {why}"));
                pending.info(why, None);
                2
            }
        };
        if request.transaction.is_some() {
            self.shared.transactions.lock().add(&request, &end);
        }
        self.shared.tally.0[counted].fetch_add(1, Ordering::Relaxed);
        end
    }
}

fn shard_of(answer: &Response) -> Option<u64> {
    answer.early.map(|entry| entry.shard).or_else(|| Some(answer.parts.first()?.receipt?.shard))
}
