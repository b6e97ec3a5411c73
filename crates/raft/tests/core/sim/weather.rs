//! Background fault rates of a simulated cluster.

/// The longest delay of a stray message, in ticks.
pub const STRAY: u64 = 400;

/// A link of limited bandwidth queues the appends that it can send in this many ticks.
pub const QUEUE_TICKS: u64 = 300;

/// The rates and delays of faults.
#[derive(Clone, Copy, Debug)]
pub struct Weather {
    /// Messages lost, and messages doubled, of 1,000.
    pub loss: u64,
    pub doubled: u64,
    /// Longest ordinary delay of a message, in ticks.
    pub delay: u64,
    /// Whether messages overtake others on their way. On one connection they do not.
    pub overtaking: bool,
    /// Messages delayed by up to `STRAY` ticks, of 1,000: they arrive whole terms and process
    /// starts later.
    pub stray: u64,
    /// Appends of which a damaged copy arrives too, of 1,000.
    pub damaged: u64,
    /// The bytes of entries that a link carries in a tick; 0 = no limit.
    pub bandwidth: u64,
    /// Appends with more bytes of entries are lost without a report; 0 = no limit.
    pub largest: u64,
    /// Longest time of a write, and of the report of its completion, in ticks.
    pub disk: u64,
    pub report: u64,
    /// Longest time from handing out an entry to applying it, in ticks.
    pub apply: u64,
    /// Transfers of snapshots that fail, and installations that do, of 1,000.
    pub snapshot_failure: u64,
    /// Power failures right after a snapshot became durable, of 1,000.
    pub install_crash: u64,
}

impl Weather {
    pub const FINE: Weather = Weather {
        loss: 0,
        doubled: 0,
        delay: 1,
        overtaking: false,
        stray: 0,
        damaged: 0,
        bandwidth: 0,
        largest: 0,
        disk: 1,
        report: 0,
        apply: 1,
        snapshot_failure: 0,
        install_crash: 0,
    };

    /// The same, but a tenth of the snapshots fails.
    pub const FAIR: Weather = Weather { snapshot_failure: 100, ..Weather::FINE };
}

/// A planted bug of the simulated driver, which proves that a check can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// An acknowledgement is handled only when the next heartbeat is due.
    AcknowledgementsWaitForTheNextHeartbeat,
    /// Committed entries are never applied.
    AppliesNothing,
}
