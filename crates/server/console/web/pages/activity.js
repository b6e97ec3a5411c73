// What the cluster is busy with: who and what causes the load, and slow requests.

import { toEscaped } from "../lib/bytes.js";
import { activity } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { clock, compact, millis, span } from "../lib/format.js";
import { param } from "../lib/route.js";
import { enforced } from "../lib/session.js";
import { empty, loaded, silentNodes } from "../ui/states.js";
import {
  badge, card, keyLink, meter, muted, nodeLink, shardLink, table, tabs,
} from "../ui/widgets.js";
import { backupsTab } from "./backups.js";
import { coordinationTab } from "./coordination.js";

/** @import { View } from "../lib/dom.js" */

const HOTTEST = 10;
const SAMPLED = "Estimated from a sample";

const quiet = () => empty("activity", "All quiet", "Nothing stood out in the last 5 s.");

/**
 * @template {Rates & {keyspace: string}} T
 * @param {T[]} rows @param {string} title
 * @param {(row: T) => string} key @param {(row: T) => View} name
 */
function hottest(rows, title, key, name) {
  if (!rows.length) return quiet();
  const total = (/** @type {Rates} */ { reads, writes }) => reads + writes;
  return table(rows.slice(0, HOTTEST), (row) => `${row.keyspace} ${key(row)}`, {
    [title]: (row) => name(row),
    Keyspace: (row) => muted(row.keyspace),
    ...title === "Shard" && { Load: (/** @type {T} */ row) => meter(total(row) / total(rows[0])) },
    "#Reads/s": (row) => compact(row.reads),
    "#Writes/s": (row) => compact(row.writes),
  });
}

/**
 * @param {LoadSource[]} rows
 * @param {Record<string, (row: LoadSource) => View>} names The columns that name a row.
 * @param {string} [restriction] Why the viewer may be missing rows.
 */
function sources(rows, names, restriction) {
  if (!rows.length) {
    return restriction ? empty("activity", "Nothing to show", restriction) : quiet();
  }
  const key = (/** @type {LoadSource} */ row) =>
    `${row.user} ${row.address} ${row.keyspace} ${row.prefix}`;
  return table(rows.slice(0, HOTTEST), key, {
    ...names,
    "#Reads/s": (row) => compact(row.reads),
    "#Writes/s": (row) => compact(row.writes),
    "#Ranges/s": (row) => compact(row.ranges),
    "#Refused/s": (row) => compact(row.refused),
  });
}

/** @param {Activity} data */
function sourceCards({ users, addresses, keyspaces, prefixes }) {
  const restriction = "Addresses and other users need the permission security.";
  return h("div.columns", {},
    card("Load by user", SAMPLED, enforced()
      ? sources(users, { User: (row) => row.user }, restriction)
      : empty("activity", "No users", "Authentication is disabled.")),
    card("Load by client address", SAMPLED,
      sources(addresses, { Address: (row) => row.address }, enforced() ? restriction : undefined)),
    card("Load by keyspace", SAMPLED, sources(keyspaces, { Keyspace: (row) => row.keyspace })),
    card("Load by prefix", SAMPLED, sources(prefixes, {
      Prefix: (row) => h("span.key", {}, toEscaped(atob(row.prefix))),
      Keyspace: (row) => muted(row.keyspace),
    })));
}

/** @param {SlowCall} request */
function stages(request) {
  const rest = request.stages.at(-1)?.name === "forwarded" ? "at the other node" : "response";
  const steps = [...request.stages, { name: rest, after: request.took }]
    .map(({ name, after }, index, all) => {
      const start = millis(all[index - 1]?.after);
      return { name, start, took: millis(after) - start };
    });
  const longest = steps.reduce((a, b) => b.took > a.took ? b : a);
  const share = (/** @type {number} */ ms) => `${ms / millis(request.took) * 100}%`;
  return h("details.stages", {}, h("summary", {}, `${longest.name}: ${span(longest.took)}`),
    h("div", {}, steps.map(({ name, start, took }) => [
      muted(name),
      h("span", {}, h("i", { css: { marginLeft: share(start), width: share(took) } })),
      h("span.number", {}, span(took)),
    ])),
    h("small", {}, `Request ${request.request_id}`,
      request.trace_id ? `, trace ${request.trace_id}` : ""));
}

/** @param {Activity} data */
function loadTab(data) {
  const { shards, hot_keys, slow_requests, silent_node_ids } = data;
  return [
    silentNodes(silent_node_ids),
    sourceCards(data),
    h("div.columns", {},
      card("Hot shards", "Last 5 s",
        hottest(shards, "Shard", (row) => row.shard, (row) => shardLink(row.shard))),
      card("Hot keys", SAMPLED,
        hottest(hot_keys, "Key", (row) => row.key, (row) => keyLink(row.keyspace, atob(row.key))))),
    card("Slow requests", "Newest first", slow_requests.length
      ? table(slow_requests, (row) => `${row.node_id} ${row.clock_ms}`, {
        Time: (row) => clock(row.clock_ms),
        Method: (row) => row.method,
        Keyspace: (row) => row.keyspace || undefined,
        ...enforced() && { User: (/** @type {SlowCall} */ row) => row.user || undefined },
        Node: (row) => nodeLink(row.node_id),
        Result: (row) => badge(row.code.toUpperCase() === "OK" ? "good" : "bad", row.code),
        "#Took": (row) => span(millis(row.took)),
        "Longest stage": stages,
      })
      : empty("good", "No slow requests", "Those that take 100 ms or more appear here.")),
  ];
}

export function activityPage() {
  const tab = param("tab");
  return [
    tabs("tab", { "": "Load", locks: "Transactions and locks", backups: "Backups" }),
    h("div.stack", { key: tab }, tab === "locks" ? coordinationTab()
      : tab === "backups" ? backupsTab() : loaded(activity(), loadTab)),
  ];
}
