//! `explain`: shows which nodes a command needs, without executing it.

use std::slice;

use bytes::Bytes;
use clap::Subcommand;

use super::crdt::delete::Deletion;
use super::crdt::{CrdtCommand, CrdtKeyspace, read, update};
use super::{cas, del, expire, get, incr, put, scan};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::explain_request::Operation;
use crate::wire::{
    AckLevel, ExplainRequest, ExplainResponse, ListKeysRequest, Partitioner, ReadLevel,
    ReadRequest, UpdateRequest,
};

/// The commands that can be explained, with their usual arguments.
#[derive(Debug, Subcommand)]
pub enum Explained {
    /// Store a value under a key
    Put(put::PutArgs),
    /// Print the value of a key
    Get(get::GetArgs),
    /// Delete keys
    Del(del::DelArgs),
    /// Store a value only if a condition holds
    Cas(cas::CasArgs),
    /// Add to an integer
    Incr(incr::IncrArgs),
    /// Set or remove the deadline of a key
    Expire(expire::ExpireArgs),
    /// Print keys and values
    Scan(scan::ScanArgs),
    #[command(flatten)]
    Crdt(CrdtCommand),
}

impl Explained {
    async fn keyspace(&self, context: &Context) -> Result<Option<CrdtKeyspace>> {
        let replica = match self {
            Self::Put(args) => args.crdt.update.replica,
            Self::Get(args) => args.crdt.replica,
            Self::Del(args) => args.crdt.update.replica,
            Self::Incr(args) => args.crdt.replica,
            Self::Scan(args) => args.crdt.replica,
            Self::Cas(_) | Self::Expire(_) => {
                return CrdtKeyspace::forbid(context).await.map(|()| None);
            }
            Self::Crdt(it) => return CrdtKeyspace::require(context, it.replica()).await.map(Some),
        };
        CrdtKeyspace::find(context, replica).await
    }

    /// Returns the key of each request. It is empty if the arguments alone define the request.
    fn keys(&self) -> Result<Vec<Bytes>, String> {
        match self {
            Self::Put(args) => args.encodings.keys(slice::from_ref(&args.key)),
            Self::Cas(args) => args.encodings.keys(slice::from_ref(&args.key)),
            Self::Incr(args) => args.encodings.keys(slice::from_ref(&args.key)),
            Self::Expire(args) => args.encodings.keys(slice::from_ref(&args.key)),
            Self::Get(args) => args.encodings.keys(&args.keys),
            Self::Del(args) if args.prefix.is_none() => args.encodings.keys(&args.keys),
            Self::Del(_) => {
                Err("del --prefix is a scan and a del of each key; explain those".into())
            }
            Self::Scan(_) | Self::Crdt(_) => Ok(vec![Bytes::new()]),
        }
    }

    /// Returns the lock that fences the write.
    fn lock(&self) -> Result<Option<Bytes>> {
        let (fence, encodings) = match self {
            Self::Put(args) => (&args.fence, args.encodings),
            Self::Del(args) => (&args.fence, args.encodings),
            Self::Cas(args) => (&args.fence, args.encodings),
            Self::Incr(args) => (&args.fence, args.encodings),
            Self::Expire(args) => (&args.fence, args.encodings),
            Self::Get(_) | Self::Scan(_) | Self::Crdt(_) => return Ok(None),
        };
        Ok(fence.decode(encodings.key_encoding)?.map(|(lock, _)| lock))
    }

