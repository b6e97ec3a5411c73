// The playground's load, and what each node responds to it.

import { asFailure, request, rpc } from "../../lib/api.js";
import { age, enumName, millis } from "../../lib/format.js";

/**
 * @typedef {{value?: string, note?: string, failure?: string}} Result
 * @typedef {Partial<Record<"write" | "linearizable" | "stale" | "crdt", Result>>} Results
 * @typedef {DevNode & {replica?: ReplicaStatus, responded?: boolean}} Observed
 * @typedef {{nodes: Observed[], cuts: DevCluster["cuts"]}} Scene
 */

export const PLAIN = "playground";
export const COUNTER = "playground-crdt";
const KEY = btoa("counter");
const TIMEOUT_MS = 400;
/** Leaves three of the browser's six connections to the roles, the header and the buttons. */
const WORKERS = 3;

/** @param {string[]} names @param {number} nodes */
export async function createKeyspaces(names, nodes) {
  // As many nodes as possible take part in the election.
  const settings = { placement: { replicas: Math.min(7, nodes % 2 ? nodes : nodes - 1) } };
  for (const name of names) {
    const crdt_type = name === COUNTER ? "CRDT_TYPE_COUNTER" : undefined;
    await rpc("Keyspaces/CreateKeyspace", { name, shards: 1, crdt_type, settings },
      { timeout: 10_000 });
  }
}

/** Asks each node for its own role, since no node sees both sides of a partition.
 * @param {U64 | undefined} shard @param {AbortSignal} signal */
export async function observe(shard, signal) {
  const scene = /** @type {Scene} */ ((await request("/dev/nodes", { signal })).json);
  for (const node of scene.nodes.filter(({ state }) => shard && state === "running")) {
    const options = { signal, node: node.id, timeout: TIMEOUT_MS };
    await rpc("Cluster/GetStatus", {}, options).then(({ replicas }) => {
      node.responded = true;
      node.replica = replicas.find((replica) => replica.shard === shard);
    }, asFailure);
  }
  return scene;
}

/** @param {unknown} error @returns {Result} */
function refused(error) {
  const { reason, outcome } = asFailure(error);
  const failure = reason ? enumName(reason, "REASON") : "no response";
  return { failure, note: outcome?.endsWith("NOT_APPLIED") ? "not applied" : "" };
}

/** @param {number} node @param {boolean} writing @param {AbortSignal} signal */
function probesOf(node, writing, signal) {
  const options = { signal, node, timeout: TIMEOUT_MS };
  const [plain, counter] = [{ keyspace: PLAIN, key: KEY }, { keyspace: COUNTER, key: KEY }];
  const read = (/** @type {string} */ level) =>
    rpc("Kv/Get", { ...plain, read: { level } }, options).then(({ value, receipt }) => {
      const ms = millis(receipt.age_bound);
      const note = ms >= 1000 ? `up to ${age(ms)} old` : "";
      return { value: atob(value).slice(0, 20) || "0", note };
    }, refused);
  const write = () => rpc("Kv/Increment", { ...plain, delta: 1 }, options)
    .then(({ number }) => ({ value: number }), refused);
  const crdt = async () => writing
    ? rpc("Crdt/Update", { ...counter, changes: [{ increment: 1 }] }, options)
    : (await rpc("Crdt/Read", counter, options)).value;
  return {
    write: async () => writing ? write() : undefined,
    linearizable: () => read("READ_LEVEL_LINEARIZABLE"),
    stale: () => read("READ_LEVEL_STALE"),
    crdt: () => crdt().then((it) => ({ value: it.counter?.decimal ?? "0" }), refused),
  };
}

/** @param {DevNode[]} nodes @param {boolean} writing @param {AbortSignal} signal */
export async function probe(nodes, writing, signal) {
  /** @type {Map<number, Results>} */
  const results = new Map();
  // All writes precede all reads. Otherwise linearizable reads would seem to disagree.
  for (const names of /** @type {const} */ ([["write", "crdt"], ["linearizable", "stale"]])) {
    const queue = nodes.filter(({ state }) => state === "running").values();
    await Promise.all(Array.from({ length: WORKERS }, async () => {
      for (const { id } of queue) {
        const probes = probesOf(id, writing, signal);
        for (const name of names) {
          results.set(id, { ...results.get(id), [name]: await probes[name]() });
        }
      }
    }));
  }
  return results;
}
