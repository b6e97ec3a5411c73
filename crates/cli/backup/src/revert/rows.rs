//! Streams of rows in the order of their keys.

use futures::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use quorate_archive::Row;
use quorate_client::api::ScanRow;

use crate::error::{Error, Result};
use crate::transfer::{KeyRange, Source};

pub(super) type Rows<'a> = LocalBoxStream<'a, Result<Row>>;

/// The rows that two streams have for each key of either.
pub(super) type Pairs<'a> = LocalBoxStream<'a, Result<[Option<Row>; 2]>>;

/// Reads the source's keyspace at a cut, or else linearizably.
pub(super) fn scan(source: &Source, range: &KeyRange, at: Option<u64>) -> Rows<'static> {
    let row = |ScanRow { key, value, revision, expires_at_ms, lease_id, .. }| {
        Ok(Row { key, value, revision, expires_at_ms, lease_id, ..Row::default() })
    };
    let batches =
        stream::try_unfold(source.scan(0).within(range).at(at), move |mut scan| async move {
            Ok::<_, Error>(scan.next().await?.map(|rows| (stream::iter(rows).map(row), scan)))
        });
    batches.try_flatten().boxed_local()
}

pub(super) fn join<'a>(left: Rows<'a>, right: Rows<'a>) -> Pairs<'a> {
    let sides = [left, right].map(|rows| (rows.fuse(), None::<Row>));
    let pairs = stream::try_unfold(sides, |mut sides| async move {
        for (rows, next) in sides.iter_mut().filter(|(_, next)| next.is_none()) {
            *next = rows.try_next().await?;
        }
        let keys = sides.iter().flat_map(|(_, next)| next).map(|row| &row.key);
        let Some(key) = keys.min().cloned() else { return Ok(None) };
        let pair = sides.each_mut().map(|(_, next)| next.take_if(|row| row.key == key));
        Ok(Some((pair, sides)))
    });
    pairs.boxed_local()
}