    async fn explain(
        &self,
        context: &Context,
        keyspace: Option<&CrdtKeyspace>,
        key: Bytes,
    ) -> Result<ExplainResponse> {
        use CrdtCommand::{Add, Await, Erase, Remove, Seal};
        Ok(match (self, keyspace) {
            (Self::Put(args), Some(it)) => update::put(context, it, args)?.update.explain().await,
            (Self::Incr(args), Some(it)) => update::incr(it, args)?.update.explain().await,
            (Self::Get(args), Some(it)) => read::get_request(it, args, &key)?.explain().await,
            (Self::Scan(args), Some(it)) => read::scan_request(it, args)?.explain().await,
            (Self::Del(args), Some(it)) => Deletion::new(it, args)?.explain(&key).await,
            (Self::Crdt(command), Some(it)) => match command {
                Add(args) => update::add(it, args)?.update.explain().await,
                Remove(args) => update::remove(it, args)?.update.explain().await,
                Await(args) => args.request(it)?.explain().await,
                Seal(args) => it.handle.seal(args.key()?).explain().await,
                Erase(args) => it.handle.erase(args.key()?).explain().await,
            },
            _ => context.client.explain(self.plain_request(context, key)?).await,
        }?)
    }

    /// Returns why a plain keyspace would refuse the value. The node cannot tell, because a put and
    /// a delete are explained by the same request.
    async fn refusal(&self, context: &Context) -> Option<&'static str> {
        if !matches!(self, Self::Put(_) | Self::Cas(_) | Self::Incr(_)) {
            return None;
        }
        let map = context.wait_for("the cluster map", context.client.map()).await.ok()?;
        let keyspace =
            map.keyspace_named(context.client.keyspace_name()).filter(|it| !it.is_crdt())?;
        if keyspace.partitioner() == Partitioner::RoundRobin {
            return Some("only append stores values in a round-robin keyspace");
        }
        keyspace.over_quota.then_some("the keyspace is over its quota")
    }

    fn plain_request(&self, context: &Context, key: Bytes) -> Result<ExplainRequest> {
        // Only an unconditional put or del can be acknowledged early.
        let (ack, may_be_early) = match self {
            Self::Put(it) => {
                (it.write.ack(), !it.if_absent && !it.if_present && it.if_revision.is_none())
            }
            Self::Del(it) => (it.write.ack(), !it.if_absent && it.if_revision.is_none()),
            Self::Cas(it) => (it.write.ack(), false),
            Self::Incr(it) => (it.write.ack(), false),
            Self::Expire(it) => (it.write.ack(), false),
            Self::Get(_) | Self::Scan(_) | Self::Crdt(_) => (AckLevel::Unspecified, false),
        };
        let has = |option| context.global.has_option(option);
        let may_be_early = may_be_early && !has("lease") && !has("lock");
        let snapshot = (has("snapshot") || has("at")).then_some(ReadLevel::Snapshot);
        let ack = if ack == AckLevel::Leader && !may_be_early { AckLevel::Quorum } else { ack };
        let operation = match self {
            Self::Get(_) => Operation::Read(ReadRequest { key, ..Default::default() }),
            Self::Scan(args) => {
                let (start, end) = args.bounds()?;
                Operation::ListKeys(ListKeysRequest { start, end, ..Default::default() })
            }
            _ => Operation::Update(UpdateRequest { key, ..Default::default() }),
        };
        Ok(ExplainRequest {
            operation: Some(operation),
            level: snapshot.or(context.global.level()).unwrap_or_default().into(),
            ack: ack.into(),
            ..Default::default()
        })
    }
}

pub async fn run(context: &mut Context, command: &Explained) -> Result<Exit> {
    let keyspace = command.keyspace(context).await?;
    for key in command.keys().map_err(Failure::usage)? {
        let explained = Box::pin(command.explain(context, keyspace.as_ref(), key));
        let mut explanation = context.wait_for("a response", explained).await?;
        if explanation.available
            && let Some(refusal) = command.refusal(context).await
        {
            explanation.available = false;
            explanation.reason += &format!("; {refusal}");
        }
        context.output.explanation(&explanation)?;
    }
    if let Some(lock) = command.lock()? {
        let explained = Box::pin(command.explain(context, None, lock));
        let mut explanation = context.wait_for("a response", explained).await?;
        explanation.reason = "the shard of the lock checks the fence".to_owned();
        context.output.explanation(&explanation)?;
    }
    if context.global.has_option("lease") {
        context.remark("the write also needs a majority of the shard that stores the lease");
    }
    Ok(Exit::Done)
}
