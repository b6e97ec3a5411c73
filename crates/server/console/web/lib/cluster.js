// The queries that several pages share.

import { ApiError, rpc } from "./api.js";
import { millis } from "./format.js";
import { currentPage, param } from "./route.js";
import { keep, query } from "./store.js";

/** The map lists the default keyspace only once it has been altered. @type {Keyspace} */
const DEFAULT_KEYSPACE = {
  id: 0, name: "default", partitioner: "PARTITIONER_HASH", crdt_type: "CRDT_TYPE_UNSPECIFIED",
  mode: "KEYSPACE_MODE_ACTIVE", backed_up: "0", standby_epoch: "0", holds: [],
};

/** One request serves the header and the page, with the large lists only where they are shown. */
export function overview() {
  const shards = currentPage() === "shards";
  const message = {
    shards,
    links: currentPage() === "nodes",
    replicas_of: shards && /^\d{1,18}$/.test(param("shard")) ? [param("shard")] : [],
  };
  return query(`overview ${JSON.stringify(message)}`,
    (signal) => rpc("Monitor/GetOverview", message, { signal }),
    { remember: message.replicas_of.length === 0 });
}

/** The newest overview of any page, and when its nodes were asked. */
export function latestOverview() {
  const latest = keep("latest", () => /** @type {{data?: Overview, at: number}} */ ({ at: 0 }));
  const { data, at } = overview();
  if (data && at > latest.at) Object.assign(latest, { data, at: at - millis(data.age) });
  return latest;
}

export const activity = () =>
  query("activity", (signal) => rpc("Monitor/GetActivity", {}, { signal }));

/** @param {AbortSignal} signal @param {ClusterMap} [known] */
async function loadMap(signal, known) {
  const { map = known } = await rpc("Cluster/GetMap", { newer_than: known?.epoch }, { signal });
  if (!map) throw new ApiError(503, { message: "The cluster has not formed yet." });
  if (map.keyspaces[0]?.id !== 0) map.keyspaces.unshift(DEFAULT_KEYSPACE);
  return map;
}

export const clusterMap = () => query("map", loadMap);

/** @param {Keyspace} keyspace */
export const isCrdt = (keyspace) => keyspace.crdt_type !== "CRDT_TYPE_UNSPECIFIED";

/** @param {Overview} cluster */
export const members = (cluster) =>
  cluster.nodes.filter(({ node }) => node.state !== "MAP_NODE_STATE_REMOVED");

/** @param {Overview} cluster */
export function verdict({ health, problems }) {
  if (!health.healthy) return { tone: "bad", word: "Unhealthy" };
  const degraded = problems.some(({ severity }) => severity !== "PROBLEM_SEVERITY_NOTICE");
  return degraded ? { tone: "warn", word: "Degraded" } : { tone: "good", word: "Healthy" };
}
