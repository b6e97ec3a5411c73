//! The member list, and the short methods of the Maintenance service.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::etcdserverpb::{
    DefragmentRequest, DefragmentResponse, Member, MemberListRequest, MemberListResponse,
    MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};
use quorate_proto::map::voters;
use quorate_proto::v1::{Failure, MapKeyspace, MapNode, MapShard, TransferLeaderRequest};
use quorate_proto::version::ETCD_URLS_LEVEL;
use quorate_raft::NodeId;
use quorate_router::context::read_timeout;
use quorate_service::cluster::transfer::transfer;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::alarms::{self, Alarm};
use crate::keyspace::Call;
use crate::shards::EtcdShards;
use crate::status::verbatim;

/// How long the other nodes' answers are reused.
const MEMBERS_TTL: Duration = Duration::from_secs(1);

/// URLs by node.
type Urls = BTreeMap<u64, Vec<String>>;

/// The last URLs that each node has reported, for a cluster whose map does not have them yet.
#[derive(Default)]
pub(crate) struct Members(Mutex<(Option<Instant>, Urls)>);

impl Members {
    pub async fn list(
        &self,
        call: Call<'_>,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, Failure> {
        let header = call.header(&call.state(!request.linearizable).await?);
        let map = call.node_ctx.map()?;
        let nodes: Vec<&MapNode> = map.proto().nodes.iter().filter(|it| !it.is_gone()).collect();
        let (name, mut urls) = (&*call.keyspace.name, Urls::new());
        if map.cluster_version() < ETCD_URLS_LEVEL {
            urls = self.ask(&call, &nodes).await?;
        }
        for node in &nodes {
            if let Some(announced) = node.etcd_urls.get(name) {
                urls.insert(node.id, announced.split(',').map(str::to_owned).collect());
            }
        }
        urls.insert(call.node_ctx.node.0, call.node_ctx.config.etcd_urls(name));
        let scheme = if call.node_ctx.config.peer_ca.is_some() { "https" } else { "http" };
        let member = |node: &MapNode| {
            Some(Member {
                id: node.id,
                name: format!("n{}", node.id),
                peer_ur_ls: vec![format!("{scheme}://{}", node.peer_address)],
                client_ur_ls: urls.get(&node.id).filter(|urls| !urls.is_empty())?.clone(),
            })
        };
        Ok(MemberListResponse { header, members: nodes.into_iter().filter_map(member).collect() })
    }

    async fn ask(&self, call: &Call<'_>, nodes: &[&MapNode]) -> Result<Urls, Failure> {
        let deadline = call.context.deadline;
        let late = |_| read_timeout("the other members");
        let (asked, urls) = &mut *timeout_at(deadline, self.0.lock()).await.map_err(late)?;
        if asked.is_none_or(|at| at.elapsed() >= MEMBERS_TTL) {
            let ask = |node: &&MapNode| {
                let urls = EtcdShards::urls(&call.node_ctx, NodeId(node.id), &call.keyspace.name);
                timeout_at(deadline, urls)
            };
            let answers = nodes.iter().zip(join_all(nodes.iter().map(ask)).await);
            urls.extend(answers.filter_map(|(node, answer)| Some((node.id, answer.ok()??))));
            // A short deadline must not hide members from the next caller.
            *asked = Some(Instant::now()).filter(|now| *now < deadline);
        }
        Ok(urls.clone())
    }
}

fn definition(call: &Call<'_>) -> Result<MapKeyspace, Failure> {
    Ok(call.node_ctx.map()?.proto().keyspace(call.id).cloned().unwrap_or_default())
}

pub(crate) async fn status(call: Call<'_>, _: StatusRequest) -> Result<StatusResponse, Failure> {
    let (state, keyspace) = (call.state(true).await?, definition(&call)?);
    let no_leader = (state.leader == 0).then(|| "etcdserver: no leader".to_owned());
    let alarms = alarms::raised(&call.node_ctx, &call.keyspace.name);
    Ok(StatusResponse {
        header: call.header(&state),
        version: call.node_ctx.config.etcd_version.to_string(),
        db_size: state.bytes.cast_signed(),
        leader: state.leader,
        raft_index: state.index.max(state.revision),
        raft_term: state.term,
        raft_applied_index: state.index.max(state.revision),
        errors: no_leader.into_iter().chain(alarms.into_iter().flat_map(Alarm::errors)).collect(),
        db_size_in_use: state.bytes.cast_signed(),
        db_size_quota: keyspace.settings().max_bytes.try_into().unwrap_or(i64::MAX),
    })
}

pub(crate) async fn defragment(
    call: Call<'_>,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Failure> {
    Ok(DefragmentResponse { header: call.plain_header().await? })
}

pub(crate) async fn move_leader(
    call: Call<'_>,
    MoveLeaderRequest { target_id }: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Failure> {
    let map = call.node_ctx.map()?;
    let is_voter = |it: &&MapShard| voters(&it.replicas).any(|voter| voter.node_id == target_id);
    let bad = || verbatim(Code::FailedPrecondition, "etcdserver: bad leader transferee");
    let shard = map.proto().shards_in(call.id).iter().find(is_voter).ok_or_else(bad)?.id;
    let request = TransferLeaderRequest { shard, to_node_id: target_id, ..Default::default() };
    transfer(&call.node_ctx, &call.context, request).await?;
    Ok(MoveLeaderResponse { header: call.plain_header().await? })
}
