//! Applies admin requests and node joins to the cluster map. All of them are safe to retry.

mod names;
mod shards;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::limits::REPLICAS_MAX;
use quorate_proto::order::Order;
use quorate_proto::v1::{
    BalanceOrder, ClusterMap, Failure, MaintainNodeRequest, MapNode, MapNodeState, MapReplica,
    RemoveNodeRequest, ReplaceNodeRequest,
};
use quorate_util::units::format_unix_ms;

use crate::constraints::{Shortage, new_reliance_on_absent, new_shortage};
use crate::failure::{bad_request, refused};
use crate::journals::loss_warning;
use crate::keyspaces;
use crate::maintenance;
use crate::moves::{cancel, mark_node_lost, rebalance};
use crate::pools::is_dropping;
use crate::recovery;
use crate::reports::{NodeReports, group_names, groups_on, holds_replicas, node_names};
use crate::tolerance::{eligible, unreachable_hint, usable_nodes};
use crate::zones::is_in;

pub use names::{id_for, rename};

/// The limit on labels per node, and on the bytes of a label's name or value.
const LABELS_MAX: usize = 64;

/// The end of the year 9999, in Unix milliseconds. Log time must be able to grow beyond it.
const ACCEPTED_TIME_MAX_MS: u64 = 253_402_300_799_999;

/// A message for the operator, or the reason for rejecting the request.
type AdminResult = Result<String, Failure>;

/// Applies an admin request to the map, and returns a description of its effect.
///
/// # Errors
/// BAD_REQUEST for an invalid argument, CHANGE_REFUSED for an unsafe change. The map may be partly
/// modified, and must be discarded.
pub fn execute(
    map: &mut ClusterMap,
    reports: &NodeReports,
    order: &Order,
) -> Result<String, Failure> {
    let before = map.clone();
    let mut message = match order {
        Order::Resize(it) => names::resize(map, reports, it),
        Order::AddNode(it) if it.node_id == 0 && !it.name.is_empty() => {
            names::admit_named(map, &it.name)
        }
        Order::AddNode(it) => admit(map, it.node_id),
        Order::Decommission(it) => decommission(map, reports, it.node_id),
        Order::RemoveNode(it) => remove(map, reports, it.node_id, it.even_so),
        Order::ReplaceNode(it) => replace(map, reports, it.node_id, it.even_so),
        Order::LabelNode(it) => label(map, reports, it.node_id, &it.labels),
        Order::MaintainNode(it) => maintain(map, reports, it),
        Order::SetReplicas(it) => set_replicas(map, reports, it.replicas),
        Order::SetZones(it) => set_zones(map, reports, it.of_leaders, &it.zones),
        Order::SetBalance(it) => set_balance(map, it.order()),
        Order::SetSetting(it) => Ok(set_setting(map, &it.name, it.value.as_deref())),
        Order::CancelMove(it) => cancel_move(map, reports, it.shard),
        Order::SplitShard(it) => shards::split(map, reports, it),
        Order::MergeShards(it) => shards::merge(map, reports, it.shard, it.neighbour),
        Order::RecoverShards(it) => recovery::start(map, reports, it),
        Order::ListMoves(_) => Ok(String::new()),
        Order::CreateKeyspace(it) => keyspaces::create(map, reports, it),
        Order::AlterKeyspace(it) => keyspaces::alter(map, reports, it),
        Order::DropKeyspace(it) => keyspaces::start_drop(map, reports, it),
        Order::AcceptTime(it) => accept_time(map, it.time_ms),
        Order::VerifyShard(it) => shard_name(map, it.shard),
    }?;
    if !before.changes_to(map).is_empty() {
        message += &check_reachable(&before, map, reports, order)?;
        map.note(message.clone());
        if !matches!(
            order,
            Order::SetBalance(_)
                | Order::SetSetting(_)
                | Order::MaintainNode(_)
                | Order::CancelMove(_)
                | Order::AcceptTime(_)
        ) {
            rebalance(map);
        }
    }
    Ok(message)
}

/// Gives up the data directory of a node that has started again without it. A member is replaced,
/// and a leaving node is removed.
///
/// # Errors
/// As for [`execute`]: the directory is still in use, or a group has no majority without it.
pub fn give_up_directory(
    map: &mut ClusterMap,
    reports: &NodeReports,
    node_id: u64,
) -> Result<String, Failure> {
    let order = if node(map, node_id)?.state() == MapNodeState::Leaving {
        let even_so = !reports.by_node.contains_key(&node_id);
        Order::RemoveNode(RemoveNodeRequest { node_id, even_so, ..Default::default() })
    } else {
        Order::ReplaceNode(ReplaceNodeRequest { node_id, ..Default::default() })
    };
    execute(map, reports, &order)
}

