// The key browser: a keyspace, its tree, and one key or the live tail.

import { rpc } from "../../lib/api.js";
import { fromEscaped, toEscaped } from "../../lib/bytes.js";
import { clusterMap, isCrdt } from "../../lib/cluster.js";
import { h } from "../../lib/dom.js";
import { findDraft } from "../../lib/drafts.js";
import { enumName, plural, size } from "../../lib/format.js";
import { go, href, param } from "../../lib/route.js";
import { grantedRanges } from "../../lib/session.js";
import { keep, query } from "../../lib/store.js";
import { empty, loaded } from "../../ui/states.js";
import { button, card, muted, select, table } from "../../ui/widgets.js";
import { tailCard } from "./changes.js";
import { crdtCard } from "./crdt.js";
import { folderDeletion } from "./deletion.js";
import { newDraft } from "./draft.js";
import { editor } from "./editor.js";
import { keyCard } from "./key.js";
import { keyTree } from "./tree.js";

/** @param {Keyspace} keyspace */
const kind = (keyspace) => isCrdt(keyspace)
  ? `CRDT ${enumName(keyspace.crdt_type, "CRDT_TYPE")}`
  : `Linearizable, by ${enumName(keyspace.partitioner, "PARTITIONER")}`;

/** @param {ClusterMap} map @param {Keyspace} keyspace */
const shardCount = (map, { id }) =>
  (id ? map.keyspace_shards.filter((shard) => shard.keyspace === id) : map.shards).length;

/** @param {ClusterMap} map @param {Keyspace[]} keyspaces */
function keyspaceList(map, keyspaces) {
  // This request asks every node, so it is not repeated often.
  const { data } = query("space", (signal) => rpc("Keyspaces/ListKeyspaces", {}, { signal }),
    { every: 10000 });
  const usage = new Map(data?.keyspaces.map((it) => [it.keyspace.name, it]));
  /** @param {"bytes" | "history_bytes" | "garbage_bytes"} part */
  const space = (part) => (/** @type {Keyspace} */ { name }) => {
    const bytes = usage.get(name)?.[part];
    return bytes && size(bytes);
  };
  return card("Keyspaces", "Sizes count one replica", table(keyspaces, ({ name }) => name, {
    Name: ({ name }) => h("a", { href: href("data", { keyspace: name }) }, name),
    Kind: kind,
    Mode: ({ mode }) => enumName(mode, "KEYSPACE_MODE"),
    "#Shards": (keyspace) => shardCount(map, keyspace),
    "#Data": space("bytes"),
    "#History": space("history_bytes"),
    "#Garbage": space("garbage_bytes"),
  }));
}

/** @param {ClusterMap} map @param {Keyspace} keyspace @param {Bytes} key
 * @param {() => void} changed */
function detail(map, keyspace, key, changed) {
  const { name } = keyspace;
  if (isCrdt(keyspace)) return key && crdtCard(map, name, key);
  if (param("view") === "tail") return tailCard(name);
  if (param("view") === "delete") return key && folderDeletion(name, key, changed);
  if (param("view") !== "new") return key && keyCard(name, key, changed);
  const folder = toEscaped(key.slice(0, key.lastIndexOf("/") + 1));
  const state = keep(`new key ${name}`, () => ({ draft: findDraft(name, "") }));
  if (!state.draft || state.draft.ended) state.draft = { ...newDraft(name, ""), name: folder };
  return card("New key", null, editor(state.draft, (written) => {
    if (written) changed();
    go({ view: "", key: toEscaped(written ?? key) });
  }));
}

export const dataPage = () => loaded(clusterMap(), (map) => {
  const readable = map.keyspaces.filter((it) => grantedRanges("RIGHT_READ", it.name).length);
  if (!readable.length) return empty("lock", "Not permitted", "You may not read any keys.");
  const name = param("keyspace") || readable[0].name;
  const keyspace = readable.find((it) => it.name === name);
  if (!keyspace) {
    return [
      empty("data", "No such keyspace", "It does not exist, or you may not read it."),
      keyspaceList(map, readable),
    ];
  }
  const key = fromEscaped(param("key"));
  const tree = keyTree(keyspace, key);
  const may = (/** @type {string} */ right) =>
    !isCrdt(keyspace) && grantedRanges(right, name).length > 0;
  return [
    h("div.row.apart", {},
      h("div.row", {},
        select("Keyspace", readable.map((it) => [it.name, it.name]), name,
          (chosen) => location.assign(href("data", { keyspace: chosen }))),
        muted(`${kind(keyspace)} · ${plural(shardCount(map, keyspace), "shard")}`)),
      h("div.row", {},
        may("RIGHT_WATCH") && button("Live tail", () => go({ view: "tail", key: "" })),
        may("RIGHT_WRITE") && button("New key", () => go({ view: "new" }), { class: "primary" }))),
    h("div.data", { key: name }, tree.view,
      h("div.stack", { key: `key ${key}` }, detail(map, keyspace, key, tree.refresh) || [
        h("div.card", {}, empty("key", "No key selected", "Choose one, or press `/` to search.")),
        keyspaceList(map, readable),
      ])),
  ];
});
