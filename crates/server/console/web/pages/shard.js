// One shard's roles, terms and log positions.

import { h } from "../lib/dom.js";
import { age, count, enumName, millis, size } from "../lib/format.js";
import { param } from "../lib/route.js";
import { empty } from "../ui/states.js";
import { badge, card, legend, nodeLink, shardName, table, tile } from "../ui/widgets.js";

/** Nodes report at slightly different times, so a busy shard always shows some lag. */
const LAGGING = 1000;
/** The fewest entries that the picture of the logs covers. */
const WINDOW = 20;

/** @param {ShardOverview} shard @param {Set<U64>} silent The nodes that did not respond. */
export function shardState(shard, silent) {
  if (!shard.serves) return { tone: "bad", text: "unavailable" };
  if (shard.moving) return { tone: "info", text: "moving" };
  if (shard.voters.some((node) => silent.has(node))) return { tone: "warn", text: "degraded" };
  if (Number(shard.lag) > LAGGING) return { tone: "warn", text: "lagging" };
  return { tone: "good", text: "serving" };
}

/** @param {ReplicaStatus} replica */
export function role(replica) {
  const text = enumName(replica.role, "REPLICA_ROLE").replace(" ", "-");
  return { text, tone: text === "leader" ? "info" : text.endsWith("candidate") ? "warn" : "" };
}

/** @param {ReplicaStatus} replica @param {ReplicaStatus[]} all */
function logEnd(replica, all) {
  const end = Math.max(1, ...all.map(({ last }) => Number(last)));
  const start = Math.max(0, Math.min(...all.map(({ applied }) => Number(applied))) - WINDOW);
  return h("div.log", {}, /** @type {const} */ (["last", "commit", "applied"]).map((name) => {
    const width = `${(Number(replica[name]) - start) / (end - start) * 100}%`;
    return h("i", { class: name, css: { width } });
  }));
}

/** @param {Overview} cluster */
export function oneShard(cluster) {
  const id = param("shard");
  const shard = cluster.shards.find((it) => it.shard === id);
  if (!shard) return empty("shards", "No such shard", "It may have been split, merged or dropped.");
  const rows = cluster.nodes
    .filter(({ node }) => [...shard.voters, ...shard.learners].includes(node.id))
    .map((it) => ({ ...it, replica: it.status?.replicas.find((own) => own.shard === id) }));
  const replicas = rows.flatMap(({ replica }) => replica ?? []);
  const leader = rows.find(({ node }) => node.id === shard.leader_node_id)?.replica;
  const state = shardState(shard, new Set(rows.flatMap((it) => it.status ? [] : it.node.id)));
  const colours = legend({ Applied: "applied", Committed: "commit", Appended: "last" });
  return [
    h("div.row", {}, h("h2.title", {}, shardName(id)), badge(state.tone, state.text),
      shard.keyspace && badge("", `keyspace ${shard.keyspace}`)),
    h("div.tiles", {},
      tile("Leader", nodeLink(shard.leader_node_id) ?? "None", `in term ${count(shard.term)}`),
      tile("Commit index", count(shard.commit), "stored by a majority"),
      tile("Lag", shard.lag ? count(shard.lag) : "–", "entries, at the slowest voter"),
      tile("Keys", count(shard.keys), size(shard.bytes))),
    card("Replicas", colours, table(rows, ({ node }) => node.id, {
      Node: ({ node }) => [nodeLink(node.id), h("small", {}, node.labels.zone)],
      Role: ({ replica, status }) => replica
        ? [
          badge(role(replica).tone, role(replica).text),
          replica.leaderless_for &&
            h("small", {}, `no leader for ${age(millis(replica.leaderless_for))}`),
        ]
        : badge("bad", status ? "missing" : "silent"),
      Health: ({ replica }) => replica && enumName(replica.health, "REPLICA_HEALTH"),
      "#Term": ({ replica }) => replica && count(replica.term),
      "#Applied": ({ replica }) => replica && count(replica.applied),
      "#Commit": ({ replica }) => replica && count(replica.commit),
      "#Last": ({ replica }) => replica && count(replica.last),
      "#Acknowledged": ({ node }) => {
        const progress = leader?.progress.find(({ node_id }) => node_id === node.id);
        return progress && count(progress.matched);
      },
      "End of the log": ({ replica }) => replica && logEnd(replica, replicas),
      "#Log size": ({ replica }) => replica && size(replica.log_bytes),
    })),
  ];
}
