//! etcd's alarms. None is stored: each lasts exactly as long as its cause.

use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use quorate_proto::map::voters;
use quorate_proto::v1::{Failure, MapShard, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::keyspace::over_quota;
use quorate_router::node_context::NodeContext;
use quorate_storage::DiskLevel;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::keyspace::Call;
use crate::status::verbatim;

/// A raised alarm.
pub(crate) struct Alarm {
    pub node: NodeId,
    pub kind: AlarmType,
    /// What is wrong, and the remedy.
    pub cause: String,
}

impl Alarm {
    /// Returns the text that etcd has among the errors of its status, and then the cause.
    pub fn errors(self) -> [String; 2] {
        [format!("memberID:{} alarm:{} ", self.node.0, self.kind.as_str_name()), self.cause]
    }
}

/// Returns the alarms of a keyspace that this node knows of.
pub(crate) fn raised(node_ctx: &NodeContext, name: &str) -> Vec<Alarm> {
    let (mut alarms, node) = (Vec::new(), node_ctx.node);
    let Some(map) = node_ctx.map.get() else { return alarms };
    let Some(keyspace) = map.proto().keyspace_named(name) else { return alarms };
    let Some(shard) = map.proto().shards_in(keyspace.id).first() else { return alarms };
    // An alarm is all that fails `etcdctl endpoint health` while reads succeed.
    if keyspace.is_passive() {
        let cause = "the keyspace is a standby; use the active cluster, or run `kvctl mirror \
                     switchover` or `kvctl mirror promote`";
        alarms.push(Alarm { node, kind: AlarmType::Standby, cause: cause.to_owned() });
    }
    if keyspace.over_quota {
        alarms.push(Alarm { node, kind: AlarmType::Nospace, cause: over_quota(keyspace).message });
    }
    let group = GroupId(shard.id);
    let local = node_ctx.engine.shards().get(group);
    let leader = local.as_ref().and_then(|it| it.leadership().leader);
    for node in blocking_disks(node_ctx, shard, leader) {
        let cause = format!(
            "the disk reserve of node {} is in use; delete keys and compact, or enlarge the disk",
            node.0
        );
        alarms.push(Alarm { node, kind: AlarmType::Nospace, cause });
    }
    if local.is_some_and(|it| it.has_damage()) || node_ctx.damaged.lock().contains_key(&group) {
        let cause = "this node's replica is damaged; `kvctl status` has details".to_owned();
        alarms.push(Alarm { node, kind: AlarmType::Corrupt, cause });
    }
    alarms
}

/// Returns the voters whose disks are full, if that keeps the shard from storing values.
fn blocking_disks(node_ctx: &NodeContext, shard: &MapShard, leader: Option<NodeId>) -> Vec<NodeId> {
    let level = |node: NodeId| match node == node_ctx.node {
        true => node_ctx.disk.level(),
        false => node_ctx.members.disk_level(node),
    };
    let (full, others): (Vec<NodeId>, Vec<NodeId>) = voters(&shard.replicas)
        .map(|voter| NodeId(voter.node_id))
        .partition(|node| level(*node) != DiskLevel::Ok);
    let working = others.iter().filter(|node| !node_ctx.members.is_down(**node)).count();
    let has_majority = 2 * working > full.len() + others.len();
    if has_majority && leader.is_none_or(|it| !full.contains(&it)) { Vec::new() } else { full }
}

pub(crate) async fn serve(call: Call<'_>, request: AlarmRequest) -> Result<AlarmResponse, Failure> {
    let (header, kind) = (call.plain_header().await?, request.alarm());
    let found = of_kind(&call, kind);
    match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => {}
        Ok(AlarmAction::Activate) if !found.is_empty() => {}
        Ok(AlarmAction::Deactivate) => wait_until_cleared(&call, kind).await?,
        _ => {
            let message = "an alarm cannot be raised by hand; to stop writes, run `kvctl keyspace \
                           mode NAME read-only`";
            return Err(Failure::of(Reason::NotOffered, message));
        }
    }
    let member = |it: &Alarm| AlarmMember { member_id: it.node.0, alarm: it.kind.into() };
    Ok(AlarmResponse { header, alarms: found.iter().map(member).collect() })
}

fn of_kind(call: &Call<'_>, kind: AlarmType) -> Vec<Alarm> {
    let mut alarms = raised(&call.node_ctx, &call.keyspace.name);
    alarms.retain(|it| kind == AlarmType::None || it.kind == kind);
    alarms
}

/// etcd's remedy disarms an alarm right after it has freed space, and then writes. Usage is
/// measured only every few seconds, so this waits for most of the request's time.
async fn wait_until_cleared(call: &Call<'_>, kind: AlarmType) -> Result<(), Failure> {
    let until = Instant::now() + call.context.remaining() * 9 / 10;
    let (mut maps, _parked) = (call.node_ctx.map.watch(), call.context.park());
    while !of_kind(call, kind).is_empty() {
        if !matches!(timeout_at(until, maps.changed()).await, Ok(Ok(()))) {
            break;
        }
    }
    of_kind(call, kind).first().map_or(Ok(()), |Alarm { kind, cause, .. }| {
        let text = format!("etcdserver: the alarm {} lasts, because {cause}", kind.as_str_name());
        Err(verbatim(Code::FailedPrecondition, &text))
    })
}
