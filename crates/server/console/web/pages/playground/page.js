// Kills, pauses and partitions the nodes of `kvnode dev` under a small load.

import { asFailure, request } from "../../lib/api.js";
import { clusterMap } from "../../lib/cluster.js";
import { h } from "../../lib/dom.js";
import { clock } from "../../lib/format.js";
import { action, keep, query } from "../../lib/store.js";
import { empty, loaded, notice } from "../../ui/states.js";
import { badge, button, card, prose, table } from "../../ui/widgets.js";
import { diagram, standing } from "./diagram.js";
import { COUNTER, PLAIN, createKeyspaces, observe, probe } from "./probes.js";

/** @import { Observed, Results, Scene } from "./probes.js" */

const EVERY_MS = 500;
const ENTRIES = 50;

/** The commands and the changes of role since the page was opened. */
class Journal {
  /** @type {{number: number, ms: number, tone: string, text: string}[]} */
  entries = [];
  /** @type {Map<number, string>} */
  roles = new Map();

  /** @param {string} tone @param {string} text */
  add(tone, text) {
    const number = (this.entries[0]?.number ?? 0) + 1;
    this.entries = [{ number, ms: Date.now(), tone, text }, ...this.entries].slice(0, ENTRIES);
  }

  /** @param {Observed} node */
  note(node) {
    if (node.state === "running" && !node.replica) return;
    const { text, tone } = standing(node);
    const line = `n${node.id} is ${text}${node.replica ? ` in term ${node.replica.term}` : ""}`;
    if (this.roles.get(node.id) !== line) this.add(tone, line);
    this.roles.set(node.id, line);
  }

  view() {
    return h("ol.timeline.journal", {}, this.entries.map(({ number, ms, tone, text }) =>
      h("li", { key: number },
        h("time", {}, clock(ms)), h("i.dot", { class: tone }), h("p", {}, prose(text)))));
  }
}

/** @param {string[]} missing @param {number} nodes @param {() => void} created */
function invitation(missing, nodes, created) {
  const create = action("create keyspaces");
  const start = () => create.run(() => createKeyspaces(missing, nodes).finally(created));
  return h("div.card", {}, empty("playground", "Break the cluster and watch it recover",
    `This creates the keyspaces \`${PLAIN}\` and \`${COUNTER}\`, and increments a counter in ` +
    "each through every node while the page is open.",
    button("Start the load", start, { class: "primary", "aria-busy": create.busy })),
  create.error && notice("bad", "The keyspaces were not created", create.error.message));
}

/** @param {Scene} scene @param {boolean} ready @param {(command: string) => void} run */
function responses({ nodes }, ready, run) {
  const load = keep("load", () => ({ writing: true }));
  const results = ready
    ? query("probes", (signal) => probe(nodes, load.writing, signal), { every: EVERY_MS }).data
    : undefined;
  const column = (/** @type {keyof Results} */ name) => (/** @type {Observed} */ node) => {
    const result = node.state === "running" ? results?.get(node.id)?.[name] : undefined;
    return result && [
      result.failure ? badge("bad", result.failure) : h("strong.reading", {}, result.value),
      h("small", {}, result.note),
    ];
  };
  const controls = (/** @type {Observed} */ { id, state }) => {
    /** @param {string} label @param {string} verb */
    const control = (label, verb, disabled = false) =>
      button(label, () => run(`${verb} ${id}`), { "aria-label": `${label} n${id}`, disabled });
    return h("div.row", {},
      state === "stopped" ? control("Start", "start") : control("Kill", "kill"),
      state === "paused"
        ? control("Resume", "start") : control("Pause", "pause", state !== "running"),
      control("Isolate", "partition", nodes.length < 2));
  };
  return card("What each node returns",
    ready && button(load.writing ? "Stop writing" : "Resume writing",
      () => { load.writing = !load.writing; }),
    h("div.responses", {}, table(nodes, ({ id }) => String(id), {
      Node: (node) => [h("b", {}, `n${node.id} `), badge(standing(node).tone, standing(node).text)],
      Write: column("write"),
      "Linearizable read": column("linearizable"),
      "Stale read": column("stale"),
      "CRDT counter": column("crdt"),
      Faults: controls,
    })),
    h("p.padded.muted", {}, "Writes and linearizable reads need a majority. A stale read returns " +
      "the node's own copy. The CRDT counter counts on every side, and adds up after healing."));
}

/** The leader and as many others as remain a minority. @param {Scene} scene */
const minority = ({ nodes }) => nodes
  .toSorted((a, b) => Number(standing(b).text === "leader") - Number(standing(a).text === "leader"))
  .slice(0, Math.max(1, Math.floor((nodes.length - 1) / 2))).map(({ id }) => id);

export function playgroundPage() {
  // The controls must work without the map, since every node may be stopped.
  const map = clusterMap();
  const idOf = (/** @type {string} */ name) =>
    map.data?.keyspaces.find((it) => it.name === name)?.id;
  const missing = [PLAIN, COUNTER].filter((name) => !idOf(name));
  const shard = map.data?.keyspace_shards.find(({ keyspace }) => keyspace === idOf(PLAIN));
  const journal = keep("journal", () => new Journal());
  const state = query("scene", async (signal) => {
    const scene = await observe(shard?.id, signal);
    scene.nodes.forEach((node) => journal.note(node));
    return scene;
  }, { every: EVERY_MS });
  const run = (/** @type {string} */ body) => {
    journal.add("", `\`${body}\``);
    request("/dev/command", { body })
      .then(state.refresh, (error) => journal.add("bad", asFailure(error).message));
  };
  return loaded(state, (scene) => {
    const voters = shard?.replicas.map(({ node_id }) => Number(node_id)) ??
      scene.nodes.map(({ id }) => id);
    return [
      map.data && missing.length > 0 &&
        invitation(missing, scene.nodes.length, () => map.refresh()),
      h("div.playground", {},
        card(shard ? `The Raft group of shard ${shard.id}` : "Nodes", [
          "Click a link to cut it",
          button("Cut off the leader", () => run(`partition ${minority(scene).join(" ")}`),
            { disabled: !shard || scene.nodes.length < 2 }),
          button("Heal", () => run("heal"), { class: scene.cuts.length > 0 && "primary" }),
        ], h("div.padded", {}, diagram(scene, voters, run))),
        card("What happened", null, journal.entries.length
          ? journal.view() : empty("events", "Nothing yet", "Faults and elections appear here."))),
      responses(scene, missing.length === 0, run),
    ];
  });
}