/// Adds a node with an empty data directory as a member.
///
/// # Errors
/// Its id is in use, or it is not expected and has the peer address of another node.
pub fn join(map: &mut ClusterMap, mut node: MapNode) -> Result<(), String> {
    let id = node.id;
    match map.node(id) {
        None => {}
        Some(known) if known.state() == MapNodeState::Removed => return Err(was_removed(id)),
        Some(known) if known.is_gone() => node.given_labels.clone_from(&known.given_labels),
        Some(known) if known.incarnation == node.incarnation => return Ok(()),
        Some(_) => {
            return Err(format!(
                "node {id} is already a member, with another data directory. If that is lost, run \
                 `kvctl node replace {id}` and start this node again; an additional node needs a \
                 different --node-id"
            ));
        }
    }
    // An absent node keeps its last address in the map, which may have passed to an expected one.
    if map.node(id).is_none()
        && let Some(other) = map.nodes.iter().find(|other| other.peer_address == node.peer_address)
    {
        let (address, other) = (&node.peer_address, other.id);
        let this = if node.name.is_empty() { id.to_string() } else { node.name.clone() };
        return Err(format!(
            "{address} is the address of node {other}; give another one (--advertise), or run \
             `kvctl node remove {other}` first, or `kvctl node admit {this}` if that node moves"
        ));
    }
    node.labels.extend(node.given_labels.clone());
    map.note(format!("{} joined at {}", names::describe(&node), node.peer_address));
    put(map, node);
    rebalance(map);
    Ok(())
}

fn was_removed(id: u64) -> String {
    format!("n{id} was removed, and ids are never used again; a new node needs another --node-id")
}

fn put(map: &mut ClusterMap, node: MapNode) {
    map.nodes.retain(|other| other.id != node.id);
    map.nodes.insert(map.nodes.partition_point(|other| other.id < node.id), node);
}

fn is_removed(map: &ClusterMap, id: u64) -> bool {
    map.node(id).is_some_and(MapNode::is_removed)
}

fn node(map: &mut ClusterMap, id: u64) -> Result<&mut MapNode, Failure> {
    if let Some(MapNode { name, .. }) = map.node(id).filter(|node| node.is_removed()) {
        return refused(match name.as_str() {
            "" => was_removed(id),
            name => format!("n{id} was removed; `kvctl node admit {name}` gives it a new id"),
        });
    }
    match map.nodes.iter_mut().find(|node| node.id == id) {
        Some(node) => Ok(node),
        None => bad_request(
            "node_id",
            format!("the cluster has no node {id}; `kvctl nodes` lists them"),
        ),
    }
}

/// Refuses a change that takes nodes away from a keyspace whose placement needs them.
fn check_placements(
    before: &ClusterMap,
    after: &ClusterMap,
    reports: &NodeReports,
) -> Result<(), Failure> {
    let Some(Shortage { cause, remedy }) = new_shortage(before, after, reports) else {
        return Ok(());
    };
    refused(format!("after this change, {cause}; first {remedy}"))
}

/// Refuses to give up a reachable node if only unreachable ones could take its place. Exchanging
/// it for a new node costs no copy, and only returns a warning.
fn check_reachable(
    before: &ClusterMap,
    after: &ClusterMap,
    reports: &NodeReports,
    order: &Order,
) -> AdminResult {
    let is_exchange = match order {
        Order::Decommission(it) => {
            holds_replicas(after, it.node_id)
                && eligible(after)
                    .any(|node| !holds_replicas(after, node.id) && !reports.is_lost(node.id))
        }
        Order::RemoveNode(it) if !it.even_so => false,
        Order::Resize(_) | Order::LabelNode(_) | Order::SetZones(_) => false,
        _ => return Ok(String::new()),
    };
    match new_reliance_on_absent(before, after, reports) {
        None => Ok(String::new()),
        Some(cause) if is_exchange => Ok(format!("; {cause}")),
        Some(cause) => refused(format!(
            "after this change, {cause}; first start, replace or remove the unreachable nodes, or \
             add another node"
        )),
    }
}

/// Describes the shortfall if there are fewer eligible nodes than replicas per shard.
fn shortage(map: &ClusterMap, reports: &NodeReports) -> Option<String> {
    let (able, absent) = usable_nodes(map, reports);
    let (able, wanted) = (able.len(), map.replicas_wanted as usize);
    let cause =
        unreachable_hint(map, &absent).map(|cause| format!(", as {cause}")).unwrap_or_default();
    (able < wanted)
        .then(|| format!("shards have nodes for {able} of their {wanted} replicas{cause}"))
}

