//! Conversion and validation of arguments.

use std::time::Duration;

use bytes::Bytes;
use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyDelta, PyString};
use quorate_client::api::condition::Expect;
use quorate_client::api::{self, AckLevel, ReadLevel, TxnRange};
use quorate_client::crdt::Replicas;
use quorate_client::level::LEVELS;
use quorate_client::txn;

/// Keeps deadlines from overflowing.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Calls each builder method whose argument was given.
macro_rules! with {
    ($builder:expr, $($method:ident: $argument:expr),+ $(,)?) => {{
        let mut builder = $builder;
        $(if let Some(argument) = $argument {
            builder = builder.$method(argument.0);
        })+
        builder
    }};
}

/// Calls the builder's `keep_ttl` if the flag is set.
macro_rules! keeping_ttl {
    ($builder:expr, $keep_ttl:expr) => {{
        let builder = $builder;
        if $keep_ttl { builder.keep_ttl() } else { builder }
    }};
}

pub(crate) use {keeping_ttl, with};

/// The `ttl`, `keep_ttl` and `lease` of a write.
pub type Lifetime = (Option<Seconds>, bool, Option<Number>);

macro_rules! argument {
    ($(#[$attribute:meta])* $name:ident($inner:ty), |$object:ident| $convert:expr) => {
        $(#[$attribute])*
        pub struct $name(pub $inner);

        impl FromPyObject<'_, '_> for $name {
            type Error = PyErr;

            fn extract($object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
                Ok($name($convert))
            }
        }
    };
}

argument! {
    /// A key or value. It is copied, so that the client's thread holds no Python object.
    Data(Bytes), |object| {
        if let Ok(text) = object.cast::<PyString>() {
            Bytes::copy_from_slice(text.to_str()?.as_bytes())
        } else if let Ok(bytes) = object.cast::<PyBytes>() {
            Bytes::copy_from_slice(bytes.as_bytes())
        } else if let Ok(bytes) = object.cast::<PyByteArray>() {
            bytes.to_vec().into()
        } else {
            let found = object.get_type().name()?;
            return Err(PyTypeError::new_err(format!("expected str or bytes, not {found}")));
        }
    }
}

argument! {
    /// An id, a revision, a log time or a limit.
    Number(u64), |object| {
        let number: i128 = object.extract()?;
        u64::try_from(number).or_else(|_| invalid(format!("{number} is not in 0 to 2**64 - 1")))?
    }
}

argument! {
    #[derive(Clone, Copy)]
    Seconds(Duration), |object| {
        let duration = match object.is_instance_of::<PyDelta>() {
            true => object.extract().ok(),
            false => Duration::try_from_secs_f64(object.extract()?).ok(),
        };
        match duration {
            Some(duration) if duration <= DURATION_MAX => duration,
            _ => return invalid(format!("the duration {} is not in 0 s to 100 years", *object)),
        }
    }
}

argument! {
    Level(ReadLevel), |object| {
        let rows = LEVELS.iter().chain([ReadLevel::Snapshot.row()]);
        let levels: Vec<_> = rows.map(|row| (row.name, row.level)).collect();
        choose("consistency", object.extract()?, &levels)?
    }
}

argument! {
    Ack(AckLevel), |object| {
        use AckLevel::{All, Leader, Quorum};
        choose("ack", object.extract()?, &[("leader", Leader), ("quorum", Quorum), ("all", All)])?
    }
}

argument! {
    Copies(Replicas), |object| {
        use Replicas::{All, Count, Majority, Settled};
        let rules = [("majority", Majority), ("all", All), ("settled", Settled)];
        match object.extract() {
            Ok(rule) => choose("a rule for replicas", rule, &rules)?,
            Err(_) => Count(object.extract()?),
        }
    }
}

argument! {
    /// From `(prefix, start, end)`.
    Range(TxnRange), |object| {
        let bound = |key: Option<Data>| key.map_or_else(Bytes::new, |key| key.0);
        match object.extract()? {
            (None, start, end) => TxnRange { start: bound(start), end: bound(end) },
            (Some(Data(prefix)), start, end) => {
                narrow(txn::prefix(prefix).into(), bound(start), bound(end))?
            }
        }
    }
}

argument! {
    /// From `(if_absent, if_present, if_revision, if_value)`.
    Condition(Option<(api::Condition,)>), |object| {
        let expect = match object.extract()? {
            (false, false, None, None) => return Ok(Condition(None)),
            (true, false, None, None) => Expect::Absent(true),
            (false, true, None, None) => {
                Expect::RevisionNotIn(api::RevisionList { revisions: vec![0] })
            }
            (false, false, Some(Number(revision)), None) => Expect::Revision(revision),
            (false, false, None, Some(Data(value))) => Expect::Value(value),
            _ => return invalid("pass only one of if_absent, if_present, if_revision and if_value"),
        };
        Some((api::Condition { expect: Some(expect) },))
    }
}

argument! {
    /// From `(consistency, max_staleness, at, timeout)`.
    Read((Option<Level>, Option<Seconds>, Option<Number>, Option<Seconds>)), |object| {
        match object.extract()? {
            read @ ((_, None, None, _)
            | (None | Some(Level(ReadLevel::Bounded)), _, None, _)
            | (None | Some(Level(ReadLevel::Snapshot)), None, _, _)) => read,
            _ => return invalid("max_staleness is for bounded reads, and at for snapshot reads"),
        }
    }
}

/// Returns the part of a prefix's range that lies within two bounds. An empty one is no bound.
fn narrow(prefix: TxnRange, start: Bytes, end: Bytes) -> PyResult<TxnRange> {
    if [&start, &end].iter().any(|key| !key.is_empty() && !key.starts_with(&prefix.start)) {
        return invalid("start and end are whole keys, and must begin with the prefix");
    }
    Ok(TxnRange {
        start: start.max(prefix.start),
        end: if end.is_empty() { prefix.end } else { end },
    })
}

pub fn invalid<T>(message: impl Into<String>) -> PyResult<T> {
    Err(PyValueError::new_err(message.into()))
}

pub fn choose<T: Copy>(what: &str, name: &str, choices: &[(&str, T)]) -> PyResult<T> {
    if let Some((_, choice)) = choices.iter().find(|(known, _)| *known == name) {
        return Ok(*choice);
    }
    let names: Vec<_> = choices.iter().map(|(known, _)| *known).collect();
    invalid(format!("{what} must be one of {}, not {name:?}", names.join(", ")))
}

/// Converts a limit of rows to that of the API, in which 0 means none.
pub fn row_limit(limit: Option<Number>) -> PyResult<u64> {
    match limit.map(|limit| limit.0) {
        Some(0) => invalid("limit must be at least 1, or None"),
        limit => Ok(limit.unwrap_or(0)),
    }
}

/// Returns `None` if there is a timeout and it passes first.
pub async fn within<T>(timeout: Option<Seconds>, future: impl Future<Output = T>) -> Option<T> {
    match timeout {
        Some(timeout) => tokio::time::timeout(timeout.0, future).await.ok(),
        None => Some(future.await),
    }
}
