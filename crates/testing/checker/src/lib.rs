//! A consistency checker for key-value histories, in the style of Jepsen.
//!
//! A [`Recorder`] records a run as a [`History`], and [`check`] returns a [`Report`] with a
//! [`Verdict`]. The checker shares no code with the server. It relies only on client responses
//! and, if [provided](History::resolve), on the committed log.
//!
//! | Anomaly | Check |
//! |---|---|
//! | A key's operations are not linearizable | `linearizable` |
//! | Revisions contradict values, conditions or real time | `versions` |
//! | A read of an unwritten, aborted (G1a) or intermediate (G1b) value | `origins` |
//! | A write was applied twice | `origins` |
//! | Transactions form a dependency cycle (G0, G1c, G2) | `transactions` |
//! | An acknowledged element is missing from its list | `lists` |
//! | Transfers changed the sum of all accounts | `totals` |
//! | An increment was lost or repeated | `counters` |
//! | A scan misses an element of a set | `sets` |
//! | A response does not match its shard at the receipt's index | `snapshots` |
//! | A session guarantee is violated | `sessions` |
//! | A receipt overstates freshness | `receipts` |
//! | The log lacks an acknowledged write, or has an unexplained one | `log` |
//! | A write claims too few copies for its level, or more than it can have | `copies` |
//! | A failover loses more than the loss window, or a flushed write | `early_writes` |
//! | An append is duplicated or out of order | `lanes` |
//! | A CRDT keyspace breaks any of its guarantees | `crdt` |
//! | A watch, cut, lease or lock breaks any of its guarantees | `coordination` |
//!
//! # History format
//!
//! A history is JSON lines: a header with the format version and workload, then events in time
//! order. Times are monotonic nanoseconds since the start of the run.
//!
//! ```json
//! {"quorate_history":1,"workload":"register","about":{"seed":"7"}}
//! {"invoke":{"at":1000,"process":0,"request":{"steps":[{"key":"a","do":{"put":5}}]}}}
//! {"ok":{"at":2000,"process":0,"answer":{"parts":[{"rows":[{"key":"a","revision":17}]}]}}}
//! {"invoke":{"at":2500,"process":1,"request":{"steps":[{"key":"a","do":{"put":6}}]}}}
//! {"fault":{"at":2600,"kind":"kill","target":"n1","state":"installed","restarts":[1]}}
//! {"info":{"at":9000,"process":1,"reason":"OUTCOME_UNKNOWN","write":"00a1/12"}}
//! {"invoke":{"at":9100,"process":0,"request":{"scan":{"prefix":"a"},"level":"stale"}}}
//! {"fail":{"at":9200,"process":0,"reason":"NO_LEADER"}}
//! ```
//!
//! - The **header** may require coverage for a valid verdict, as in
//!   `"asked":{"answered":100,"faults":["kill"]}`. The default is one `ok` operation. It may also
//!   give the keyspace's `replicas` and `async_lag_ns`.
//! - A **process** has one operation in flight. It completes with `ok` (a response, possibly a
//!   failed condition), `fail` (definitely not applied) or `info` (*indeterminate*: it may take
//!   effect at any later time). Retries and cancellation are part of the same operation. `write`
//!   is its session and sequence number, if any.
//! - A **request** has atomic `steps`, a `scan` of one page (several with `"joined":true`), an
//!   `append` or a `flush`; see [`Request`], [`Action`] and [`Expect`]. `level` defaults to
//!   linearizable, and `ack` to quorum. A step may have a condition, such as
//!   `"if":{"revision":17}`.
//! - A **response** (`answer`) has a part per shard, with an optional `receipt` such as
//!   `{"level":"linearizable","shard":3,"term":2,"index":17,"node":1}` and a row for each key's
//!   state *after* the request. A missing `value` was not reported; `null` or revision 0 means
//!   absent. `"applied":false` marks a failed condition. `"replayed":true` marks the cached
//!   response of an earlier attempt, from a retry or a cancellation. A non-transactional read has
//!   a part per key, which is empty if that read failed. A write may state its [`Durability`]. If
//!   it is not committed yet, it has an [`EarlyEntry`] instead of parts.
//! - A request with `"transaction":"one_shot"` or `"interactive"` is a **transaction** over any
//!   shards. It may have both `steps` and a `scan`, which runs last and reads its whole range. The
//!   response has one part without a receipt, and omits the range if it is replayed. Across shards
//!   a written row has no revision, so its `log_time` orders the versions of the key.
//! - If the header names a `crdt` type, requests and responses have only a [`crdt`] field.
//! - If it names a `subject`, they have only a `call` and a `reply`; see [`coordination`].
//! - A **fault** is recorded when it is `installed`, `skipped` or `undone`. `restarts` lists the
//!   nodes that it terminated, and must be recorded before they respond again.
//! - A **connectivity** event lists the `sides` between which no data passes; see [`Connectivity`].
//!
//! All keys are initially absent. The checks are strongest if no value is written twice to a key.

mod access;
mod ack;
mod attribution;
mod check;
pub mod coordination;
pub mod crdt;
mod entries;
mod event;
mod export;
mod history;
pub mod html;
mod indexed;
mod level;
mod operation;
mod recorder;
mod report;
mod request;
mod response;
mod step;
mod timeline;
mod value;

pub use ack::{Ack, Durability, EarlyEntry};
pub use check::{Options, check};
pub use event::{Connectivity, Coverage, Event, FEWER_VOTERS, Fault, FaultState, Header, VERSION};
pub use export::{elle, knossos, porcupine};
pub use history::{History, ReadError};
pub use level::Level;
pub use operation::{Decision, NEVER, Operation, Outcome};
pub use recorder::{Pending, Recorder};
pub use report::{AckCounts, Counts, CrdtCounts, Finding, Report, Verdict};
pub use request::{Request, Scan, TxnKind};
pub use response::{Part, Receipt, Response, Row};
pub use step::{Action, Expect, Step};
pub use value::{Content, Value};
