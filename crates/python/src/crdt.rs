//! The requests of a CRDT keyspace.

use bytes::Bytes;
use futures::{TryStreamExt, stream};
use pyo3::prelude::*;
use quorate_client::api::CrdtType;
use quorate_client::crdt::{self, Predicate, Update};

use crate::arguments::{Copies, Data, Number, Range, Seconds, invalid, with};
use crate::call::{Call, Effect};
use crate::cursor::Cursor;
use crate::failure::Fault;
use crate::runtime::Owned;

/// `copies` and `timeout`.
type Write = (Option<Copies>, Option<Seconds>);

/// `exact`, `reads` and `timeout`.
type Read = (bool, Option<Copies>, Option<Seconds>);

macro_rules! reading {
    ($builder:expr, $read:expr) => {{
        let (exact, reads, timeout) = $read;
        let builder = with!($builder, reads: reads, timeout: timeout);
        if exact { builder.exact() } else { builder }
    }};
}

#[pyclass(frozen, module = "quorate._native")]
pub struct Crdt(pub Owned<crdt::Crdt>);

impl Crdt {
    /// The result is the value of a counter, in decimal.
    fn send(&self, update: Update, (copies, timeout): Write) -> Call {
        self.0.call(Effect::Write, |_| async move {
            let response = with!(update, copies: copies, timeout: timeout).await?;
            Ok(response.counter.unwrap_or_default().decimal)
        })
    }
}

#[pymethods]
impl Crdt {
    fn increment(&self, key: Data, by: i64, write: Write) -> Call {
        self.send(self.0.value.increment(key.0, by), write)
    }

    fn add(&self, key: Data, members: Vec<Data>, write: Write) -> Call {
        let members = members.into_iter().map(|member| member.0);
        self.send(members.fold(self.0.value.update(key.0), Update::add), write)
    }

    fn remove(&self, key: Data, members: Vec<Data>, write: Write) -> Call {
        let members = members.into_iter().map(|member| member.0);
        self.send(members.fold(self.0.value.update(key.0), Update::remove), write)
    }

    fn put(&self, key: Data, value: Data, context: Option<Data>, write: Write) -> Call {
        self.send(with!(self.0.value.put(key.0, value.0), context: context), write)
    }

    fn put_fields(&self, key: Data, fields: Vec<(Data, Data)>, write: Write) -> Call {
        let put = |update: Update, (field, value): (Data, Data)| update.put_field(field.0, value.0);
        self.send(fields.into_iter().fold(self.0.value.update(key.0), put), write)
    }

    fn clear(&self, key: Data, write: Write) -> Call {
        self.send(self.0.value.clear(key.0), write)
    }

    fn count(&self, key: Data, read: Read) -> Call {
        self.0.call(Effect::Read, |crdt| async move {
            Ok(reading!(crdt.get(key.0), read).count().await?)
        })
    }

    fn entries(&self, key: Data, kind: String, read: Read) -> Call {
        self.0.call(Effect::Read, |crdt| async move {
            let (mut pages, mut all) = (reading!(crdt.get(key.0), read).pages(), Vec::new());
            while let Some(page) = pages.next().await? {
                let found = match page.crdt_type() {
                    CrdtType::Set | CrdtType::GrowSet => "sets",
                    CrdtType::Register | CrdtType::Lww => "registers",
                    CrdtType::Map => "maps",
                    _ => "counters",
                };
                if found != kind {
                    let message = format!("the keyspace holds {found}, not {kind}");
                    return Err(Fault::local("invalid", "WRONG_KIND", &message));
                }
                let entries = page.value.unwrap_or_default().entries;
                all.extend(entries.into_iter().map(|it| (it.member, it.values, it.context)));
            }
            Ok(all)
        })
    }

    fn keys(&self, range: Range, read: Read) -> Cursor {
        let list = reading!(self.0.value.list(), read).start(range.0.start).end(range.0.end);
        let pages = stream::try_unfold(list.pages(), |mut pages| async move {
            pages.next().await.map(|page| Some((page?.values, pages)))
        });
        let keys = pages.map_ok(|values| stream::iter(values.into_iter().map(|it| Ok(it.key))));
        Cursor::start(&self.0.runtime, Bytes::len, || keys.try_flatten())
    }

    fn wait_for(
        &self,
        key: Data,
        threshold: (Option<Number>, Option<Number>, Option<Data>, Option<Number>),
        timeout: Option<Seconds>,
    ) -> PyResult<Call> {
        let predicate = match threshold {
            (Some(count), None, None, None) => Predicate::ValueAtLeast(count.0),
            (None, Some(sum), None, None) => Predicate::IncrementsAtLeast(sum.0),
            (None, None, Some(member), None) => Predicate::HasMember(member.0),
            (None, None, None, Some(size)) => Predicate::MembersAtLeast(size.0),
            _ => return invalid("pass exactly one of count, increments, member and size"),
        };
        let query = self.0.value.await_threshold(key.0, predicate);
        let query = match timeout {
            Some(Seconds(wait)) if wait.is_zero() => query.no_wait(),
            timeout => with!(query, timeout: timeout),
        };
        Ok(self.0.call(Effect::Read, |_| async move { Ok(query.await?.reached) }))
    }

    fn seal(&self, key: Data, timeout: Option<Seconds>) -> Call {
        let seal = with!(self.0.value.seal(key.0), timeout: timeout);
        self.0.call(Effect::Write, |_| async move { Ok(seal.await.map(drop)?) })
    }

    fn erase(&self, key: Data, timeout: Option<Seconds>) -> Call {
        let erase = with!(self.0.value.erase(key.0), timeout: timeout);
        self.0.call(Effect::Write, |_| async move { Ok(erase.await.map(drop)?) })
    }
}
