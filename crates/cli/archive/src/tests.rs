//! Tests of the whole crate, and the helpers that they share.

mod codec;
mod corpus;
mod damage;
mod interruptions;
mod locations;
mod memory;
mod plans;
mod pruning;
mod s3;
mod server;

use std::collections::BTreeMap;

use futures::TryStreamExt;
use quorate_proto::v1::{CrdtRow, CrdtType, MapKeyspace};

use self::memory::Memory;
use crate::name::Name;
use crate::*;

/// The log time of this second after the epoch.
fn second(second: u64) -> u64 {
    (second * 1000) << 16 | 7
}

fn source(cluster: &str) -> Source {
    Source { cluster: cluster.into(), history: vec![1; 16].into() }
}

/// A keyspace, which has a CRDT type if it is named `votes`.
fn keyspace(id: u32, name: &str, base: bool) -> Keyspace {
    let crdt_type = if name == "votes" { CrdtType::Counter.into() } else { 0 };
    let definition = MapKeyspace { id, name: name.into(), crdt_type, ..MapKeyspace::default() };
    Keyspace { definition, base, ..Keyspace::default() }
}

/// A write of the only key, whose value is its second.
fn row(at: u64) -> Row {
    Row { key: "key".into(), value: at.to_string().into(), time: second(at), ..Row::default() }
}

fn cut(at: u64, keyspaces: Vec<Keyspace>) -> Commit {
    Commit { time: second(at), strict: true, max_revision: at, keyspaces, ..Commit::default() }
}

/// Commits a backup in which each plain keyspace changes at `at - 5` and at `at`.
async fn back_up(writer: &mut Writer, at: u64, keyspaces: Vec<Keyspace>) -> Result<Manifest> {
    for Keyspace { definition: MapKeyspace { id, crdt_type, .. }, base, .. } in &keyspaces {
        if *crdt_type == 0 {
            writer.change(*id, &row(at - 5)).await?;
            if *base {
                writer.base(*id, &row(at - 5)).await?;
            }
            writer.change(*id, &row(at)).await?;
        } else if *base {
            writer.crdt(*id, &CrdtRow { key: at.to_string().into(), ..CrdtRow::default() }).await?;
        }
    }
    writer.commit(cut(at, keyspaces)).await
}

async fn create(archive: &Archive) -> Result<Writer> {
    archive.create(source("a"), Selection::default()).await
}

/// Adds backups of `shop` and `votes` at these seconds, and returns the name of the chain.
async fn extend(mut writer: Writer, times: &[u64]) -> Result<String> {
    let mut result = Ok(writer.chain().to_owned());
    for at in times {
        let both = vec![keyspace(1, "shop", writer.last().is_none()), keyspace(2, "votes", true)];
        result = back_up(&mut writer, *at, both).await.map(|manifest| manifest.chain);
        if result.is_err() {
            break;
        }
    }
    writer.finish().await;
    result
}

async fn chain(archive: &Archive, times: &[u64]) -> String {
    extend(create(archive).await.unwrap(), times).await.unwrap()
}

fn query(at: Option<u64>, keyspaces: &[&str]) -> Query {
    let keyspaces = keyspaces.iter().map(ToString::to_string).collect();
    Query { at: at.map(second), chain: None, keyspaces }
}

/// Follows a plan, and returns the value in each keyspace, as in `shop=15 votes=10`.
async fn restore(archive: &Archive, query: &Query) -> Result<String> {
    let plan = archive.plan(query).await?;
    let mut state = BTreeMap::new();
    for KeyspacePlan { definition, base, changes, .. } in plan.keyspaces {
        if definition.crdt_type == 0 {
            let rows = archive.read::<Row>(&[base, changes].concat()).try_concat().await?;
            let last = rows.into_iter().rfind(|row| row.time <= plan.time).unwrap();
            state.insert(definition.name, last.value);
        } else {
            let rows = archive.read::<CrdtRow>(&base).try_concat().await?;
            assert_eq!(rows.len(), 1, "a plan has one copy");
            state.insert(definition.name, rows[0].key.clone());
        }
    }
    let state = state.iter().map(|(name, value)| format!("{name}={}", value.escape_ascii()));
    Ok(state.collect::<Vec<_>>().join(" "))
}

async fn latest(archive: &Archive) -> Result<String> {
    restore(archive, &Query::default()).await
}

async fn verify(archive: &Archive) -> Verification {
    archive.verify(None, &|done, total| assert!(done <= total)).await.unwrap()
}

async fn findings(archive: &Archive) -> Vec<String> {
    let chains = verify(archive).await.chains;
    chains.iter().flat_map(|it| &it.findings).map(Error::to_string).collect()
}

async fn leftovers(archive: &Archive) -> usize {
    verify(archive).await.chains.iter().map(|it| it.leftovers.len()).sum()
}

fn keep(chains: usize) -> PrunePolicy {
    PrunePolicy { keep: Some(chains), ..PrunePolicy::default() }
}

/// Asserts that the result is an error whose message contains `part`, and returns the message.
#[track_caller]
fn fails<T>(result: Result<T>, part: &str) -> String {
    let message = result.err().unwrap_or_else(|| panic!("no error with {part:?}")).to_string();
    assert!(message.contains(part), "{message:?} lacks {part:?}");
    message
}