fn check_enough(map: &ClusterMap, reports: &NodeReports) -> Result<(), Failure> {
    let Some(shortage) = shortage(map, reports) else { return Ok(()) };
    refused(format!(
        "after this change, {shortage}; start another node with --join first, or lower the count \
         with `kvctl cluster set replicas`"
    ))
}

/// Checks that every group keeps a majority without node `id`, since a group that permanently loses
/// it can never be reconfigured.
fn check_majorities(map: &ClusterMap, reports: &NodeReports, id: u64) -> Result<(), Failure> {
    let needs_it = |&(group, replicas): &(u64, &[MapReplica])| {
        replicas.iter().any(|it| it.node_id == id && !it.reader)
            && !reports.can_elect(map, group, replicas)
            && !map.shard(group).is_some_and(|shard| is_dropping(map, shard))
    };
    let groups: Vec<u64> = map.groups().filter(needs_it).map(|(group, _)| group).collect();
    if groups.is_empty() {
        return Ok(());
    }
    let advice = if reports.by_node.contains_key(&id) {
        format!("move its replicas away with `kvctl node decommission {id}`")
    } else {
        let command = if groups[0] == 0 { "kvnode recover" } else { "kvctl shard recover" };
        format!("see `{command} --help` if they are permanently lost")
    };
    let empty = groups.iter().flat_map(|&group| {
        map.replicas_of(group).iter().filter(move |it| !it.reader && reports.is_empty(group, it))
    });
    let empty: BTreeSet<u64> = empty.map(|replica| replica.node_id).collect();
    if !empty.is_empty() {
        return refused(format!(
            "without n{id}, {} would have no majority of replicas that hold the data: those on {} \
             have applied nothing yet; start any stopped nodes and let the replicas catch up, or \
             {advice}",
            group_names(&groups),
            node_names(&empty)
        ));
    }
    refused(format!(
        "without n{id}, {} would have no majority of reachable replicas, and could not be \
         repaired; restart the unreachable nodes first, or {advice}",
        group_names(&groups)
    ))
}

fn admit(map: &mut ClusterMap, id: u64) -> AdminResult {
    if id == 0 || id > u64::from(u32::MAX) {
        return bad_request("node_id", format!("node ids are from 1 to {}, not {id}", u32::MAX));
    }
    if map.node(id).is_none() {
        put(map, MapNode { id, state: MapNodeState::Vacant.into(), ..MapNode::default() });
    }
    let node = node(map, id)?;
    Ok(match node.state() {
        MapNodeState::Vacant => {
            format!("n{id} may join without the clock, latency and disk checks")
        }
        MapNodeState::Leaving => {
            node.set_state(MapNodeState::Unspecified);
            cancel(map, |_, (from, _)| from == id);
            format!("n{id} stays a member")
        }
        _ => format!("n{id} is already a member"),
    })
}

fn decommission(map: &mut ClusterMap, reports: &NodeReports, id: u64) -> AdminResult {
    if is_removed(map, id) {
        return Ok(format!("n{id} is already removed"));
    }
    let before = map.clone();
    let node = node(map, id)?;
    if node.is_gone() {
        return refused(format!("n{id} has no data to move; run `kvctl node remove {id}`"));
    }
    node.set_state(MapNodeState::Leaving);
    node.maintenance_until_ms = 0;
    cancel(map, |_, (_, to)| to == id);
    let groups = groups_on(map, id);
    if !groups.is_empty() {
        check_enough(map, reports)?;
    }
    check_placements(&before, map, reports)?;
    Ok(format!("n{id} is leaving; its replicas of {} will be moved", group_names(&groups)))
}

