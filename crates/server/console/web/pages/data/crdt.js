// One key of a CRDT keyspace, as each replica has it.

import { ApiError, asFailure, rpc } from "../../lib/api.js";
import { toEscaped } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { count } from "../../lib/format.js";
import { query } from "../../lib/store.js";
import { loaded } from "../../ui/states.js";
import { badge, card, muted, nodeLink, table } from "../../ui/widgets.js";
import { preview } from "./value.js";

const ENTRIES = 100;

/** @param {ClusterMap} map @param {string} keyspace @param {Bytes} key
 * @param {AbortSignal} signal */
async function readReplicas(map, keyspace, key, signal) {
  const read = (/** @type {U64} */ node_id) => rpc("Crdt/Read",
    { keyspace, key: btoa(key), limit: ENTRIES, node_id }, { signal, timeout: 1000 });
  const { shard } = (await read("0")).receipt;
  const nodes = map.keyspace_shards.find(({ id }) => id === shard)?.replicas
    .map(({ node_id }) => node_id).sort((a, b) => Number(a) - Number(b)) ?? [];
  return Promise.all(
    nodes.map(async (node) => ({ node, reply: await read(node).catch(asFailure) })));
}

/** @param {CrdtValue} value */
function content({ counter, entries, more }) {
  if (counter) return h("strong.reading", {}, count(counter.decimal));
  if (!entries.length) return muted("No value");
  const lines = entries.flatMap(({ member, values }) => {
    const name = toEscaped(atob(member));
    const label = name && `${name} = `;
    return values.length ? values.map((value) => label + preview(atob(value), 4096)) : name;
  });
  return [
    h("div.key.excerpt", {}, lines.join("\n")),
    more && h("small", {}, `Only the first ${entries.length} entries are shown and compared.`),
  ];
}

/** @param {Awaited<ReturnType<typeof readReplicas>>} rows */
function agreement(rows) {
  const values = rows.flatMap(({ reply }) => reply instanceof ApiError
    ? [] : JSON.stringify(reply.value, ["counter", "decimal", "entries", "member", "values"]));
  if (new Set(values).size > 1) return badge("warn", "replicas differ");
  return values.length < rows.length
    ? badge("warn", `${values.length} of ${rows.length} responded`)
    : badge("good", "replicas agree");
}

/** @param {ClusterMap} map @param {string} keyspace @param {Bytes} key */
export function crdtCard(map, keyspace, key) {
  const state =
    query(`crdt ${keyspace} ${key}`, (signal) => readReplicas(map, keyspace, key, signal));
  return card(h("span.key", {}, toEscaped(key)), state.data && agreement(state.data),
    loaded(state, (rows) => table(rows, ({ node }) => node, {
      Replica: ({ node }) => nodeLink(node),
      Value: ({ reply }) => reply instanceof ApiError
        ? [badge("bad", "unavailable"), h("small.wrap", {}, reply.message)]
        : [content(reply.value), " ", reply.value.sealed && badge("", "sealed")],
      "#Unsettled updates in the shard": ({ reply }) =>
        reply instanceof ApiError ? undefined : count(reply.receipt.unsettled),
    })));
}
