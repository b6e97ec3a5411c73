// The last backup of each keyspace, the holds, and the mirrors into this cluster.

import { now, rpc } from "../lib/api.js";
import { clusterMap } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import { age, enumName, logMillis, millis, size, span } from "../lib/format.js";
import { mayBackUp } from "../lib/session.js";
import { action, keep, query } from "../lib/store.js";
import { empty, loaded, notice } from "../ui/states.js";
import { badge, button, card, muted, table } from "../ui/widgets.js";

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

function holdsCard() {
  const list = query("holds", (signal) => rpc("Keyspaces/ListKeyspaces", {}, { signal }),
    { every: 5000 });
  const chosen = keep("chosen hold", () => ({ name: "", keyspace: "" }));
  const write = action("release hold");
  const close = () => { chosen.name = ""; };
  const release = () => write.run(async () => {
    await rpc("Backup/Hold", { keyspaces: [chosen.keyspace], name: chosen.name, release: true });
    close();
    list.refresh();
  });
  return card("Holds", "Those of a keyspace share its history",
    write.error && notice("bad", "The release failed", write.error.message),
    chosen.name && notice("bad", `Release ${chosen.name} in ${chosen.keyspace}?`,
      "Its backup or mirror may then need a full copy, and its revert cannot be undone.",
      h("div.row", {},
        button("Release hold", release, { class: "danger", "aria-busy": write.busy }),
        button("Cancel", close, { autofocus: true }))),
    loaded(list, ({ keyspaces }) => {
      const rows = keyspaces.flatMap(({ keyspace, history_bytes: bytes }) =>
        keyspace.holds.map((hold) => ({ ...hold, keyspace: keyspace.name, bytes })));
      if (!rows.length) return empty("data", "No holds", "Backups and mirrors place them.");
      return table(rows, (row) => `${row.keyspace} ${row.name}`, {
        Hold: (row) => [row.name, " ", row.overrun && badge("warn", "overrun")],
        Keyspace: (row) => row.keyspace,
        Since: (row) => ago(row.time),
        "#Expires in": (row) => age(Number(row.expires_at_ms) - now()),
        "#History": ({ bytes }) => bytes && size(bytes),
        // A promotion needs the hold `standby`.
        Action: ({ name, keyspace }) => mayBackUp() && name !== "standby" &&
          button("Release", () => Object.assign(chosen, { name, keyspace })),
      });
    }));
}

export const backupsTab = () => loaded(clusterMap(), ({ keyspaces }) => [
  card("Backups", null, table(keyspaces, (it) => it.name, {
    Keyspace: (it) => it.name,
    Mode: (it) => enumName(it.mode, "KEYSPACE_MODE"),
    "Last backup": (it) => it.backed_up === "0" ? badge("warn", "never") : ago(it.backed_up),
    Retention: ({ settings }) => millis(settings?.retention)
      ? span(millis(settings?.retention)) : undefined,
  })),
  holdsCard(),
  card("Mirrors", null, loaded(
    query("mirrors", (signal) => rpc("Backup/ListMirrors", {}, { signal })),
    (list) => mirrors(keyspaces, list))),
]);