fn remove(map: &mut ClusterMap, reports: &NodeReports, id: u64, even_so: bool) -> AdminResult {
    if is_removed(map, id) {
        return Ok(format!("n{id} is already removed"));
    }
    node(map, id)?;
    let before = map.clone();
    mark_node_lost(map, id, MapNodeState::Removed);
    check_majorities(map, reports, id)?;
    let groups = groups_on(map, id);
    let cost =
        shortage(map, reports).map(|shortage| format!("{shortage}, and tolerate fewer failures"));
    let cost = cost.or_else(|| Some(new_shortage(&before, map, reports)?.cause));
    let loss = loss_warning(map, reports, id);
    let message = match cost {
        _ if groups.is_empty() && loss.is_empty() => {
            Ok(format!("n{id} is removed; it held nothing"))
        }
        _ if groups.is_empty() && reports.by_node.contains_key(&id) && !even_so => {
            refused(format!("n{id} is still handing over CRDT updates; wait, or pass --even-so"))
        }
        _ if groups.is_empty() => Ok(format!("n{id} is removed")),
        Some(cost) if even_so => Ok(format!("n{id} is removed; until a node joins, {cost}")),
        Some(cost) => refused(format!(
            "without n{id} {cost}; start another node with --join first, give this one a new disk \
             with `kvctl node replace {id}`, or pass --even-so"
        )),
        None if reports.by_node.contains_key(&id) && !even_so => refused(format!(
            "n{id} is still reachable, and its shards would temporarily lack a replica; run `kvctl \
             node decommission {id}`, or pass --even-so"
        )),
        None => {
            Ok(format!("n{id} is removed; its replicas of {} are rebuilt", group_names(&groups)))
        }
    }?;
    Ok(message + &loss)
}

fn replace(map: &mut ClusterMap, reports: &NodeReports, id: u64, even_so: bool) -> AdminResult {
    if node(map, id)?.state() == MapNodeState::Leaving {
        return refused(format!(
            "n{id} is leaving, and a replacement would stay; run `kvctl node remove {id}`, or \
             first cancel the decommission with `kvctl node admit {id}`"
        ));
    }
    if !node(map, id)?.is_gone() {
        if reports.by_node.contains_key(&id) && !even_so {
            return refused(format!(
                "n{id} is still reachable, so its data directory is not lost; stop it first, or \
                 pass --even-so"
            ));
        }
        mark_node_lost(map, id, MapNodeState::Vacant);
        check_majorities(map, reports, id)?;
    }
    Ok(format!(
        "the data directory of n{id} is marked as lost; start the node with an empty one{}",
        loss_warning(map, reports, id)
    ))
}

fn maintain(
    map: &mut ClusterMap,
    reports: &NodeReports,
    request: &MaintainNodeRequest,
) -> AdminResult {
    let id = request.node_id;
    let node = node(map, id)?;
    let Some(until_ms) = maintenance::end_time(request, reports.now_ms)? else {
        return Ok(match std::mem::take(&mut node.maintenance_until_ms) {
            0 => format!("n{id} is not in maintenance"),
            _ => format!("the maintenance of n{id} has ended"),
        });
    };
    if !node.is_member() {
        let state = if node.is_gone() { "has no data directory" } else { "is leaving" };
        return refused(format!("n{id} {state}, so it has no replicas to keep"));
    }
    node.maintenance_until_ms = until_ms;
    maintenance::check_may_stop(map, reports, id)?;
    cancel(map, |_, (_, to)| to == id);
    Ok(maintenance::describe(id, until_ms) + &maintenance::failing_writes(map, id))
}

fn label(
    map: &mut ClusterMap,
    reports: &NodeReports,
    id: u64,
    labels: &BTreeMap<String, String>,
) -> AdminResult {
    let before = map.clone();
    let node = node(map, id)?;
    let is_word = |text: &str| {
        let legal = |c: char| c.is_ascii_graphic() && !",=".contains(c);
        text.len() <= LABELS_MAX && text.chars().all(legal)
    };
    for (name, value) in labels {
        if name.is_empty() || !is_word(name) || !is_word(value) {
            let rule = "visible ASCII characters other than , and =";
            return bad_request(
                "labels",
                format!("names and values of labels are 1 to {LABELS_MAX} {rule}"),
            );
        }
        if !value.is_empty() {
            node.given_labels.insert(name.clone(), value.clone());
        } else if node.given_labels.remove(name).is_some() {
            node.labels.remove(name);
        }
    }
    if node.given_labels.len() > LABELS_MAX {
        return bad_request("labels", format!("a node can have at most {LABELS_MAX} labels"));
    }
    node.labels.extend(node.given_labels.clone());
    let all: Vec<_> = node.labels.iter().map(|(name, value)| format!("{name}={value}")).collect();
    if usable_nodes(map, reports).0.len() < usable_nodes(&before, reports).0.len() {
        check_enough(map, reports)?;
    }
    check_placements(&before, map, reports)?;
    Ok(format!("labels of n{id}: {}", if all.is_empty() { "none".into() } else { all.join(",") }))
}

