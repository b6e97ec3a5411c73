//! The parts of the Cluster, Maintenance and Auth services that clients need.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::alarm_request::AlarmAction;
use quorate_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, AuthStatusRequest, AuthStatusResponse,
    AuthenticateRequest, AuthenticateResponse, Member, MemberListRequest, MemberListResponse,
    StatusRequest, StatusResponse,
};
use quorate_proto::v1::{AuthMode, Failure, MapKeyspace, MapNode, Reason};
use quorate_raft::NodeId;
use quorate_router::context::read_timeout;
use quorate_router::keyspace::over_quota;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::keyspace::Call;
use crate::shards::EtcdShards;

/// How long the other nodes' answers are reused.
const MEMBERS_TTL: Duration = Duration::from_secs(1);

/// URLs by node.
type Urls = BTreeMap<u64, Vec<String>>;

/// The last URLs that each node has reported. A node that is down thus stays a member.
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
}

fn definition(call: &Call<'_>) -> Result<MapKeyspace, Failure> {
    Ok(call.node_ctx.map()?.proto().keyspace(call.id).cloned().unwrap_or_default())
}

pub(crate) async fn alarm(call: Call<'_>, request: AlarmRequest) -> Result<AlarmResponse, Failure> {
    if request.action != AlarmAction::Get as i32 {
        let message = "alarms cannot be set or cleared; NOSPACE lasts while the keyspace is over \
                       its quota (kvctl keyspace alter --max-bytes)";
        return Err(Failure::of(Reason::NotOffered, message));
    }
    let is_raised = definition(&call)?.over_quota && request.alarm() != AlarmType::Corrupt;
    let alarm = AlarmMember { member_id: call.node_ctx.node.0, alarm: AlarmType::Nospace.into() };
    let alarms = is_raised.then_some(alarm).into_iter().collect();
    Ok(AlarmResponse { header: call.plain_header().await?, alarms })
}

pub(crate) async fn status(call: Call<'_>, _: StatusRequest) -> Result<StatusResponse, Failure> {
    let (state, keyspace) = (call.state(true).await?, definition(&call)?);
    let no_leader = (state.leader == 0).then(|| "etcdserver: no leader".to_owned());
    let no_space = keyspace.over_quota.then(|| over_quota(&keyspace).message);
    Ok(StatusResponse {
        header: call.header(&state),
        version: call.node_ctx.config.etcd_version.to_string(),
        db_size: state.bytes.cast_signed(),
        leader: state.leader,
        raft_index: state.revision,
        raft_term: state.term,
        raft_applied_index: state.revision,
        errors: no_leader.into_iter().chain(no_space).collect(),
        db_size_in_use: state.bytes.cast_signed(),
        db_size_quota: keyspace.settings().max_bytes.try_into().unwrap_or(i64::MAX),
    })
}

pub(crate) async fn auth_status(
    call: Call<'_>,
    _: AuthStatusRequest,
) -> Result<AuthStatusResponse, Failure> {
    let state = call.keyspace.middleware.guard().state().unwrap_or_default();
    let (enabled, auth_revision) = (state.mode() == AuthMode::Enabled, state.revision);
    Ok(AuthStatusResponse { header: call.plain_header().await?, enabled, auth_revision })
}

pub(crate) async fn authenticate(
    call: Call<'_>,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Failure> {
    let authorizer = call.keyspace.middleware.guard();
    if authorizer.state().is_none_or(|state| state.mode() != AuthMode::Enabled) {
        return Err(EtcdError::AuthNotEnabled.into());
    }
    let caller = call.context.caller.clone().unwrap_or_default();
    let user = authorizer.verify_password(&caller, &request.name, &request.password).await;
    let user = user.map_err(|failure| match failure.reason() {
        Reason::Unauthenticated => EtcdError::AuthFailed.into(),
        _ => failure,
    })?;
    let token = authorizer.issue_token(&user, call.node_ctx.config.login_ttl)?;
    Ok(AuthenticateResponse { header: call.plain_header().await?, token })
}
