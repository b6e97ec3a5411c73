//! A minimal replica whose deliveries the test controls, and builders of requests.

use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::ids::Incarnation;
use quorate_proto::v1::{
    CrdtChange, CrdtType, CrdtValue, ReadRequest, Reason, UpdateRequest, crdt_change::Action,
};

use crate::{
    Applied, Cell, Changes, Command, Delta, Dot, Ledger, MemoryRows, Origin, Overlay, Refusal,
    Rejected, Schema, Update, View, cell_key,
};

pub const KEY: Bytes = Bytes::from_static(b"k");

#[derive(Clone, Default)]
pub struct Journal(pub Vec<Arc<Update>>);

impl Journal {
    fn deltas(&self) -> impl Iterator<Item = (Vec<u8>, Dot, &Delta)> {
        self.0.iter().flat_map(|it| {
            it.deltas.iter().map(|delta| (cell_key::encode(&it.key, &delta.member), it.dot, delta))
        })
    }
}

impl Overlay for Journal {
    fn next_cell(&self, from: &[u8]) -> Option<Vec<u8>> {
        self.deltas().map(|it| it.0).filter(|it| &it[..] >= from).min()
    }

    fn fold(&self, cell_key: &[u8], ledger: &Ledger, cell: &mut Cell) {
        let own = self.deltas().filter(|it| it.0 == cell_key && !ledger.frontier.contains(it.1));
        own.for_each(|(_, dot, delta)| cell.fold(dot, delta));
    }
}

#[derive(Clone)]
pub struct Site {
    pub schema: Schema,
    pub last: Dot,
    pub now_ms: u64,
    pub ledger: Ledger,
    pub rows: MemoryRows,
    pub journal: Journal,
    pub index: u64,
}

/// Creates the open writers 1 to `N`.
pub fn sites<const N: usize>(crdt_type: CrdtType) -> [Site; N] {
    let (last, now_ms, ledger, rows, journal, index) = Default::default();
    let schema = Schema { keyspace: 7, crdt_type };
    let mut site = Site { schema, last, now_ms, ledger, rows, journal, index };
    for writer in 1..=N as u64 {
        site.apply(&open(writer)).unwrap();
    }
    std::array::from_fn(|at| Site {
        last: Origin::new(at as u64 + 1, 0, 0, 0).dot(0),
        ..site.clone()
    })
}

impl Site {
    pub fn view(&mut self) -> View<'_, &mut MemoryRows> {
        let Self { schema, ledger, rows, journal, .. } = self;
        View { schema: *schema, ledger, rows, overlay: journal }
    }

    pub fn restart(&mut self) {
        let Origin { writer, generation, nonce } = self.last.origin;
        self.last = Origin::new(writer, generation, self.now_ms, nonce + 1).dot(0);
    }

    pub fn try_update(
        &mut self,
        key: Bytes,
        changes: Vec<CrdtChange>,
    ) -> Result<Arc<Update>, Refusal> {
        let request = UpdateRequest { key, changes, ..UpdateRequest::default() };
        let changes = Changes::parse(self.schema, &request).map_err(Refusal::Failed)?;
        let (writer, now_ms) = (self.last.origin.writer, self.now_ms);
        let deltas = self.view().prepare(&changes, writer, now_ms).unwrap()?;
        Ok(self.issue(request.key, deltas))
    }

    #[track_caller]
    pub fn update(&mut self, change: CrdtChange) -> Arc<Update> {
        self.try_update(KEY, vec![change]).unwrap()
    }

    #[track_caller]
    pub fn refusal(&mut self, change: CrdtChange) -> Reason {
        match self.try_update(KEY, vec![change]).unwrap_err() {
            Refusal::Failed(failure) => failure.reason(),
            Refusal::NeedsRights { .. } => Reason::NoRights,
        }
    }

    pub fn issue(&mut self, key: Bytes, deltas: Vec<Delta>) -> Arc<Update> {
        let mut heads = self.ledger.heads.clone();
        let unsettled = self.journal.0.iter().filter(|it| !self.ledger.frontier.contains(it.dot));
        unsettled.for_each(|update| heads.advance(update));
        self.last.sequence += 1;
        let update = Arc::new(Update::new(self.last, &heads, key, deltas));
        self.journal.0.push(update.clone());
        update
    }

    /// Takes an update if it is ready.
    pub fn receive(&mut self, update: &Arc<Update>) -> bool {
        let mut frontier = self.ledger.frontier.clone();
        frontier.merge(&self.journal.0.iter().map(|it| it.dot).collect());
        let is_ready = frontier.is_ready(update);
        self.journal.0.extend(is_ready.then(|| update.clone()));
        is_ready
    }

    pub fn pull(&mut self, other: &Self) {
        for update in &other.journal.0 {
            self.receive(update);
        }
    }

    /// Applies a command as it would come out of the log.
    pub fn apply(&mut self, command: &Command) -> Result<Applied, Rejected> {
        self.index += 1;
        let command = Command::from_proto(command.to_proto()).unwrap();
        self.ledger.apply(&command, self.index, &mut self.rows).unwrap()
    }

    /// Settles the journal, and drops what has settled.
    pub fn settle(&mut self) -> Applied {
        let applied = self.apply(&Command::Settle(self.journal.0.clone())).unwrap();
        self.journal.0.retain(|it| !self.ledger.frontier.contains(it.dot));
        applied
    }

    pub fn seal(&mut self) {
        self.settle();
        self.apply(&Command::Freeze { key: KEY }).unwrap();
        self.apply(&Command::SealKey { key: KEY, freeze_index: self.index, after: vec![] })
            .unwrap();
    }

    pub fn fill(&mut self, key: &Bytes, members: usize) {
        for member in 0..members {
            self.try_update(key.clone(), vec![add(&format!("{member:05}"))]).unwrap();
            self.settle();
        }
    }

    pub fn read(&mut self, key: Bytes) -> CrdtValue {
        self.view().read(&ReadRequest { key, ..ReadRequest::default() }).unwrap()
    }

    pub fn members(&mut self) -> Vec<Bytes> {
        self.read(KEY).entries.into_iter().map(|it| it.member).collect()
    }

    pub fn values(&mut self) -> Vec<Bytes> {
        self.read(KEY).entries.into_iter().flat_map(|it| it.values).collect()
    }

    pub fn context(&mut self) -> Bytes {
        self.read(KEY).entries.remove(0).context
    }

    pub fn cell(&mut self) -> Cell {
        self.view().cell(&KEY, &[]).unwrap()
    }
}

pub fn change(member: &str, action: Action) -> CrdtChange {
    CrdtChange { member: member.to_owned().into(), context: Bytes::new(), action: Some(action) }
}

pub fn increment(amount: i64) -> CrdtChange {
    change("", Action::Increment(amount))
}

pub fn add(member: &str) -> CrdtChange {
    change(member, Action::Add(true))
}

pub fn remove(member: &str) -> CrdtChange {
    change(member, Action::Remove(true))
}

pub fn put(value: impl Into<Bytes>) -> CrdtChange {
    change("", Action::Put(value.into()))
}

pub fn with(context: &Bytes, change: CrdtChange) -> CrdtChange {
    CrdtChange { context: context.clone(), ..change }
}

pub fn open(writer: u64) -> Command {
    Command::OpenWriter { writer, node: writer, incarnation: Incarnation(9) }
}

pub fn close(writer: u64, lost: bool) -> Command {
    Command::CloseWriter { writer, lost, after: Vec::new() }
}

pub fn erase(only_sealed: bool) -> Command {
    Command::Erase { key: KEY, only_sealed, after: Vec::new() }
}
