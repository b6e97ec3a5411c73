// The nodes, and the links between them.

import { activity, members, overview } from "../lib/cluster.js";
import { h } from "../lib/dom.js";
import {
  age, clock, compact, count, day, enumName, millis, plural, size, span,
} from "../lib/format.js";
import { href, param } from "../lib/route.js";
import { mosaic } from "../ui/mosaic.js";
import { empty, loaded, notice } from "../ui/states.js";
import { badge, card, facts, legend, meter, muted, nodeLink, paged, table } from "../ui/widgets.js";

/** With more nodes, the matrix has no room for numbers. */
const LABELLED_MAX = 12;
const SLOW_LINK_MS = 50;

/** @param {NodeOverview} entry */
function nodeState({ node, status, problem, silent_for }) {
  if (node.state === "MAP_NODE_STATE_VACANT") return badge("", "vacant");
  if (Number(node.maintenance_until_ms)) {
    return badge("info", status ? "maintenance" : "maintenance, silent");
  }
  if (!status) return badge("bad", silent_for ? `silent for ${age(millis(silent_for))}` : "silent");
  if (node.state === "MAP_NODE_STATE_LEAVING") return badge("info", "leaving");
  return badge(status.ready && !problem ? "good" : "warn", enumName(status.phase, "NODE_PHASE"));
}

/** @param {PeerStatus | undefined} peer */
function link(peer) {
  if (!peer) return { tone: "unknown", text: "unknown" };
  if (!peer.connected) return { tone: "bad", text: "down" };
  const ms = millis(peer.round_trip);
  return { tone: ms < SLOW_LINK_MS ? "good" : "warn", text: peer.round_trip ? span(ms) : "up" };
}

/** @param {NodeOverview[]} nodes */
function linkMatrix(nodes) {
  if (nodes.length < 2) return empty("nodes", "No links", "The cluster has one node.");
  const ids = nodes.map(({ node }) => node.id);
  const rows = nodes.map(({ node, status }) => {
    const peers = new Map(status?.peers.map((peer) => [peer.node_id, peer]));
    return ids.map((id) => id === node.id ? { tone: "self", text: "–" } : link(peers.get(id)));
  });
  if (ids.length > LABELLED_MAX) {
    return mosaic("Links", rows.flat().map(({ tone }) => tone), ids.length, (index) => {
      const [from, to] = [Math.floor(index / ids.length), index % ids.length];
      const text = `n${ids[from]} to n${ids[to]}: ${rows[from][to].text}`;
      return { text, url: href("nodes", { node: ids[from] }) };
    });
  }
  return h("div.scroll.padded", {}, h("table.matrix.links", {},
    h("tr", {}, h("th", {}, "From / to"), ids.map((id) => h("th", { scope: "col" }, `n${id}`))),
    rows.map((row, index) => h("tr", {},
      h("th", { scope: "row" }, nodeLink(ids[index]), " ", nodes[index].node.labels.zone),
      row.map(({ tone, text }) => h("td", { class: tone }, text))))));
}

/** @param {NodeOverview[]} nodes */
function allNodes(nodes) {
  const points = new Map(activity().data?.nodes.map(({ node_id, point }) => [node_id, point]));
  const fine = (/** @type {NodeOverview} */ it) => Number(Boolean(it.status) && !it.problem);
  const { rows, pager } = paged(nodes.toSorted((a, b) => fine(a) - fine(b)), 20);
  return [
    card(plural(nodes.length, "node"), pager, table(rows, ({ node }) => node.id, {
      Node: ({ node }) => [nodeLink(node.id), " ", node.name, h("small", {}, node.client_address)],
      State: (it) => [nodeState(it), it.status && h("small.wrap", {}, it.problem)],
      Zone: ({ node }) => node.labels.zone,
      Version: ({ status }) => status?.version,
      "#Uptime": ({ status }) => status && age(millis(status.uptime)),
      CPU: ({ status, member }) => status && member && meter(member.load / 100, `${member.load}%`),
      "#Requests/s": ({ node }) => {
        const point = points.get(node.id);
        return point && compact(point.reads + point.writes);
      },
      "#Memory": ({ status }) => status?.memory && size(status.memory.resident_bytes),
      "#Disk": ({ status }) => status?.disk &&
        [size(status.disk.used_bytes), h("small", {}, `${size(status.disk.free_bytes)} free`)],
      "#Leads": ({ leaders, replicas }) => [count(leaders), muted(` of ${count(replicas)}`)],
    })),
    card("Links and round-trip times", legend({
      [`Under ${SLOW_LINK_MS} ms`]: "good", Slower: "warn", Down: "bad", Unknown: "unknown",
    }), linkMatrix(nodes)),
  ];
}

/** @param {NodeOverview | undefined} entry */
function oneNode(entry) {
  if (!entry) return empty("nodes", "No such node", "It may have been removed.");
  const { node, status, problem } = entry;
  const { disk, memory } = status ?? {};
  const until = Number(node.maintenance_until_ms);
  return [
    card(`Node n${node.id}`, nodeState(entry),
      [problem, ...status?.warnings ?? []].map((text) => text && notice("warn", "Problem", text)),
      facts({
        Name: node.name,
        "Maintenance until": until > 0 && `${day(until)}, ${clock(until)}`,
        "Client address": node.client_address,
        "Peer address": node.peer_address,
        Labels: Object.entries(node.labels).map((pair) => pair.join("=")).sort().join(", "),
        Version: status?.version,
        Uptime: status && age(millis(status.uptime)),
        Memory: memory && `${size(memory.resident_bytes)} of ${size(memory.budget_bytes)}`,
        Disk: disk && `${size(disk.used_bytes)}, ${size(disk.free_bytes)} free`,
        Shards: h("a", { href: href("shards", { node: node.id }) },
          `${plural(entry.replicas, "replica")}, ${count(entry.leaders)} leading`),
      })),
    status?.settings.length ? card("Settings", muted("Change them with kvctl cluster set"),
      table(status.settings, (setting) => setting.name, {
        Setting: (setting) => setting.name,
        Value: (setting) => setting.value,
        Source: (setting) => h("span.wrap", {}, setting.source),
      })) : undefined,
    status && card("Links", null, table(status.peers, (peer) => peer.node_id, {
      To: (peer) => nodeLink(peer.node_id),
      "Round trip": (peer) => badge(link(peer).tone, link(peer).text),
      "#Clock offset": (peer) => peer.clock_offset_ms && `${peer.clock_offset_ms} ms`,
      Detail: (peer) => peer.detail ? h("span.wrap", {}, peer.detail) : undefined,
    })),
  ];
}

export const nodesPage = () => loaded(overview(), (cluster) => param("node")
  ? [
    h("a.back", { href: href("nodes") }, "← All nodes"),
    oneNode(members(cluster).find(({ node }) => node.id === param("node"))),
  ]
  : allNodes(members(cluster)));
