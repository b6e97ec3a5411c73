// The last backup of each keyspace, and the mirrors into this cluster.

import { now, rpc } from "../lib/api.js";
import { clusterMap } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { age, enumName, logMillis, millis, span } from "../lib/format.js";
import { query } from "../lib/store.js";
import { empty, loaded } from "../ui/states.js";
import { badge, card, muted, table } from "../ui/widgets.js";

/** @param {U64} logTime */
const ago = (logTime) => `${age(now() - logMillis(logTime))} ago`;

/** @param {Keyspace[]} keyspaces @param {Methods["Backup/ListMirrors"]} list */
function mirrors(keyspaces, list) {
  // A checkpoint outlives its mirror.
  const rows = list.checkpoints.filter(({ keyspace }) => keyspaces.some((it) =>
    it.id === keyspace.id && it.mode === "KEYSPACE_MODE_STANDBY" &&
    BigInt(keyspace.mode_epoch) >= BigInt(it.standby_epoch)));
  if (!rows.length) {
    return empty("data", "No mirrors", "`kvctl mirror run` makes this cluster a standby.");
  }
  return table(rows, (row) => row.keyspace.name, {
    Keyspace: (row) => row.keyspace.name,
    Source: (row) => [row.source_keyspace, muted(` at ${row.source}`)],
    "#Behind by": ({ source_time: time }) =>
      time === "0" ? badge("info", "first copy") : span(logMillis(list.now) - logMillis(time)),
  });
}

export const backupsTab = () => loaded(clusterMap(), ({ keyspaces }) => [
  card("Backups", null, table(keyspaces, (it) => it.name, {
    Keyspace: (it) => it.name,
    Mode: (it) => enumName(it.mode, "KEYSPACE_MODE"),
    "Last backup": (it) => it.backed_up === "0" ? badge("warn", "never") : ago(it.backed_up),
    Retention: ({ settings }) => millis(settings?.retention)
      ? span(millis(settings?.retention)) : undefined,
    "Holds on the history": ({ holds }) => holds[0] &&
      holds.map(({ name, time }) => h("p.wrap", {}, name, muted(` from ${ago(time)}`))),
  })),
  card("Mirrors", null, loaded(
    query("mirrors", (signal) => rpc("Backup/ListMirrors", {}, { signal })),
    (list) => mirrors(keyspaces, list))),
]);