fn set_replicas(map: &mut ClusterMap, reports: &NodeReports, replicas: u32) -> AdminResult {
    if replicas.is_multiple_of(2) || replicas > REPLICAS_MAX {
        return bad_request(
            "replicas",
            format!("a shard has 1, 3, 5 or 7 replicas, not {replicas}"),
        );
    }
    let before = map.clone();
    if std::mem::replace(&mut map.replicas_wanted, replicas) < replicas
        && let Some(shortage) = shortage(map, reports)
    {
        return refused(format!(
            "after this change, {shortage}; start more nodes with --join first"
        ));
    }
    check_placements(&before, map, reports)?;
    let effect = match replicas {
        1 => "each shard gets one replica, and is lost with its disk".to_owned(),
        _ => format!(
            "each shard gets {replicas} replicas, and tolerates the loss of {}",
            replicas / 2
        ),
    };
    if map.all_shards().all(|shard| map.placement_of(shard).replicas == replicas) {
        return Ok(effect);
    }
    Ok(format!("{effect}, except in keyspaces that set their own count"))
}

fn set_zones(
    map: &mut ClusterMap,
    reports: &NodeReports,
    of_leaders: bool,
    zones: &[String],
) -> AdminResult {
    let mut zones = zones.to_vec();
    zones.sort();
    zones.dedup();
    for zone in zones.chunks(1) {
        if !map.nodes.iter().any(|node| node.is_member() && is_in(node, zone)) {
            let zone: String = zone[0].chars().take(LABELS_MAX).collect();
            return bad_request(
                "zones",
                format!("no node is in zone {zone:?} (`kvctl node label`)"),
            );
        }
    }
    let before = map.clone();
    let is_any = zones.is_empty();
    let there = if is_any { "any zone".into() } else { format!("zone {}", zones.join(" or ")) };
    let policy = map.policy.get_or_insert_default();
    if of_leaders {
        policy.leader_zones = zones;
        return Ok(format!("leaders are placed in {there}, for shards with a replica there"));
    }
    policy.replica_zones = zones;
    if !is_any {
        check_enough(map, reports)?;
    }
    check_placements(&before, map, reports)?;
    Ok(format!("replicas are kept in {there}"))
}

fn set_balance(map: &mut ClusterMap, order: BalanceOrder) -> AdminResult {
    let policy = map.policy.get_or_insert_default();
    let (is_off, message) = match order {
        BalanceOrder::Unspecified => {
            return bad_request("order", "expected on, off or now".to_owned());
        }
        BalanceOrder::On => (false, "balancing is on"),
        BalanceOrder::Off => (true, "balancing is off; repairs continue"),
        BalanceOrder::Now => (policy.balance_off, "balancing begins"),
    };
    (policy.balance_off, policy.balancing) = (is_off, order != BalanceOrder::Off);
    Ok(message.to_owned())
}

/// Stores or removes a value, which the caller has validated.
fn set_setting(map: &mut ClusterMap, name: &str, value: Option<&str>) -> String {
    let settings = &mut map.policy.get_or_insert_default().settings;
    let Some(value) = value else {
        settings.remove(name);
        return format!("{name} is unset; each node uses its own value");
    };
    settings.insert(name.to_owned(), value.to_owned());
    format!("{name} is {value} on every node")
}

/// Replaces the accepted time. A lower one corrects a mistake, but takes no log time back.
fn accept_time(map: &mut ClusterMap, time_ms: u64) -> AdminResult {
    if time_ms > ACCEPTED_TIME_MAX_MS {
        let limit = format!("{ACCEPTED_TIME_MAX_MS} Unix milliseconds (the year 9999)");
        return bad_request("time_ms", format!("the time must be at most {limit}, not {time_ms}"));
    }
    map.policy.get_or_insert_default().accepted_time_ms = time_ms;
    Ok(format!("log times up to {} are accepted", format_unix_ms(time_ms)))
}

fn shard_name(map: &ClusterMap, shard: u64) -> AdminResult {
    let name = group_names(&[shard]);
    if map.replicas_of(shard).is_empty() {
        return bad_request(
            "shard",
            format!("the cluster has no {name}; `kvctl shards` lists them"),
        );
    }
    Ok(name)
}

fn cancel_move(map: &mut ClusterMap, reports: &NodeReports, shard: u64) -> AdminResult {
    let name = shard_name(map, shard)?;
    if let Some(it) = map.resharding_of(shard).cloned() {
        return shards::cancel_resharding(map, reports, &it);
    }
    if map.move_of(shard).is_none() {
        return Ok(format!("{name} has no move"));
    }
    cancel(map, |it, _| it.shard == shard);
    // Otherwise the same move would be planned again immediately.
    map.policy.get_or_insert_default().balancing = false;
    Ok(format!("the move of {name} is cancelled; it is planned again if its cause persists"))
}
